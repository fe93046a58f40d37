package patroni

import (
	"os"
	"path/filepath"
	"regexp"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"

	"github.com/etcd-parallax/parallax/tests/framework/harness"
)

var fencedBlock = regexp.MustCompile("(?ms)^```(\\w*)\n(.*?)^```")

// A guide holds the fenced blocks of docs/patroni.md that the test has not used yet.
type guide struct{ blocks []block }

type block struct{ language, text string }

func readGuide(t *testing.T) *guide {
	t.Helper()
	source, err := os.ReadFile("../../../docs/patroni.md")
	require.NoError(t, err)
	g := new(guide)
	for _, match := range fencedBlock.FindAllStringSubmatch(string(source), -1) {
		if match[1] != "mermaid" {
			g.blocks = append(g.blocks, block{language: match[1], text: match[2]})
		}
	}
	return g
}

// next removes the first block and returns its text.
func (g *guide) next(t *testing.T, language string) string {
	t.Helper()
	if len(g.blocks) == 0 || g.blocks[0].language != language {
		t.Fatalf("want a block of %s next, but the guide continues with %q", language, g.blocks)
	}
	text := g.blocks[0].text
	g.blocks = g.blocks[1:]
	return text
}

// startProxies takes steps 1 to 3 of the guide.
func (s *site) startProxies(t *testing.T, g *guide) {
	t.Helper()
	caDir := filepath.Dir(s.etcd.CA.CertFile)
	issue, install, config, start := g.next(t, "sh"), g.next(t, "sh"), g.next(t, "yaml"), g.next(t, "sh")
	for _, h := range s.hosts {
		h.runIn(t, caDir, issue)
		h.runIn(t, filepath.Join(caDir, h.ip), install)
		require.NoError(t, os.WriteFile(h.path(proxyConfigPath), []byte(h.localize.Replace(config)), 0o644))
		h.run(t, start)
	}
	for _, h := range s.hosts {
		h.waitForProtection(t)
	}

	testProxies := g.next(t, "sh")
	for _, h := range s.hosts {
		require.Equal(t, len(s.hosts), strings.Count(h.run(t, testProxies), "etcdserver"), "versions printed")
	}
}

// moveToProxies takes steps 4 and 5 of the guide.
func (s *site) moveToProxies(t *testing.T, g *guide) {
	t.Helper()
	etcdSection := g.next(t, "yaml")
	for _, h := range s.hosts {
		h.configurePatroni(t, etcdSection)
	}
	s.primary().run(t, g.next(t, "sh"))
	restart := g.next(t, "sh")
	for _, h := range s.hosts {
		h.run(t, restart)
	}
	for _, h := range s.hosts {
		h.waitForLog(t, "PAUSE: no action")
	}
	require.Contains(t, s.primary().run(t, g.next(t, "sh")), "Success")

	status := g.next(t, "sh")
	for _, h := range s.hosts {
		harness.Eventually(t, h.name+" to report protected clients", slowly(t, func() bool {
			out, err := h.try(t, h.dir, status) // fails until the first scan has ended
			return err == nil && strings.Contains(out, "Clients: PROTECTED")
		}))
	}
	require.Empty(t, g.blocks, "the test does not use these blocks of the guide")
}
