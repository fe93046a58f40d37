package inspect

import (
	"context"
	"errors"
	"fmt"
	"io"
	"strconv"
	"strings"
	"text/tabwriter"
	"time"

	"github.com/spf13/cobra"

	"github.com/etcd-parallax/parallax/shadow/diagnose"
	"github.com/etcd-parallax/parallax/shadow/member"
)

// diagnosis is the command's flags.
type diagnosis struct {
	target
	hidden
	duration time.Duration
	hash     bool
	output   string

	keep    []string // of a repair: who stays
	stopped []string // … who does not start again by itself
	dir     string   // … and where it is kept what is done
}

const (
	usualLook    = 20 * time.Second
	shortestLook = time.Second
	longestLook  = 10 * time.Minute
)

// Diagnose is the command that looks at a cluster for half a minute.
func Diagnose(environ []string, stdout, stderr io.Writer) *cobra.Command {
	var d diagnosis
	cmd := &cobra.Command{
		Use:   "diagnose",
		Short: "Look at a cluster for half a minute: do its members differ, where lies it, what to do",
		Long: `Look at a cluster for half a minute, and print a page: who the members are, whether they differ, in which layer the damage lies,
and the way back: one list for this cluster, with one next step that can be pasted as it stands.

Run it again after each step, on the same machine and in the same folder: it ticks off what is done, and prints the next one. A small file
in --dir remembers the repair (repair-*.json; no keys, no values). It executes nothing itself.

It asks the members directly, needs no proxy, and only reads: Status some hundred times a second while it watches revisions, leases and
member lists, and the keys in their order for five seconds (all of them with --duration=30s), 8 MiB of each member in a second at most. With --user, a login appends an
entry to the raft log. For every key of a large cluster use "parallax check". Names of Secrets are hidden unless --show-secret-names.

What it calls divergent is proved (docs/design/detection.md). It names who differs from a quorum, and not who is wrong. Ctrl-C ends it with
what was seen so far. --output json is the same page (schema parallax.diagnose/v1: conclusion, bugs, facts, repair), with ids in hex.

ENVIRONMENT
  What is not given as a flag is taken from ETCDCTL_ENDPOINTS and its like, or found on a control-plane node, as by "parallax check".

EXIT CODES
  0  nothing was found
  1  members differ
  2  the command line is wrong
  3  inconclusive: too little could be compared, and why is on the page`,
		Example: `  parallax diagnose
  parallax diagnose --endpoints https://10.0.0.1:2379 --cacert ca.crt --cert client.crt --key client.key
  parallax diagnose --keep etcd-1,etcd-3`,
	}
	cmd.Flags().DurationVar(&d.duration, "duration", usualLook,
		"how long revisions, leases and member lists are watched, 1s to 10m; where nobody writes, a difference is "+
			"proved only after 12s. Over 20s all keys are compared, too, however long that takes")
	cmd.Flags().BoolVar(&d.hash, "hash", false,
		"also ask for HashKV, which blocks each member for a scan of all its keys, wants root, and is no evidence by itself")
	Output(cmd, &d.output, "form of the page", "text", "json")
	d.repairFlags(cmd.Flags())
	d.hidden.flags(cmd.Flags())
	d.target.flags(cmd.Flags(), environ)
	cmd.Args = NoArguments
	cmd.RunE = func(cmd *cobra.Command, _ []string) error {
		return d.run(cmd.Context(), stdout, stderr)
	}
	return cmd
}

