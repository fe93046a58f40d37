package config

import (
	"strings"
	"testing"
)

func TestEnumValue_WithoutDefault(t *testing.T) {
	var target int
	value := EnumValue(&target, "one|two", 1, 2)
	if got := value.String(); got != "" {
		t.Errorf("String() = %q before Set, want an empty string", got)
	}

	for _, invalid := range []string{"", "three", "one|two"} {
		if err := value.Set(invalid); err == nil || !strings.Contains(err.Error(), "one, two") || target != 0 {
			t.Errorf("Set(%q) = %v and stored %d, want an error that lists the choices", invalid, err, target)
		}
	}

	if err := value.Set("two"); err != nil || target != 2 || value.String() != "two" {
		t.Errorf(`Set("two") = %v, stored %d and formats as %q; want nil, 2 and "two"`, err, target, value)
	}
}
