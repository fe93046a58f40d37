package command

import (
	"io"

	"github.com/spf13/cobra"

	"github.com/etcd-parallax/parallax/internal/runbook"
)

// newRunbook returns the "parallax runbook" command, which writes to stdout.
func newRunbook(stdout io.Writer) *cobra.Command {
	return &cobra.Command{
		Use:   "runbook [CHAPTER | ALERT | ISSUE]",
		Short: "Print what to do when members differ, or about an alert, offline",
		Long: `Print what to do when members differ, or about an alert.
A chapter is found by its name, by an alert of deploy/prometheus, or by the number of an issue of etcd.
Without an argument, all chapters, one line each. The text is docs/runbook.md.`,
		Example: `  parallax runbook apply
  parallax runbook ParallaxMemberDivergent
  parallax runbook 18667`,
		ValidArgsFunction: func(_ *cobra.Command, args []string, _ string) ([]string, cobra.ShellCompDirective) {
			var names []string
			for name, summary := range runbook.Chapters() {
				if len(args) == 0 {
					names = append(names, cobra.CompletionWithDesc(name, summary))
				}
			}
			return names, cobra.ShellCompDirectiveNoFileComp
		},
		RunE: func(_ *cobra.Command, args []string) error {
			return runbook.Run(stdout, args)
		},
	}
}
