package database_test

import (
	"slices"
	"testing"

	"github.com/stretchr/testify/assert"

	"github.com/etcd-parallax/parallax/internal/database"
)

// Callers look a key up once for each of its versions, so a walk would make them quadratic.
func TestHistory_DoesNotVisitEveryVersion(t *testing.T) {
	records := slices.Concat(
		database.Records{{Key: "a"}}, slices.Repeat(database.Records{{Key: "b"}}, 1000), database.Records{{Key: "c"}})
	records[333] = nil // a binary search for either end does not come here
	assert.NotPanics(t, func() { assert.Len(t, records.History("b"), 1000) })
}
