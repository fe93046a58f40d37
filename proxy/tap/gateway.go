package tap

// This file recognizes the calls of etcd's JSON gateway, which can use HTTP/1.1 or HTTP/2.

import (
	"net/http"
	"net/url"
	"strings"

	"google.golang.org/grpc/codes"
)

// gatewayMethods maps the gateway's paths, without their version, to the gRPC methods that they call. It
// has only the methods that can reveal or change keys.
var gatewayMethods = map[string]string{
	"kv/range":          rangeMethod,
	"kv/put":            "/etcdserverpb.KV/Put",
	"kv/deleterange":    "/etcdserverpb.KV/DeleteRange",
	"kv/txn":            txnMethod,
	"watch":             watchMethod,
	"lease/revoke":      "/etcdserverpb.Lease/LeaseRevoke",
	"kv/lease/revoke":   "/etcdserverpb.Lease/LeaseRevoke",
	"lock/lock":         "/v3lockpb.Lock/Lock",
	"lock/unlock":       "/v3lockpb.Lock/Unlock",
	"election/campaign": "/v3electionpb.Election/Campaign",
	"election/proclaim": "/v3electionpb.Election/Proclaim",
	"election/leader":   leaderMethod,
	"election/observe":  observeMethod,
	"election/resign":   "/v3electionpb.Election/Resign",
}

// gatewayMethod returns the gRPC method for the target of an HTTP request, or "" if it is not one of
// gatewayMethods.
func gatewayMethod(target string) string {
	if strings.HasPrefix(target, "/etcdserverpb.") {
		return "" // the fast path for gRPC
	}
	u, err := url.ParseRequestURI(target)
	if err != nil {
		return ""
	}
	for _, version := range []string{"/v3/", "/v3beta/"} {
		if path, ok := strings.CutPrefix(u.Path, version); ok {
			return gatewayMethods[path]
		}
	}
	return ""
}

// gatewayCodes maps an HTTP status of the gateway to the most likely gRPC status behind it.
var gatewayCodes = map[int]codes.Code{
	http.StatusOK:                 codes.OK,
	http.StatusBadRequest:         codes.InvalidArgument,
	http.StatusUnauthorized:       codes.Unauthenticated,
	http.StatusForbidden:          codes.PermissionDenied,
	http.StatusNotFound:           codes.NotFound,
	http.StatusTooManyRequests:    codes.ResourceExhausted,
	http.StatusServiceUnavailable: codes.Unavailable,
	http.StatusGatewayTimeout:     codes.DeadlineExceeded,
}

func gatewayCode(httpStatus int) int {
	if code, ok := gatewayCodes[httpStatus]; ok {
		return int(code)
	}
	return int(codes.Unknown)
}

// inspectBody passes the next bytes of a gateway call's body to the inspector.
func (s *stream) inspectBody(dir Direction, data []byte) {
	switch {
	case s.inspector == nil || len(data) == 0:
	case dir == ClientToServer:
		s.inspector.RequestData(data, 0, false)
	default:
		s.inspector.ResponseData(data, 0, false)
	}
}
