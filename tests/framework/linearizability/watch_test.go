package linearizability

import "testing"

func TestWatcher_ValidatesEventsAgainstAcknowledgedWrites(t *testing.T) {
	const lastRevision = 8
	a, b := keyChange{"a", "1", 5}, keyChange{"b", "2", 6}
	ackedWrites := []keyChange{a, b}
	attemptedValues := map[string]bool{"": true, "1": true, "2": true}

	tests := map[string]struct {
		events    []keyChange
		gaps      []compactionGap
		wantValid bool
	}{
		"all writes in order":           {[]keyChange{a, b}, nil, true},
		"missing write":                 {[]keyChange{b}, nil, false},
		"missing write was compacted":   {[]keyChange{b}, []compactionGap{{1, 6}}, true},
		"events out of order":           {[]keyChange{b, a}, nil, false},
		"duplicate event":               {[]keyChange{a, b, b}, nil, false},
		"wrong value":                   {[]keyChange{a, {"b", "1", 6}}, nil, false},
		"value that no client wrote":    {[]keyChange{a, b, {"c", "3", 7}}, nil, false},
		"deletion by lease revocation":  {[]keyChange{a, b, {"b", "", 7}}, nil, true},
		"event after the last revision": {[]keyChange{a, b, {"c", "1", 9}}, nil, true},
		"wrong revision":                {[]keyChange{a, {"b", "2", 7}}, nil, false},
		"two keys at one revision":      {[]keyChange{a, b, {"c", "", 6}}, nil, true},
		"no events":                     {[]keyChange{}, nil, false},
	}
	for name, tt := range tests {
		w := &watcher{events: tt.events, gaps: tt.gaps}
		if err := w.validate(ackedWrites, attemptedValues, lastRevision); (err == nil) != tt.wantValid {
			t.Errorf("%s: validate() = %v, want valid = %v", name, err, tt.wantValid)
		}
	}
}
