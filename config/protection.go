package config

// This file says which protections are in effect. They are on by default, so an option that is set says
// only that the operator has not turned it off.

// A ResetMode is a value of --reset-watches.
type ResetMode int

const (
	// ResetAuto resets only the watches whose cache can be wrong although responses wait for a majority.
	ResetAuto ResetMode = iota
	// ResetAll resets every watch after a drain.
	ResetAll
	// ResetNone resets no watch.
	ResetNone
)

// String returns the value of --reset-watches that selects m.
func (m ResetMode) String() string { return [...]string{"auto", "true", "false"}[m] }

// drainsClients reports whether this instance has clients, and moves them off a divergent member.
func (c *Config) drainsClients() bool {
	return len(c.ListenClientURLs) > 0 && c.Shadow && c.DrainDivergent
}

// WaitsForMajority reports whether --wait-for-majority is in effect. Without a drain, a withheld
// response would cut its client off for good. Without a second endpoint, nobody could confirm it.
func (c *Config) WaitsForMajority() bool {
	return c.WaitForMajority && c.drainsClients() && (c.DiscoverMembers || len(c.Endpoints) > 1)
}

// EffectiveResetMode returns the value of --reset-watches, or [ResetNone] if that value has no effect.
func (c *Config) EffectiveResetMode() ResetMode {
	if !c.drainsClients() || (c.ResetWatches == ResetAuto && !c.WaitsForMajority()) {
		return ResetNone
	}
	return c.ResetWatches
}
