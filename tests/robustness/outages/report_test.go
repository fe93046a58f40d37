package main

import (
	"errors"
	"testing"
	"time"
)

func TestResult_Verdict(t *testing.T) {
	noAuth, withUser, noUser := row{auth: authSetups[0]}, row{auth: authSetups[1]}, row{auth: authSetups[2]}
	recovered := func(seconds time.Duration, numLost int) measurement {
		return measurement{outage: seconds * time.Second, numLost: numLost, isRecovered: true}
	}
	direct := recovered(3, 50)
	worseBy := func(name string, seconds time.Duration) result {
		rows, err := selectRows(name)
		if err != nil {
			t.Fatal(err)
		}
		return result{row: rows[0], proxied: recovered(3+seconds, 0), direct: direct}
	}

	for name, tc := range map[string]struct {
		result result
		want   verdict
	}{
		"12 s worse":          {result{row: noAuth, proxied: recovered(15, 0), direct: direct}, verdictOK},
		"13 s worse":          {result{row: noAuth, proxied: recovered(16, 0), direct: direct}, verdictLongOutage},
		"13 s worse, no user": {result{row: noUser, proxied: recovered(16, 1), direct: direct}, verdictLongOutage},
		"hung, 3 s worse":     {worseBy("hung/no-user", 3), verdictOK},
		"hung, 4 s worse":     {worseBy("hung/no-user", 4), verdictLongOutage},
		"defragment, user":    {worseBy("defragment/with-user", 20), verdictLongOutage},
		"defragment, no user": {worseBy("defragment/no-user", 20), verdictUnprotected},
		"no recovery":         {result{row: noAuth, direct: direct}, verdictNoRecovery},
		"lost write":          {result{row: noAuth, proxied: recovered(0, 1), direct: direct}, verdictLostWrites},
		"lost write, user":    {result{row: withUser, proxied: recovered(0, 1), direct: direct}, verdictLostWrites},
		"lost write, no user": {result{row: noUser, proxied: recovered(0, 1), direct: direct}, verdictUnprotected},
		"no baseline":         {result{row: noAuth, proxied: recovered(0, 0)}, verdictNotMeasured},
		"error": {
			result{row: noAuth, proxied: recovered(0, 0), direct: direct, err: errors.New("failed")},
			verdictNotMeasured,
		},
	} {
		if got := tc.result.verdict(); got != tc.want {
			t.Errorf("%s: verdict is %q, want %q", name, got, tc.want)
		}
		wantErr := tc.want != verdictOK && tc.want != verdictUnprotected
		if err := checkResults([]result{tc.result}); (err != nil) != wantErr {
			t.Errorf("%s: checkResults returned %v, want an error: %t", name, err, wantErr)
		}
	}
}

func TestSelectRows(t *testing.T) {
	for only, want := range map[string]int{"/with-user": len(scenarios), "hung,wiped/no-user": 4, "hung,typo": 0} {
		rows, err := selectRows(only)
		if len(rows) != want || (err != nil) != (want == 0) {
			t.Errorf("selectRows(%q) returned %d rows and error %v, want %d rows", only, len(rows), err, want)
		}
	}
}
