package config

import (
	"strings"

	"github.com/spf13/pflag"
)

// RegisterFlags adds a flag for every option to flags. The flags only record
// their arguments. [Load] parses them later, so that an invalid flag is
// reported together with all other mistakes.
func RegisterFlags(flags *pflag.FlagSet) {
	flags.SortFlags = false
	registerDeferredParseFlags(flags, Default().flagSet())
	registerIgnoredEtcdctlFlags(flags)
}

// registerDeferredParseFlags adds a flag to dst for each option in definitions.
// The flag has the option's name and help text, but only records its arguments
// as strings, to be parsed and validated later.
func registerDeferredParseFlags(dst, definitions *pflag.FlagSet) {
	definitions.VisitAll(func(option *pflag.Flag) {
		flag := dst.VarPF(&deferredParseFlag{Value: option.Value}, option.Name, "", option.Usage)
		flag.Hidden = option.Hidden
		if option.Value.Type() == "bool" {
			flag.NoOptDefVal = "true" // allows --shadow without "=true"
		}
	})
}

// A deferredParseFlag records the argument of each occurrence of a flag without
// parsing it. The embedded Value supplies the type and the default for the help
// text.
type deferredParseFlag struct {
	pflag.Value
	args []string
}

func (f *deferredParseFlag) Set(arg string) error {
	f.args = append(f.args, arg)
	return nil
}

// IsBoolFlag reports whether the flag is a boolean. pflag calls it when it
// formats the help text, and omits a boolean flag's default of false.
func (f *deferredParseFlag) IsBoolFlag() bool { return f.Type() == "bool" }

// readFlags applies the command-line flags. If a flag is repeated, its last
// argument is used, except that the arguments of a list option are combined.
func (l *loader) readFlags(flags *pflag.FlagSet) {
	l.currentSource = sourceFlags
	l.options.VisitAll(func(option *pflag.Flag) {
		flag := flags.Lookup(option.Name)
		if flag == nil {
			// This command has no flag for the option. Only serve has a flag for every
			// option.
			return
		}

		// Skip flags that the command defines and parses itself.
		raw, ok := flag.Value.(*deferredParseFlag)
		if !ok || len(raw.args) == 0 {
			return
		}

		value := raw.args[len(raw.args)-1]
		if _, isList := option.Value.(pflag.SliceValue); isList {
			value = strings.Join(raw.args, ",")
		}
		l.markSet("--"+option.Name, option, option.Value.Set(value))
	})
}
