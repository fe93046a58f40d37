package report

import (
	"cmp"
	"slices"
	"strconv"
	"strings"
	"time"

	"github.com/dustin/go-humanize"
)

// A ClientRow describes the connections that share an address, a certificate name, a user agent and a protocol.
type ClientRow struct {
	// Address is the client's IP address, or "unix".
	Address string `json:"address"`
	// CommonName is the common name in the client's certificate, if any. A long name is truncated.
	CommonName string `json:"common_name,omitempty"`
	// UserAgent is the user agent of the connections' first requests, if any. A long one is truncated.
	UserAgent string `json:"user_agent,omitempty"`
	// Protocol is "gRPC", "HTTP" or "WebSocket".
	Protocol string `json:"protocol"`
	// Standing says whether the proxy protects the client.
	Standing ClientStanding `json:"standing"`
	// Members names the members to which the open connections lead, or their endpoints if they are unknown.
	Members List[string] `json:"members"`
	// Connections is the number of open connections.
	Connections int `json:"connections"`
	// LastRequestAt is when the client last began a request. It is absent if there has been none.
	LastRequestAt Time `json:"last_request_at,omitzero"`
	// Protected is the number of responses that a majority has confirmed in the last five to six minutes.
	Protected int64 `json:"protected"`
	// Unprotected is the number of responses that were relayed without a majority in that time.
	Unprotected int64 `json:"unprotected"`
	// Withheld is the number of responses that were withheld in that time.
	Withheld int64 `json:"withheld"`
}

// A ClientStanding says whether a proxy protects one client.
type ClientStanding string

const (
	// StandingProtected means that a majority confirms the client's responses, though perhaps not every one.
	StandingProtected ClientStanding = "protected"
	// StandingUnprotected means that the client uses keys, but that no recent response was protected, or that the
	// proxy cannot decode some of its traffic.
	StandingUnprotected ClientStanding = "unprotected"
	// StandingBypassing means that the client has asked for the members and for no key, so it probably talks to
	// the members directly.
	StandingBypassing ClientStanding = "bypassing"
	// StandingIdle means that the client has not used keys through the proxy lately. Health checks are idle too.
	StandingIdle ClientStanding = "idle"
)

// maxListedClients limits the rows of the table of clients unless [TextOptions.Verbose] is set.
const maxListedClients = 10

// Name returns a name such as "app (10.0.0.1)", which is not escaped.
func (c ClientRow) Name() string {
	if c.CommonName == "" {
		return c.Address
	}
	return c.CommonName + " (" + c.Address + ")"
}

// Program returns the first word of the user agent, such as "Patroni/4.0.4", which is not escaped.
func (c ClientRow) Program() string {
	program, _, _ := strings.Cut(c.UserAgent, " ")
	return program
}

// tableLines lists the clients. To keep a healthy status short, several clients that are all fine take one line.
func (c *ClientStatus) tableLines(now time.Time, opts TextOptions) []string {
	rows := c.Table
	if !opts.Verbose {
		firstIdle := slices.IndexFunc(rows, func(r ClientRow) bool { return r.Standing == StandingIdle })
		if firstIdle > 0 {
			rows = rows[:firstIdle]
		}
		rows = rows[:min(len(rows), maxListedClients)]
	}
	numUnlisted := int64(c.NumUnlisted + len(c.Table) - len(rows))

	// The first row needs the most attention.
	switch isHealthy := c.Safety == SafetyProtected || c.Safety == SafetyMonitored; {
	case len(rows) == 0 && numUnlisted > 0:
		return []string{`To see the clients, run "parallax status" with sudo.`}
	case len(rows) > 1 && isHealthy && !opts.Verbose && c.isAsExpected(rows[0]):
		return detailLines([]Detail{{Label: "Serving", Text: nameSome(rows) + "; --verbose lists all"}}, opts.Width)
	case len(rows) == 0:
		return nil
	}

	lines := append([]string{""}, clientTable(rows, now, opts.Color)...)
	if numUnlisted > 0 && (opts.Verbose || len(rows) == maxListedClients) {
		lines = append(lines, "The table omits "+Plural(numUnlisted, "client")+".")
	}
	return lines
}

// isAsExpected reports whether a client has all the protection that the proxy's flags provide.
func (c *ClientStatus) isAsExpected(r ClientRow) bool {
	return r.Standing == StandingProtected || (r.Standing == StandingUnprotected && c.Majority == nil)
}

// nameSome names the first two clients.
func nameSome(rows []ClientRow) string {
	names := []string{rows[0].Name(), rows[1].Name()}
	if len(rows) > len(names) {
		names = append(names, "others")
	}
	return JoinWords(names)
}

func clientTable(clients []ClientRow, now time.Time, color bool) []string {
	var rows [][]string
	for _, c := range clients {
		lastRequest := "-"
		if !c.LastRequestAt.IsZero() {
			lastRequest = max(0, now.Sub(c.LastRequestAt.Time)).Round(time.Second).String()
		}
		row := escapeAll([]string{
			c.Name(), cmp.Or(c.Program(), "-"), c.Protocol, cmp.Or(strings.Join(c.Members, ","), "-"),
			strconv.Itoa(c.Connections), lastRequest,
		})
		rows = append(rows, append(row, colorize(string(c.Standing), string(c.Standing), color)+c.describeCounts()))
	}
	return FormatTable([]string{"CLIENT", "AGENT", "PROTOCOL", "MEMBERS", "CONNS", "IDLE", "STATUS"}, rows)
}

// describeCounts returns a remark such as " (4,000 of 4,005, 2 withheld)", or "" if there are no responses.
func (c ClientRow) describeCounts() string {
	total := c.Protected + c.Unprotected + c.Withheld
	if total == 0 {
		return ""
	}
	share := c.Protected
	if c.Standing == StandingUnprotected {
		share = c.Unprotected
	}

	text := humanize.Comma(share) + " of " + humanize.Comma(total)
	if c.Withheld > 0 {
		text += ", " + humanize.Comma(c.Withheld) + " withheld"
	}
	return " (" + text + ")"
}
