package divergence

import (
	"fmt"
	"slices"
)

// A Verdict is the conclusion of a comparison. The zero value is Inconclusive,
// so that an unset verdict is never mistaken for divergence or consistency.
type Verdict uint8

const (
	// Inconclusive means that no difference was confirmed, but the comparison
	// is incomplete or could not rule one out.
	Inconclusive Verdict = iota
	// Consistent means that the members were compared and found to be equal.
	Consistent
	// Divergent means that a difference between members was confirmed.
	Divergent
)

var verdictNames = [...]string{Inconclusive: "inconclusive", Consistent: "consistent", Divergent: "divergent"}

// String returns the name of the verdict in lower case.
func (v Verdict) String() string { return verdictNames[v] }

// MarshalText encodes the verdict as its name.
func (v Verdict) MarshalText() ([]byte, error) { return []byte(v.String()), nil }

// UnmarshalText parses the name of a verdict.
func (v *Verdict) UnmarshalText(text []byte) error {
	i := slices.Index(verdictNames[:], string(text))
	if i < 0 {
		return fmt.Errorf("unknown verdict %q", text)
	}
	*v = Verdict(i)
	return nil
}
