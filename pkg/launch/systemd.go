package launch

import (
	"errors"
	"io/fs"
	"maps"
	"os"
	"regexp"
	"strings"
)

// Directives returns the values of a directive, such as "ExecStart", in the text of a unit and its
// drop-ins. As in systemd, an empty assignment discards the earlier values.
//
// The parser of go-systemd is not used, because it rejects a comment within a continued line.
// Operators use such comments to disable a flag. See systemd.syntax(7).
func Directives(unit, name string) (values []string) {
	var uncommented strings.Builder
	for line := range strings.Lines(unit) {
		if trimmed := strings.TrimSpace(line); !strings.HasPrefix(trimmed, "#") && !strings.HasPrefix(trimmed, ";") {
			uncommented.WriteString(strings.TrimRight(line, "\r\n") + "\n")
		}
	}

	for line := range strings.Lines(strings.ReplaceAll(uncommented.String(), "\\\n", " ")) {
		key, value, _ := strings.Cut(line, "=")
		switch value = strings.TrimSpace(value); {
		case strings.TrimSpace(key) != name:
		case value == "":
			values = nil
		default:
			values = append(values, value)
		}
	}
	return values
}

// ParseUnit returns the process that the text of a unit and its drop-ins starts. It calls readFile
// for each EnvironmentFile, and skips a file that does not exist. Specifiers such as %H stay as they are.
func ParseUnit(unit string, readFile func(path string) ([]byte, error)) (Process, error) {
	env := map[string]string{}
	for _, assignment := range splitWords(strings.Join(Directives(unit, "Environment"), "\n")) {
		name, value, _ := strings.Cut(assignment, "=")
		env[name] = value
	}
	for _, path := range Directives(unit, "EnvironmentFile") {
		content, err := readFile(strings.TrimPrefix(path, "-"))
		if err != nil && !errors.Is(err, fs.ErrNotExist) {
			return Process{}, err
		}
		maps.Copy(env, ParseEnvFile(content))
	}

	command := strings.Join(Directives(unit, "ExecStart"), "\n")
	return newProcess(splitWords(os.Expand(command, func(name string) string { return env[name] })), env), nil
}

// assignmentPattern captures a variable's name, a value in double quotes or in single quotes, and
// the rest of the line. Quotes and backslashes continue a value on the next line.
var assignmentPattern = regexp.MustCompile(
	`(?ms)^[ \t]*(\w+)[ \t]*=[ \t]*(?:"((?:[^"\\]|\\.)*)"|'([^']*)')?((?:[^\n\\]|\\.)*)`)

// ParseEnvFile returns the variables in the content of an EnvironmentFile. As in systemd, the last
// assignment wins, and # starts a comment only at the start of a line. See systemd.exec(5).
func ParseEnvFile(content []byte) map[string]string {
	unescape := strings.NewReplacer("\\\n", "", `\"`, `"`, `\\`, `\`).Replace
	env := map[string]string{}
	for _, match := range assignmentPattern.FindAllStringSubmatch(string(content), -1) {
		name, doubleQuoted, singleQuoted, rest := match[1], match[2], match[3], match[4]
		env[name] = unescape(doubleQuoted) + singleQuoted + strings.TrimSpace(unescape(rest))
	}
	return env
}
