package testutil

import (
	"fmt"
	"os"
	"strconv"
	"time"
)

// IsFull reports whether make was run with FULL=1, which selects all cases, the
// large counts and the tests that are too slow for every change.
func IsFull() bool { return option("FULL", false, strconv.ParseBool) }

// Seed returns the SEED that was passed to make, or fallback. It panics if that
// is not a number.
func Seed(fallback uint64) uint64 {
	return option("SEED", fallback, func(s string) (uint64, error) { return strconv.ParseUint(s, 10, 64) })
}

// Duration returns the DURATION that was passed to make, or fallback. It panics
// if that is not a duration such as 5m.
func Duration(fallback time.Duration) time.Duration {
	return option("DURATION", fallback, time.ParseDuration)
}

// option must be called from a running test, because only then does the go
// command include the variable in the key of its cache.
func option[T any](name string, fallback T, parse func(string) (T, error)) T {
	text := os.Getenv("PARALLAXTEST_" + name)
	if text == "" {
		return fallback
	}
	value, err := parse(text)
	if err != nil {
		panic(fmt.Sprintf("invalid %s: %v", name, err))
	}
	return value
}
