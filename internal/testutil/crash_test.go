package testutil

import (
	"runtime/debug"
	"testing"
)

func TestCheckNoCrash(t *testing.T) {
	var recovered LogBuffer
	recovered.Logger().Error("any message", "stack", string(debug.Stack()))

	for output, wantErr := range map[string]bool{
		"":                                     false,
		"- Another panic: keep the log\n":      false,
		"started\npanic: index out of range\n": true,
		"fatal error: concurrent map writes\n": true,
		"==========\nWARNING: DATA RACE\n":     true,
		recovered.String():                     true,
	} {
		if err := CheckNoCrash([]byte(output)); (err != nil) != wantErr {
			t.Errorf("CheckNoCrash(%q) = %v, want error: %v", output, err, wantErr)
		}
	}
}
