package roster

// This file tells from a request's headers what its client is up to.

import (
	"strings"

	"github.com/etcd-parallax/parallax/pkg/inspect"
)

// A Protocol says how a client talks to etcd.
type Protocol string

// The protocols. HTTP covers the JSON gateway, the v2 API and health checks.
const (
	GRPC      Protocol = "gRPC"
	HTTP      Protocol = "HTTP"
	WebSocket Protocol = "WebSocket"
)

// protocolOf refines the guess that was made from the connection's version of HTTP.
func protocolOf(request inspect.Request, guess Protocol) Protocol {
	service, _, _ := strings.Cut(strings.TrimPrefix(request.Path, "/"), "/")
	switch {
	case request.IsUpgrade:
		return WebSocket
	case !strings.Contains(service, "."): // gRPC's services have qualified names
		return HTTP
	}
	return guess
}

// habitsByPrefix has the common paths first. The gateway's paths lack their version.
var habitsByPrefix = []struct {
	prefix string
	habit  habit
}{
	{"/etcdserverpb.KV/", usesKeys}, {"/etcdserverpb.Watch/", usesKeys}, {"/etcdserverpb.Lease/", usesKeys},
	{"/v3lockpb.", usesKeys}, {"/v3electionpb.", usesKeys},
	{"kv/", usesKeys}, {"watch", usesKeys}, {"lease/", usesKeys}, {"lock/", usesKeys}, {"election/", usesKeys},
	{"/v2/keys", evadesDecoding},
	{"/etcdserverpb.Cluster/MemberList", listsMembers}, {"cluster/member/list", listsMembers},
	{"/v2/members", listsMembers}, {"/v2/machines", listsMembers},
}

func habitOf(path string) habit {
	for _, version := range [...]string{"/v3/", "/v3beta/", "/v3alpha/"} {
		path = strings.TrimPrefix(path, version)
	}
	for _, rule := range habitsByPrefix {
		if strings.HasPrefix(path, rule.prefix) {
			return rule.habit
		}
	}
	return asksOtherThings
}