func (d *diagnosis) run(ctx context.Context, stdout, stderr io.Writer) error {
	if d.duration < shortestLook || d.duration > longestLook {
		return Usage("--duration is %s: use %s to %s", d.duration, shortestLook, longestLook)
	}
	if err := d.readFlags(); err != nil {
		return err
	}
	_, mask, err := d.mask()
	if err != nil {
		return err
	}
	past, notResumed := d.resume(ctx)
	began := time.Now()
	shown := newProgress(stderr)
	c, err := d.connect(ctx, shown)
	if _, silent := errors.AsType[silentError](err); silent && past != nil { // who is to go may still answer
		if d.endpoints, err = d.listed(past); err == nil {
			c, err = d.connect(ctx, shown)
		}
	}
	if silent, is := errors.AsType[silentError](err); is && past != nil {
		return d.mendSilent(ctx, stdout, past, silent)
	}
	if err != nil {
		return err
	}
	defer c.Close()
	own := []string{"duration", "hash", "output", "keep", "stopped", "dir"} // no other command has these
	facts := diagnose.Look(ctx, diagnose.Options{
		Members: c.Set, Duration: d.duration, Hash: d.hash, Shown: mask.Quoted,
		AllKeys:  past.looksLonger() || d.duration > usualLook,
		Progress: func(doing string) { _, _ = fmt.Fprintf(stderr, "parallax: %s\n", doing) }, // what nobody reads
		Commands: diagnose.Commands{
			Check: d.command("check", own...),
			Evidence: d.command("evidence",
				append(own, "redact-keys", "show-secret-names")...) + began.UTC().Format(" evidence-20060102-1504"),
			Shell: d.shell,
		},
	})
	c.tell(&facts)
	report := diagnose.NewReport(facts, began, time.Since(began))
	return d.mend(ctx, stdout, c, past, notResumed, report)
}

// tell adds why members were not asked, and addresses that lead to none.
func (c *connection) tell(f *diagnose.Facts) {
	known := map[string]bool{}
	for i := range f.Members {
		m := &f.Members[i]
		known[m.URL] = true
		if p := c.Problem(uint64(m.ID)); m.NotAsked != "" && p.Kind != "" {
			known[p.URL], m.NotAsked = p.Kind != member.AnotherCluster, c.says(p) // that is for the conclusion, too
		}
	}
	for _, p := range c.unlisted() {
		known[p.URL], f.Unlisted = true, append(f.Unlisted, c.says(p))
	}
	for _, p := range c.Problems() {
		if !known[p.URL] {
			f.Apart = append(f.Apart, diagnose.Apart{URL: p.URL,
				Why: strings.TrimPrefix(c.says(p), p.URL+" "), Trouble: p.Kind})
		}
	}
}

// page is a report as a person reads it in an incident: the conclusion first.
func page(r diagnose.Report) string {
	var b strings.Builder
	c, f := r.Conclusion, r.Facts
	head := map[diagnose.Verdict]string{diagnose.Divergent: "DIVERGENT", diagnose.Inconclusive: "INCONCLUSIVE",
		diagnose.Consistent: "NOTHING FOUND"}
	fmt.Fprintf(&b, "%s: %s\n", head[c.Verdict], c.Summary)
	switch {
	case c.Verdict == diagnose.Divergent && len(c.Differs) > 0:
		verb := "differs"
		if len(c.Differs) > 1 {
			verb = "differ"
		}
		fmt.Fprintf(&b, "Layer %s. %s %s from a quorum that agrees; that is not to say who is wrong.\n", c.Layer,
			idsOf(f.Members, c.Differs...), verb)
	case c.Verdict == diagnose.Divergent:
		fmt.Fprintf(&b, "Layer %s. No quorum is known to agree, so nobody is named.\n", c.Layer)
	case c.Layer != "":
		fmt.Fprintf(&b, "Layer %s.\n", c.Layer)
	}
	list(&b, "WHY", c.Because)
	list(&b, "NEXT", c.Next)
	fmt.Fprintf(&b, "\nMEMBERS of cluster %s, %s, watched for %s\n", f.ClusterID, r.Began.Format(time.RFC3339),
		time.Duration(r.Seconds*float64(time.Second)).Round(time.Second))
	members(&b, f.Members)
	bugs(&b, r)
	hashes(&b, r)
	list(&b, "NOT KNOWN", c.Unknown)
	return b.String()
}

func list(b *strings.Builder, title string, lines []string) {
	if len(lines) == 0 {
		return
	}
	fmt.Fprintf(b, "\n%s\n", title)
	for _, l := range lines {
		mark := "- "
		if strings.HasPrefix(l, " ") { // belongs to the line before
			mark = ""
		}
		fmt.Fprintf(b, "  %s%s\n", mark, Plain(l))
	}
}

