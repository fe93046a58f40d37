package deploy

import (
	"fmt"
	"testing"

	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
)

type serviceMonitor struct {
	Spec struct {
		Selector struct {
			MatchLabels map[string]string `yaml:"matchLabels"`
		}
		Endpoints []struct {
			Port        string
			Relabelings []struct {
				Action, Regex string
				TargetLabel   string `yaml:"targetLabel"`
			}
		}
	}
}

func readServiceMonitor(t *testing.T) serviceMonitor {
	t.Helper()
	monitor := readYAMLDocuments[serviceMonitor](t, "kubernetes/monitoring/servicemonitor.yaml")[0]
	require.Len(t, monitor.Spec.Endpoints, 1)
	return monitor
}

func TestServiceMonitor_FindsProxiesOnKubeadm(t *testing.T) {
	type service struct {
		Metadata struct{ Labels map[string]string }
		Spec     struct {
			PublishNotReadyAddresses bool `yaml:"publishNotReadyAddresses"`
			Ports                    []struct {
				Name string
				Port int
			}
		}
	}
	s, monitor := readYAMLDocuments[service](t, "kubernetes/monitoring/service.yaml")[0], readServiceMonitor(t)
	kustomization := readYAMLDocuments[struct{ Resources []string }](t, "kubernetes/monitoring/kustomization.yaml")[0]

	assert.Subset(t, kustomization.Resources, []string{"service.yaml", "servicemonitor.yaml"})
	assert.Equal(t, s.Metadata.Labels, monitor.Spec.Selector.MatchLabels)
	assert.True(t, s.Spec.PublishNotReadyAddresses)
	require.Len(t, s.Spec.Ports, 1)
	assert.Equal(t, s.Spec.Ports[0].Name, monitor.Spec.Endpoints[0].Port)
	assert.Contains(t, readFile(t, "../docs/install.md"), fmt.Sprintf("| %d | All | Metrics", s.Spec.Ports[0].Port))
}

// The alerts merge a cluster's instances by dropping instance, pod and node. With any other label
// that differs between the nodes, an alert would fire once for each node.
func TestServiceMonitor_LabelsTargetsOnlyByNode(t *testing.T) {
	var added []string
	var dropped string
	for _, rule := range readServiceMonitor(t).Spec.Endpoints[0].Relabelings {
		if rule.Action == "labeldrop" {
			dropped = rule.Regex
		} else {
			added = append(added, rule.TargetLabel)
		}
	}
	assert.ElementsMatch(t, []string{"instance", "node"}, added)
	assert.Regexp(t, "^("+dropped+")$", "pod")
}
