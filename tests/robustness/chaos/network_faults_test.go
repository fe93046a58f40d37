package chaos

import (
	"context"
	"time"

	"github.com/etcd-parallax/parallax/tests/framework/netfault"
)

// allNetworkFaults lists the faults that affect connections from Parallax and
// other clients to the members. Raft traffic between members is not affected. A
// network fault lasts until the end of the chaos step that injected it.
var allNetworkFaults = []fault{
	{name: "cut a member off", inject: degradeOneLink(netfault.Conditions{Reject: true})},
	{name: "silence a member", inject: degradeOneLink(netfault.Conditions{Blackhole: true})},
	{name: "half-open connections to a member", inject: degradeOneLink(netfault.Conditions{BlackholeToServer: true})},
	{name: "silence all members", inject: degradeAllLinks(netfault.Conditions{Blackhole: true})},
	{name: "delay", inject: degradeAllLinks(netfault.Conditions{Delay: 20 * time.Millisecond})},
	{name: "loss", inject: degradeAllLinks(netfault.Conditions{LossRate: 0.05})},
	{name: "reset connections", inject: (*chaosEnv).resetOneLink},
	{name: "reset all connections", inject: (*chaosEnv).resetAllLinks},
}

// degradeOneLink returns a fault function that applies the network conditions
// to the link of one random member.
func degradeOneLink(conditions netfault.Conditions) func(*chaosEnv, context.Context) error {
	return func(e *chaosEnv, _ context.Context) error {
		e.links[e.randomMember().Name].Set(conditions)
		return nil
	}
}

// degradeAllLinks returns a fault function that applies the network conditions
// to the links of all members.
func degradeAllLinks(conditions netfault.Conditions) func(*chaosEnv, context.Context) error {
	return func(e *chaosEnv, _ context.Context) error {
		for _, link := range e.links {
			link.Set(conditions)
		}
		return nil
	}
}

func (e *chaosEnv) resetOneLink(context.Context) error {
	e.links[e.randomMember().Name].Reset()
	return nil
}

func (e *chaosEnv) resetAllLinks(context.Context) error {
	for _, link := range e.links {
		link.Reset()
	}
	return nil
}

// clearNetworkFaults restores normal network conditions on all links.
func (e *chaosEnv) clearNetworkFaults() {
	for _, link := range e.links {
		link.Set(netfault.Conditions{})
	}
}