func idsOf(members []diagnose.Member, ids ...member.ID) string {
	var names []string
	for _, id := range ids {
		name := id.String()
		for _, m := range members {
			if m.ID == id && m.Name != "" {
				name = Plain(m.Name) + " (" + id.String() + ")"
			}
		}
		names = append(names, name)
	}
	return strings.Join(names, ", ")
}

func members(b *strings.Builder, members []diagnose.Member) {
	t := tabwriter.NewWriter(b, 0, 0, 2, ' ', 0)
	row := func(format string, cells ...any) { _, _ = fmt.Fprintf(t, format, cells...) } // a Builder does not fail
	row("  NAME\tID\tVERSION\tROLE\tTERM\tRAFT INDEX\tAPPLIED\tREVISION\tDB\tIN USE\tLEASES\tURL\n")
	for _, m := range members {
		if m.NotAsked != "" {
			row("  %s\t%s\t%s%s\n", Plain(m.Name), m.ID, strings.Repeat("-\t", 9), Plain(m.URL))
			continue
		}
		leases := "-" // a learner tells none
		if m.Leases != nil {
			leases = strconv.Itoa(*m.Leases)
		}
		row("  %s\t%s\t%s\t%s\t%d\t%d\t%d\t%d\t", Plain(m.Name), m.ID, Plain(m.Version), role(m, members), m.RaftTerm,
			m.Committed, m.Applied, m.Revision)
		row("%s\t%s\t%s\t%s\n", size(m.DBSize), size(m.DBInUse), leases, Plain(m.URL))
	}
	_ = t.Flush() // a Builder does not fail
	for _, m := range members {
		if m.NotAsked != "" {
			fmt.Fprintf(b, "  %s was not asked: %s\n", idsOf(members, m.ID), Plain(m.NotAsked))
		}
		for _, a := range m.Alarms {
			fmt.Fprintf(b, "  %s says: %s\n", idsOf(members, m.ID), Plain(strings.TrimSpace(a)))
		}
	}
}

func role(m diagnose.Member, members []diagnose.Member) string {
	switch {
	case m.Learner:
		return "learner"
	case m.Leader == m.ID:
		return "leader"
	case m.Leader == 0:
		return "no leader"
	}
	for _, l := range members {
		if l.ID == m.Leader && l.Name != "" {
			return "follows " + Plain(l.Name)
		}
	}
	return "follows " + m.Leader.String()
}

func bugs(b *strings.Builder, r diagnose.Report) {
	if len(r.Bugs) == 0 {
		return
	}
	b.WriteString("\nKNOWN BUGS of these versions (github.com/etcd-io/etcd/issues/…)")
	if r.Conclusion.Verdict == diagnose.Divergent {
		b.WriteString(", * where one can have done what was found; mend first, then upgrade")
	}
	b.WriteString("\n")
	for _, bug := range r.Bugs {
		mark, who := " ", "all members"
		if bug.Fits {
			mark = "*"
		}
		if len(bug.Members) < len(r.Facts.Members) {
			who = idsOf(r.Facts.Members, bug.Members...)
		}
		fmt.Fprintf(b, "  %s %d  %s; %s; upgrade to %s\n", mark, bug.Issue, bug.What, who, bug.Upgrade)
	}
}

func hashes(b *strings.Builder, r diagnose.Report) {
	if len(r.Facts.Hashes) == 0 {
		return
	}
	b.WriteString("\nHASHES (no evidence by themselves: healthy members can give different ones; compare only those " +
		"with the same two revisions)\n")
	for _, h := range r.Facts.Hashes {
		text := fmt.Sprintf("%08x at revision %d, compacted at %d", h.Hash, h.Revision, h.Compact)
		if h.Why != "" {
			text = "not given: " + Plain(h.Why)
		}
		fmt.Fprintf(b, "  %s  %s\n", idsOf(r.Facts.Members, h.Member), text)
	}
}
