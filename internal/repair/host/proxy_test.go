package host

import (
	"context"
	"strings"
	"testing"
)

const (
	proxyURL   = "https://127.0.0.1:23790"
	directURL  = "https://127.0.0.1:2379"
	viaProxy   = "kube-apiserver --etcd-servers=" + proxyURL
	statusJSON = `{"schema": "parallax.report/v1", "monitoring": {"mode": "proxy",
		"instance": {"listen_urls": ["` + proxyURL + `", "https://[::1]:23790", "https://shared:23790"]}}}`
)

func proxyStatus(ctx context.Context, h *Host) error {
	_, err := h.ProxyStatus(ctx)
	return err
}

func withAPIServer(name, commandLine string) layout {
	command := `["` + strings.ReplaceAll(commandLine, " ", `", "`) + `",`
	return kubeadm().with(name, apiServerPath, strings.Replace(apiServerManifest, "[kube-apiserver,", command, 1))
}

func TestProxyStatus_RequiresThatEveryURLIsProxy(t *testing.T) {
	const overrides = " --etcd-servers-overrides=/events#"
	forEach(t, func(_ *testing.T, m *machine) {
		m.proxyStatus = statusJSON
		m.changesNothing(func() { m.run(proxyStatus) })
	},
		withAPIServer("proxy", viaProxy),
		withAPIServer("IPv6", "kube-apiserver --etcd-servers=https://[::1]:23790"),
		withAPIServer("separate value", "/bin/kube-apiserver --etcd-servers "+proxyURL),
		withAPIServer("proxied overrides", viaProxy+overrides+proxyURL+";"+proxyURL+",/pods#"+proxyURL),
	)
	forEach(t, func(_ *testing.T, m *machine) {
		m.proxyStatus = statusJSON
		m.refuses(proxyStatus, ErrNotProxied)
	},
		withAPIServer("direct", "kube-apiserver --etcd-servers="+directURL),
		withAPIServer("partly direct", viaProxy+","+directURL),
		withAPIServer("repeated flag", "kube-apiserver --etcd-servers="+directURL+" --etcd-servers="+proxyURL),
		withAPIServer("underscores", viaProxy+" --etcd_servers="+directURL),
		withAPIServer("only events", "kube-apiserver --etcd-servers="+directURL+overrides+proxyURL),
		withAPIServer("direct override", viaProxy+overrides+directURL),
		withAPIServer("partly direct override", viaProxy+overrides+proxyURL+";"+directURL),
		withAPIServer("second override", viaProxy+overrides+proxyURL+",/pods#"+directURL),
		withAPIServer("name of several hosts", "kube-apiserver --etcd-servers=https://shared:23790"),
		withAPIServer("variable", viaProxy+" $(FLAG)"),
		withAPIServer("wrapper", "wrapper "+viaProxy),
		withAPIServer("no URL", "kube-apiserver"),
		withAPIServer("direct over IPv6", "kube-apiserver --etcd-servers=https://[::1]:2379"),
		debian(),
	)
}

func TestProxyStatus_RequiresProxyAndAPIServerToRespond(t *testing.T) {
	for name, disrupt := range map[string]func(*machine){
		"no response":   func(m *machine) { m.proxyStatus = "" },
		"other program": func(m *machine) { m.proxyStatus = "ok" },
		"other schema":  func(m *machine) { m.proxyStatus = strings.Replace(statusJSON, "/v1", "/v2", 1) },
		"no instance":   func(m *machine) { m.proxyStatus = `{"schema": "parallax.report/v1"}` },
		"observer":      func(m *machine) { m.proxyStatus = strings.Replace(statusJSON, "proxy", "observer", 1) },
		"not ready":     func(m *machine) { m.isAPIServerBroken = true },
		"stopped":       func(m *machine) { m.run(stopAPIServer) },
	} {
		forEach(t, func(_ *testing.T, m *machine) {
			m.proxyStatus = statusJSON
			disrupt(m)
			m.refuses(proxyStatus, nil)
		}, withAPIServer(name, viaProxy))
	}
}

func TestInspect_ShowsWhetherAPIServerWasStopped(t *testing.T) {
	forEach(t, func(t *testing.T, m *machine) {
		expect := func(want bool, commands ...command) {
			t.Helper()
			m.run(commands...)
			if state, err := m.host.Inspect(t.Context()); err != nil || state.IsAPIServerEnabled != want {
				t.Errorf("Inspect() = %+v, %v; want IsAPIServerEnabled to be %v", state, err, want)
			}
		}
		config := m.tree("/etc")
		expect(true, stop)
		expect(true, join, restore, startAPIServer)
		m.hasTree("/etc", config)
		expect(false, stopAPIServer)
	}, kubeadm())
}
