package trust_test

// This file shows the clusters of world_test.go to a real [incident.Tracker].

import (
	"encoding/json"
	"reflect"
	"slices"
	"strconv"
	"time"
	"unsafe"

	"github.com/etcd-parallax/parallax/cluster/quorum"
	"github.com/etcd-parallax/parallax/shadow/divergence"
	"github.com/etcd-parallax/parallax/shadow/incident"
	"github.com/etcd-parallax/parallax/shadow/trust"
)

// A process is one run of Parallax. It must be used in a synctest bubble.
type process struct {
	*incident.Tracker
	*view
}

// A view provides what a Tracker depends on. The clones of a process share it, so they must take turns.
type view struct {
	setup
	cluster cluster
}

// A setup holds what a process starts with.
type setup struct {
	// saved is the state directory's JSON, or empty.
	saved string
	// hasChecksums is set if the process has scanned the keys before the first fault.
	hasChecksums bool
	// comparesKeysFirst is set if the differences in keys are confirmed before a difference in revisions.
	comparesKeysFirst bool
}

func (s setup) start() *process {
	p := &process{view: &view{setup: s}}
	p.Tracker = incident.New(incident.Config{
		Cluster: p.memberList, Monitor: p.view, Remembered: p.remembered, OnEvent: func(incident.Event) {},
	})
	p.SetHashKey([]byte("hash key"))
	if s.saved != "" {
		var state incident.State
		if err := json.Unmarshal([]byte(s.saved), &state); err != nil {
			panic(err)
		}
		p.Restore(state)
	}
	return p
}

func (p *view) memberList() incident.Cluster {
	c := incident.Cluster{ID: 1, Members: p.cluster.idsOf(p.cluster.voters), IsServed: true}
	if p.cluster.hasQuorum() {
		c.Voters, c.UpVoters = c.Members, p.cluster.idsOf(p.cluster.up)
	}
	return c
}

func (p *view) remembered(f divergence.Finding) []quorum.MemberID {
	if !p.hasChecksums {
		return nil
	}
	return p.cluster.idsOf(p.cluster.passChecksum(subject(slices.Index(keyNames[:], string(f.Key)))))
}

func (p *view) IsSettled() bool { return true }

func (p *view) Regroup(divergence.Finding, time.Time) []divergence.Group {
	return p.cluster.compare(revision).Groups
}

// observe lets the process compare the running members of c until it has drawn all its conclusions. Nothing is
// compared without a quorum.
func (p *process) observe(c cluster) {
	p.cluster = c
	if !c.hasQuorum() {
		return
	}
	var findings []divergence.Finding
	for on := range numSubjects {
		if f := c.compare(on); len(f.Groups) > 1 {
			findings = append(findings, f)
		}
	}
	if p.comparesKeysFirst {
		slices.Reverse(findings)
	}

	// One scan ends the findings, and only the next closes the incident.
	numScans := 1
	if len(findings) == 0 {
		numScans = 2
	}
	for range numScans {
		time.Sleep(time.Second)
		coverage := map[quorum.MemberID]time.Time{}
		for _, id := range c.idsOf(c.up) {
			coverage[id] = time.Now()
		}
		for _, f := range findings {
			p.Record(f)
		}
		time.Sleep(time.Minute)
		p.RecordCoverage(coverage)
		p.Update()
	}
}

// clone returns a process that goes on independently. Replaying its past instead would repeat every comparison.
func (p *process) clone() *process {
	tracker := p.Tracker
	unshare(reflect.ValueOf(&tracker).Elem(), map[unsafe.Pointer]reflect.Value{})
	return &process{tracker, p.view}
}

