package host

import (
	"encoding/hex"
	"testing"
)

func TestParseWALIdentity_ReadsSegmentOfRealEtcd(t *testing.T) {
	// These are the first two records of a WAL of etcd 3.6.16.
	segment, err := hex.DecodeString("04000000000000840804100000000000" + "1f00000000000081080110ebfac19009" +
		"1a1508fbfa8ba392e69eebdd01108792" + "df84a9e986c27300")
	if err != nil {
		t.Fatal(err)
	}
	if got, want := parseWALIdentity(segment), (walIdentity{0xddd67b312462fd7b, 0x73841b4a9097c907}); got != want {
		t.Errorf("got %v, want %v", got, want)
	}
	for length := range segment {
		if got := parseWALIdentity(segment[:length]); got != (walIdentity{}) {
			t.Errorf("the first %d bytes yield %v", length, got)
		}
	}
}
