package keyspan

import (
	"bytes"
	"strings"
	"testing"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
	"pgregory.net/rapid"
)

func of(key, end string) Span { return Of([]byte(key), []byte(end)) }

func TestSpan_SeparatesNeighbors(t *testing.T) {
	pods, nodes := of("/pods/", "/pods0"), of("/nodes/", "/nodes0")
	assert.False(t, pods.Overlaps(nodes))
	assert.False(t, pods.Overlaps(of("/pods0", "")))
	assert.False(t, of("/a", "").Overlaps(of("/a/b", "")))
	assert.False(t, of("/pods/a", "/pods0").Covers(pods))
	assert.False(t, Span{}.Overlaps(All()))
	assert.Equal(t, pods, Span{}.Union(pods))

	// A long key widens the span only to the keys that begin like it.
	assert.False(t, of("/nodes/"+strings.Repeat("x", 1000), "").Overlaps(pods))
}

// The keys are about as long as a bound may be, and consist of the extreme bytes.
func TestSpan_PropertyHoldsEveryKeyOfItsRange(t *testing.T) {
	rapid.Check(t, func(t *rapid.T) {
		letter := rapid.SampledFrom([]byte{0, 'a', 0xff})
		length := rapid.SampledFrom([]int{0, maxBoundLen - 2}).Draw(t, "n")
		prefix := bytes.Repeat([]byte{letter.Draw(t, "filler")}, length)
		draw := func(name string) []byte {
			return append(bytes.Clone(prefix), rapid.SliceOfN(letter, 1, 4).Draw(t, name)...)
		}
		start, end, key := draw("start"), draw("end"), draw("key")

		single := Of(key, nil)
		require.False(t, single.IsEmpty())
		require.True(t, All().Covers(single))
		require.True(t, Of(start, end).Union(single).Covers(single))
		if bytes.Compare(start, key) <= 0 && bytes.Compare(key, end) < 0 {
			require.True(t, Of(start, end).Overlaps(single))
		}
	})
}