// unshare replaces what v refers to with copies. It leaves the types of other packages alone, such as findings and
// records, which a Tracker never modifies in place.
func unshare(v reflect.Value, copies map[unsafe.Pointer]reflect.Value) {
	isOwn := func(t reflect.Type) bool { return t.PkgPath() == reflect.TypeFor[incident.Tracker]().PkgPath() }
	switch t := v.Type(); {
	case t.Kind() == reflect.Struct && isOwn(t):
		for i := range v.NumField() {
			field := v.Field(i)
			unshare(reflect.NewAt(field.Type(), field.Addr().UnsafePointer()).Elem(), copies) // unexported
		}
	case t.Kind() == reflect.Pointer && !v.IsNil() && isOwn(t.Elem()):
		if !copies[v.UnsafePointer()].IsValid() {
			copies[v.UnsafePointer()] = unshared(v.Elem(), copies).Addr()
		}
		v.Set(copies[v.UnsafePointer()])
	case t.Kind() == reflect.Slice && v.Len() > 0:
		v.Set(v.Slice3(0, v.Len(), v.Len()))
		if t.Elem().Kind() == reflect.Pointer {
			v.Set(reflect.AppendSlice(reflect.Zero(t), v))
			for i := range v.Len() {
				unshare(v.Index(i), copies)
			}
		}
	case t.Kind() == reflect.Map && !v.IsNil():
		m := reflect.MakeMap(t)
		for it := v.MapRange(); it.Next(); {
			m.SetMapIndex(it.Key(), unshared(it.Value(), copies))
		}
		v.Set(m)
	}
}

func unshared(v reflect.Value, copies map[unsafe.Pointer]reflect.Value) reflect.Value {
	c := reflect.New(v.Type()).Elem()
	c.Set(v)
	unshare(c, copies)
	return c
}

// save returns the JSON of the incident, without the fields that differ between runs.
func (p *process) save() string {
	state := p.Snapshot().State
	if !state.IsOpen() {
		return ""
	}
	state.ID, state.OpenedAt = "incident", time.Time{}
	saved, err := json.Marshal(state)
	if err != nil {
		panic(err)
	}
	return string(saved)
}

// describeFindings returns a text that is equal for processes whose findings, current or ended, are equal.
func (p *process) describeFindings() string {
	history, current := p.History(), p.Snapshot().Findings
	text := appendIDs(nil, history.Divergent) // unlike the saved state, this names removed members
	for _, f := range history.Findings {
		text = strconv.AppendBool(append(text, string(f.Kind)+f.Tag...), slices.Contains(current, f))
		text = appendIDs(appendIDs(text, f.Divergent), f.Remembered)
		for _, g := range f.Groups {
			text = append(appendIDs(text, g.Members), byte(g.Revision), g.Digest.Hash[0])
		}
	}
	return string(text)
}

func appendIDs(text []byte, ids []quorum.MemberID) []byte {
	for _, id := range ids {
		text = append(text, byte(id))
	}
	return append(text, 0)
}

// A verdict is a [trust.Verdict] in the terms of a cluster.
type verdict struct {
	isOpen                                           bool
	tie                                              trust.Tie
	convicted, tied, outnumbered, avoided, survivors set
}

func (p *process) verdict() verdict {
	s, c := p.Snapshot(), p.cluster
	return verdict{
		isOpen: s.IsOpen(), tie: s.Verdict.Tie, avoided: c.setOf(s.Verdict.Avoided),
		convicted: c.setOf(s.Verdict.Members(trust.Convicted)), tied: c.setOf(s.Verdict.Members(trust.Tied)),
		outnumbered: c.setOf(s.Verdict.Outnumbered), survivors: c.setOf(s.Verdict.Survivors),
	}
}

// serving returns the members whose writes a proxy acknowledges, protected or not. It follows tally.decide in
// package majority, for a cluster that is busy enough for the watches to show any difference in revisions.
func (v verdict) serving(c cluster) (serving set) {
	if !c.hasQuorum() {
		return 0
	}
	for i := range (c.up &^ v.avoided).all {
		dissenters := c.up &^ c.like(i, revision)
		isDisputed := !dissenters.within(v.convicted) || c.isMajority(dissenters) ||
			v.tie == trust.TieOverRevisions || v.outnumbered.has(i)
		if c.isMajority(c.like(i, revision)) || !isDisputed {
			serving |= only(i)
		}
	}
	return serving
}

// overruling returns the serving members that no majority confirms, and whose changes differ from a convicted
// member's although no majority has contradicted those.
func (v verdict) overruling(c cluster) (overruling set) {
	for i := range v.serving(c).all {
		for j := range (c.up &^ c.like(i, revision)).all {
			if !c.isMajority(c.like(i, revision)) && c.like(j, revision)&v.outnumbered == 0 {
				overruling |= only(i)
			}
		}
	}
	return overruling
}
