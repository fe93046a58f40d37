package main

import (
	"encoding/json"
	"errors"
	"fmt"
	"os"
	"path/filepath"
	"time"
)

// progress is the state that the -resume flag needs to continue an interrupted
// run. It is saved as JSON after each divergence trial and after each round of
// healthy mode. The file is deleted when a run finishes without being
// interrupted.
type progress struct {
	// Args holds the command-line flags of the run, including the seed.
	Args []string

	// These fields are used in storms mode.
	NumTrialsRun      int      `json:"Played"`
	NumFaultsInjected int      `json:"Faults"`
	FailedTrialSeeds  []string `json:"Missed"`

	// Sessions holds the results of healthy mode so far.
	Sessions []sessionResult `json:"Parts"`

	path string // the location of the progress file
}

// A sessionResult is the saved result of testing one cluster in healthy mode,
// up to the end of its duration or an interruption. Resuming starts a new
// session.
type sessionResult struct {
	ClusterIndex    int              `json:"Cluster"` // an index into options.clusters
	Duration        time.Duration    `json:"Lasted"`
	Report          string           // the formatted report
	Failure         string           `json:"Failed"` // the error text; empty if the session has not failed
	ResourceSamples []resourceSample `json:"Points"`
}

// updateFromReport copies the current results of r into s. It never overwrites
// an earlier failure.
func (s *sessionResult) updateFromReport(r *report) {
	s.Duration = r.elapsed
	s.Report = r.String()
	s.ResourceSamples = r.resourceSamples
	if err := r.err(); err != nil && s.Failure == "" {
		s.Failure = err.Error()
	}
}

// progressPath returns the location of a progress file. Each run has its own
// ID, so that concurrent runs do not overwrite each other's files.
func progressPath(mode, runID string) string {
	return filepath.Join("bin", "chaos-"+mode+"-"+runID+".json")
}

// loadLatestProgress reads the most recently saved progress file of a mode.
func loadLatestProgress(mode string) (*progress, error) {
	pattern := progressPath(mode, "*")
	candidates, err := filepath.Glob(pattern)
	if err != nil {
		return nil, err
	}
	var path string
	var savedAt time.Time
	for _, candidate := range candidates {
		if info, err := os.Stat(candidate); err == nil && info.ModTime().After(savedAt) {
			path, savedAt = candidate, info.ModTime()
		}
	}
	if path == "" {
		return nil, fmt.Errorf("no run was interrupted: no file matches %s", pattern)
	}

	p := &progress{path: path}
	data, err := os.ReadFile(path)
	if err == nil {
		err = json.Unmarshal(data, p)
	}
	if err != nil {
		return nil, fmt.Errorf("%s: %w: start a new run", path, err)
	}
	return p, nil
}

// save atomically replaces the progress file.
func (p *progress) save() error {
	data, err := json.Marshal(p)
	if err != nil {
		return err
	}
	if err := os.MkdirAll(filepath.Dir(p.path), 0o755); err != nil {
		return err
	}

	f, err := os.Create(p.path + ".new")
	if err != nil {
		return err
	}
	_, err = f.Write(data)
	if err := errors.Join(err, f.Sync(), f.Close()); err != nil {
		return err
	}
	return os.Rename(f.Name(), p.path)
}
