package command

import (
	"context"
	"errors"
	"io"
	"path/filepath"
	"strings"

	"github.com/spf13/cobra"

	"github.com/etcd-parallax/parallax/internal/check"
	"github.com/etcd-parallax/parallax/internal/cli"
	"github.com/etcd-parallax/parallax/internal/etcdclient"
	"github.com/etcd-parallax/parallax/internal/report"
)

// newInspectMemberCommand returns the "parallax repair inspect-member" command.
func newInspectMemberCommand(localSystem etcdclient.System, stdout, stderr io.Writer) *cobra.Command {
	c := newHostSubcommandBuilder(&cobra.Command{
		Use:     "inspect-member --id ID",
		Short:   "On a member's host: keep etcd stopped, and compare its data with the running members",
		Example: `  sudo parallax repair inspect-member --id 67668cef63a7a658 --endpoints http://10.0.0.2:2379`,
		Long: `If the running members disagree, the data of a member that is down can show which of them is right.
The command keeps that member from starting, because the leader could overwrite its data. It then
compares the member's database with the running members, as "parallax check-snapshot" does.

With -o json, the field matching_member_ids lists the members that agree with the database, and all
other text goes to standard error.

Exit codes:
  0  The database and all members are consistent.
  1  They differ, or the database is damaged. The report says which members match the database.
  2  The command line is invalid, or the step was not confirmed.
  3  The step was refused or failed, or the comparison is inconclusive. That is also the result if
     nothing differs, because the stopped member itself cannot be read.`,
	}, localSystem, stdout)
	c.addMemberFlags()
	var f checkFlags
	f.addTo(c.cmd, localSystem)

	return c.build(func(ctx context.Context) error {
		if err := f.parse(); err != nil {
			return err
		}
		if f.OutputFormat == "json" {
			c.host.Out = stderr
		}
		database, err := c.host.HoldForInspection(ctx, c.memberID)
		exitErr, _ := errors.AsType[cli.ExitError](err)
		if exitErr.Code == cli.ExitInconclusive && f.OutputFormat == "json" {
			// Join the lines of the error message, because WriteFailureReport would list
			// each line as a separate inconclusive reason.
			err = errors.New(strings.ReplaceAll(err.Error(), "\n", ". "))
			return cli.WriteFailureReport(stdout, f.OutputFormat, report.CodeSnapshotUnreadable, err)
		}
		if err != nil || c.host.ConfirmOptions.DryRun {
			return err
		}
		f.InspectsStoppedMember = true
		paths := []string{filepath.Join(localSystem.RootDir, database)}
		f.Force = true // the inspected member is stopped, so there is rarely a spare voter
		return check.RunSnapshots(ctx, &f.Options, paths, stdout, stderr)
	})
}
