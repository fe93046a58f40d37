package command

import (
	"cmp"
	"fmt"
	"slices"
	"strings"

	"github.com/spf13/cobra"
	"github.com/spf13/pflag"

	"github.com/etcd-parallax/parallax/config"
	"github.com/etcd-parallax/parallax/internal/cli"
)

// helpColumns is the width at which flag descriptions are wrapped.
const helpColumns = 100

// commandOrder lists the commands in the order of the help text. Commands that
// it does not name come last.
var commandOrder = []string{
	"check", "check-snapshot", "serve", "status", "repair", "runbook", "config", "version",
	"completion",

	// The subcommands of "repair".
	"remove", "rejoin", "undo", "lost-keys",
}

// helpText returns the help of cmd: the one-line description (Short), the
// examples, the usage line, the subcommands, the details (Long) and the flags.
func helpText(cmd *cobra.Command) string {
	sections := []string{cmd.Short + "."}
	if cmd.Example != "" {
		sections = append(sections, "Examples:\n"+cmd.Example)
	}
	if cmd.HasAvailableSubCommands() {
		list := "Commands:"
		for _, sub := range subcommands(cmd) {
			list += fmt.Sprintf("\n  %-19s%s", sub.Name(), sub.Short)
		}
		sections = append(sections, "Usage:\n  "+cmd.CommandPath()+" COMMAND [flags]", list)
	} else {
		sections = append(sections, "Usage:\n  "+cmd.UseLine())
	}
	if cmd.Long != "" {
		sections = append(sections, cmd.Long)
	}
	for _, flags := range flagSections(cmd) {
		sections = append(sections, flags.Name()+":\n"+strings.TrimRight(flags.FlagUsagesWrapped(helpColumns), "\n"))
	}
	if cmd.HasAvailableSubCommands() {
		sections = append(sections, `Run "`+cmd.CommandPath()+` COMMAND --help" for more information about a command.`)
	}
	return strings.Join(sections, "\n\n") + "\n"
}

// subcommands returns the subcommands that the help of cmd lists.
func subcommands(cmd *cobra.Command) []*cobra.Command {
	rank := func(c *cobra.Command) int {
		if i := slices.Index(commandOrder, c.Name()); i >= 0 {
			return i
		}
		return len(commandOrder)
	}
	available := slices.DeleteFunc(slices.Clone(cmd.Commands()), func(c *cobra.Command) bool {
		return !c.IsAvailableCommand()
	})
	slices.SortStableFunc(available, func(a, b *cobra.Command) int { return cmp.Compare(rank(a), rank(b)) })
	return available
}

// flagSections groups the visible flags of cmd by their
// [config.SectionAnnotation], in the order of their definition. The flags
// without a section come first.
func flagSections(cmd *cobra.Command) []*pflag.FlagSet {
	var sections []*pflag.FlagSet
	section := func(title string) *pflag.FlagSet {
		if i := slices.IndexFunc(sections, func(s *pflag.FlagSet) bool { return s.Name() == title }); i >= 0 {
			return sections[i]
		}
		flags := pflag.NewFlagSet(title, pflag.ContinueOnError)
		flags.SortFlags = false
		sections = append(sections, flags)
		return flags
	}

	const defaultTitle = "Flags"
	section(defaultTitle)
	cmd.Flags().SortFlags = false
	cmd.Flags().VisitAll(func(flag *pflag.Flag) {
		if flag.Name != "help" {
			section(cmp.Or(strings.Join(flag.Annotations[config.SectionAnnotation], ""), defaultTitle)).AddFlag(flag)
		}
	})
	return slices.DeleteFunc(sections, func(s *pflag.FlagSet) bool { return !s.HasAvailableFlags() })
}

// newHelp returns the "parallax help" command. Unlike cobra's, it treats an
// unknown command as a usage error.
func newHelp() *cobra.Command {
	return &cobra.Command{
		Use:     "help [COMMAND]",
		Short:   "Show the help of a command",
		Example: "  parallax help check",
		RunE: func(help *cobra.Command, args []string) error {
			cmd, rest, err := help.Root().Find(args)
			if err != nil {
				return cli.UsageErrorf("%w", err)
			}
			if len(rest) > 0 && cmd.HasSubCommands() {
				return cmd.RunE(cmd, rest) // reports the unknown subcommand
			}
			return cmd.Help()
		},
	}
}

// addCompletion adds cobra's "completion" command to root, with help in the
// same form as that of the other commands.
func addCompletion(root *cobra.Command) {
	root.InitDefaultCompletionCmd()
	examples := map[string]string{
		"bash":       "  parallax completion bash | sudo tee /etc/bash_completion.d/parallax > /dev/null",
		"zsh":        `  parallax completion zsh > "${fpath[1]}/_parallax"`,
		"fish":       "  parallax completion fish > ~/.config/fish/completions/parallax.fish",
		"powershell": "  parallax completion powershell | Out-String | Invoke-Expression",
	}
	details := map[string]string{
		"bash":       "The script requires the bash-completion package. Start a new shell after installing it.",
		"zsh":        "Your ~/.zshrc must run compinit. Start a new shell after installing the script.",
		"fish":       "Start a new shell after installing the script.",
		"powershell": "To enable completion in every session, add the example to your PowerShell profile.",
	}
	for _, cmd := range root.Commands() {
		if cmd.Name() != "completion" {
			continue
		}
		asCommandGroup(cmd)
		cmd.Short = "Generate a shell completion script"
		cmd.Long = "The script lets your shell complete the commands, flags and flag values of parallax."
		cmd.Example = "  # Enable completion in the current bash session.\n  source <(parallax completion bash)"
		for _, shell := range cmd.Commands() {
			shell.Short = "Generate the completion script for " + shell.Name()
			shell.Example, shell.Long = examples[shell.Name()], details[shell.Name()]
			shell.Args = rejectArgs
		}
	}
}
