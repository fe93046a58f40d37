package guarantee

import "testing"

func TestWatchEventSelector_Matches(t *testing.T) {
	for _, tc := range []struct {
		selector watchEventSelector
		key      string
		isDelete bool
		want     bool
	}{
		{watchEventSelector{key: "b"}, "b", false, true},
		{watchEventSelector{key: "b"}, "ba", false, false},
		{watchEventSelector{key: "b", rangeEnd: "c"}, "a", false, false},
		{watchEventSelector{key: "b", rangeEnd: "c"}, "b", true, true},
		{watchEventSelector{key: "b", rangeEnd: "c"}, "c", false, false},
		{watchEventSelector{key: "b", rangeEnd: "\x00"}, "a", false, false},
		{watchEventSelector{key: "b", rangeEnd: "\x00"}, "z", false, true},
		{watchEventSelector{key: "b", omitsPuts: true}, "b", false, false},
		{watchEventSelector{key: "b", omitsPuts: true}, "b", true, true},
		{watchEventSelector{key: "b", omitsDeletes: true}, "b", false, true},
		{watchEventSelector{key: "b", omitsDeletes: true}, "b", true, false},
	} {
		if got := tc.selector.matches(tc.key, tc.isDelete); got != tc.want {
			t.Errorf("%+v.matches(%q, %t) = %t, want %t", tc.selector, tc.key, tc.isDelete, got, tc.want)
		}
	}
}
