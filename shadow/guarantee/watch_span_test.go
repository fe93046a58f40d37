package guarantee

import "testing"

func TestWatchSelector_Matches(t *testing.T) {
	for _, tc := range []struct {
		selector watchSelector
		key      string
		isDelete bool
		want     bool
	}{
		{watchSelector{key: "b"}, "b", false, true},
		{watchSelector{key: "b"}, "ba", false, false},
		{watchSelector{key: "b", rangeEnd: "c"}, "a", false, false},
		{watchSelector{key: "b", rangeEnd: "c"}, "b", true, true},
		{watchSelector{key: "b", rangeEnd: "c"}, "c", false, false},
		{watchSelector{key: "b", rangeEnd: "\x00"}, "a", false, false},
		{watchSelector{key: "b", rangeEnd: "\x00"}, "z", false, true},
		{watchSelector{key: "b", omitsPuts: true}, "b", false, false},
		{watchSelector{key: "b", omitsPuts: true}, "b", true, true},
		{watchSelector{key: "b", omitsDeletes: true}, "b", false, true},
		{watchSelector{key: "b", omitsDeletes: true}, "b", true, false},
	} {
		if got := tc.selector.matches(tc.key, tc.isDelete); got != tc.want {
			t.Errorf("%+v.matches(%q, %t) = %t, want %t", tc.selector, tc.key, tc.isDelete, got, tc.want)
		}
	}
}
