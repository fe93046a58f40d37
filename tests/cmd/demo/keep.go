package main

import (
	_ "embed" // for go:embed
	"errors"
	"fmt"
	"io/fs"
	"os"
	"path/filepath"
	"strings"
)

// democtl is the script that stops and starts the processes of a kept demo.
//
//go:embed democtl
var democtl []byte

// envFormat sets PARALLAX_ENDPOINTS rather than ETCDCTL_ENDPOINTS, because etcdctl
// rejects the --endpoints flag if its own variable is set as well.
const envFormat = `export DEMO=%q
export PATH="$DEMO":%q:%q:"$PATH"
export PROXY=%s
export PARALLAX_LISTEN_ADMIN_URLS=%s
export PARALLAX_ENDPOINTS=%s
`

const prometheusFormat = `global: {scrape_interval: 5s, evaluation_interval: 5s}
rule_files: ["*.rules.yaml"]
scrape_configs:
  - job_name: parallax
    static_configs:
      - targets: [%q]
`

// createKeepDir creates the directory that --keep names, if any. It refuses an existing
// one, which may hold the only record of another demo's processes.
func (d *demo) createKeepDir() error {
	if d.opts.keepDir == "" {
		return nil
	}
	dir, err := filepath.Abs(d.opts.keepDir)
	if err != nil {
		return err
	}
	if err := os.MkdirAll(filepath.Dir(dir), 0o755); err != nil {
		return err
	}
	err = os.Mkdir(dir, 0o755)
	if errors.Is(err, fs.ErrExist) {
		return fmt.Errorf(`%s exists; stop the previous demo with "make demo-stop"`, d.opts.keepDir)
	}
	if err != nil {
		return err
	}
	d.proxied.keepDir = dir
	return nil
}

// keep writes the files that docs/rehearsals.md uses, and prints how to continue.
func (d *demo) keep() error {
	r := &d.proxied
	env := fmt.Appendf(nil, envFormat, r.keepDir, filepath.Dir(d.parallaxPath), filepath.Dir(d.etcdctlPath),
		r.proxy.ClientURL, r.proxy.AdminURL, strings.Join(r.cluster.Endpoints(), ","))
	pids := map[string]int{"parallax": r.proxy.PID()}
	for _, m := range r.cluster.Members {
		env = fmt.Appendf(env, "export %s=%s\n", strings.ToUpper(m.Name), m.ClientURL)
		pids[m.Name] = m.PID()
	}

	files := map[string][]byte{
		"env":             env,
		"prometheus.yaml": fmt.Appendf(nil, prometheusFormat, strings.TrimPrefix(r.proxy.AdminURL, "http://")),
	}
	for name, pid := range pids {
		commandLine, err := os.ReadFile(fmt.Sprintf("/proc/%d/cmdline", pid))
		if err != nil {
			return err
		}
		files[name+".cmdline"] = commandLine
		files[name+".pid"] = fmt.Appendln(nil, pid)
	}
	for name, content := range files {
		if err := os.WriteFile(filepath.Join(r.keepDir, name), content, 0o644); err != nil {
			return err
		}
	}
	if err := os.WriteFile(filepath.Join(r.keepDir, "democtl"), democtl, 0o755); err != nil {
		return err
	}

	d.printHeading(`Explore the second cluster and its proxy, which run until "make demo-stop"`)
	d.printf("Open %s/, or rehearse a repair as in docs/rehearsals.md. Begin with:", r.proxy.AdminURL)
	d.printCommand(". " + filepath.Join(d.opts.keepDir, "env") + " && parallax status")
	return nil
}
