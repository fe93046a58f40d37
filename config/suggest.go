package config

import (
	"github.com/spf13/cobra"
	"github.com/spf13/pflag"
)

// suggestionSuffix returns the end of a message about an unknown name, which
// suggests the most similar option. format converts the option's name to the
// spelling of the source, such as that of an environment variable.
func (l *loader) suggestionSuffix(name string, format func(option string) string) string {
	if hint := EtcdFlagHint(name); hint != "" {
		return "; " + hint
	}
	if option := SuggestFlag(name, l.options); option != "" {
		return "; did you mean " + format(option) + "?"
	}
	return "; see \"parallax serve --help\" for the available options"
}

// SuggestFlag returns the flag that an unknown name was probably meant to be,
// or "" if there is none. Like cobra's command suggestions, it accepts a prefix
// of the flag or an edit distance of up to two.
func SuggestFlag(name string, flags *pflag.FlagSet) string {
	return similarFlag(maxTypoDistance, name, flags)
}

// maxTypoDistance is the largest edit distance that counts as a typing error.
const maxTypoDistance = 2

// isMisspelledOption reports whether name is similar enough to an option that
// ignoring it would probably drop a setting. It is stricter than [SuggestFlag]
// for short names, because two edits turn unrelated words such as "test" into
// "cert".
func isMisspelledOption(name string, options *pflag.FlagSet) bool {
	const lettersPerEdit = 3
	return similarFlag(min(maxTypoDistance, len(name)/lettersPerEdit), name, options) != ""
}

// similarFlag returns a flag that starts with name or is within the given edit
// distance of it. It returns "" if there is none.
func similarFlag(maxDistance int, name string, flags *pflag.FlagSet) string {
	const minNameLen = 4 // two edits turn a shorter name into an unrelated word
	if len(name) < minNameLen {
		return ""
	}

	// Reuse cobra's matching by presenting each flag as a subcommand.
	root := &cobra.Command{SuggestionsMinimumDistance: maxDistance}
	flags.VisitAll(func(flag *pflag.Flag) {
		if !flag.Hidden {
			// cobra suggests only commands that are runnable, hence the empty Run.
			root.AddCommand(&cobra.Command{Use: flag.Name, Run: func(*cobra.Command, []string) {}})
		}
	})

	if suggestions := root.SuggestionsFor(name); len(suggestions) > 0 {
		return suggestions[0]
	}
	return ""
}
