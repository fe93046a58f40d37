package main

import (
	"fmt"
	"os"
	"strings"
	"testing"

	"go.uber.org/goleak"
)

// The blind Go relay is this program again, here the test binary.
func TestMain(m *testing.M) {
	if len(os.Args) > 1 && os.Args[1] == relayCommand {
		fmt.Fprintln(os.Stderr, relay(os.Args[2], os.Args[3]))
		os.Exit(1)
	}
	goleak.VerifyTestMain(m) // a child that is left has a goroutine that waits for it
}

// Every row goes through every workload once, so that the bench cannot rot. It says nothing about what they cost.
func TestEveryRowUnderEveryWorkload(t *testing.T) {
	b, err := parse([]string{"-quick", "-rounds=1"})
	if err != nil {
		t.Fatal(err)
	}
	var table strings.Builder
	b.say, b.out = t.Logf, &table
	if err := b.run(t.Context()); err != nil {
		t.Fatal(err)
	}
	for _, r := range b.rows {
		if strings.Count(table.String(), "\n| "+r.title+" |") != 1 {
			t.Errorf("%s is not in the table:\n%s", r.name, &table)
		}
	}
	if _, err := os.Stat(b.dir); err == nil {
		t.Errorf("%s is still there", b.dir)
	}
}

// Ratios are taken within rounds: that the machine gets slower from one to the next does not show.
func TestTable(t *testing.T) {
	figures := make(table)
	for round := range 15 {
		slower := float64(round + 1)
		figures[cell{reference, "get"}] = append(figures[cell{reference, "get"}], 10*slower)
		figures[cell{"parallax", "get"}] = append(figures[cell{"parallax", "get"}], 11.8*slower)
	}
	if got := figures.text(cell{"parallax", "get"}); got != "94 (1.18)" {
		t.Errorf("the cell is %q", got)
	}
}
