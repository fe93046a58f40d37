version: "2"
run:
  timeout: 10m
linters:
  enable:
    - bodyclose
    - copyloopvar
    - depguard
    - errname
    - errorlint
    - forbidigo
    - gochecknoinits
    - gocritic
    - gocyclo
    - lll
    - misspell
    - nolintlint
    - revive
    - sloglint
    - testifylint
    - unconvert
    - unparam
    - usestdlibvars
  settings:
    # These rules enforce the layers in ARCHITECTURE.md. Tests are exempt, because they use
    # internal/testutil.
    depguard:
      rules:
        # Only the end-to-end tests may depend on etcd's client and server.
        dependencies:
          list-mode: lax
          files: ["$all", "!${base-path}/tests/**"]
          deny:
            - {pkg: go.etcd.io/etcd/client/v3, desc: use the stubs in go.etcd.io/etcd/api}
            - {pkg: go.etcd.io/etcd/server/v3, desc: the product does not link etcd's server}
            - {pkg: gopkg.in/yaml.v3, desc: use go.yaml.in/yaml/v4}
        # The lowest layer, and config, which needs nothing else.
        pkg:
          list-mode: lax
          files: ["${base-path}/pkg/**", "${base-path}/config/**", "!$test"]
          allow:
            - github.com/etcd-parallax/parallax/pkg
          deny:
            - {pkg: github.com/etcd-parallax/parallax/, desc: only pkg may be imported}
        # The cluster layer runs even with --shadow=false, so it must not depend on the shadow.
        cluster:
          list-mode: lax
          files: ["${base-path}/cluster/**", "!$test"]
          allow:
            - github.com/etcd-parallax/parallax/cluster
            - github.com/etcd-parallax/parallax/pkg
          deny:
            - {pkg: github.com/etcd-parallax/parallax/, desc: cluster imports only pkg}
        # Client traffic must not depend on the shadow or on the state of the cluster.
        proxy:
          list-mode: lax
          files: ["${base-path}/proxy/**", "!$test"]
          allow:
            - github.com/etcd-parallax/parallax/pkg
            - github.com/etcd-parallax/parallax/proxy
          deny:
            - {pkg: github.com/etcd-parallax/parallax/, desc: proxy imports only pkg}
            - {pkg: go.etcd.io, desc: the proxy does not decode etcd messages}
        # The shadow returns typed results and leaves the wording to internal/report.
        shadow:
          list-mode: lax
          files: ["${base-path}/shadow/**", "!$test"]
          allow:
            - github.com/etcd-parallax/parallax/cluster
            - github.com/etcd-parallax/parallax/pkg
            - github.com/etcd-parallax/parallax/shadow
          deny:
            - {pkg: github.com/etcd-parallax/parallax/, desc: shadow imports only cluster and pkg}
        # shadow/divergence is pure, so it must not reach the packages that do I/O.
        divergence:
          list-mode: lax
          files: ["${base-path}/shadow/divergence/**", "!$test"]
          allow:
            - github.com/etcd-parallax/parallax/cluster/quorum
          deny:
            - {pkg: github.com/etcd-parallax/parallax/, desc: divergence imports only cluster/quorum}
        # A client can provoke a guarantee violation, so a violation must never open an incident.
        guarantee:
          list-mode: lax
          files: ["${base-path}/shadow/guarantee/**", "!$test"]
          deny:
            - {pkg: github.com/etcd-parallax/parallax/shadow/incident, desc: a violation never opens an incident}
        # The next five rules define the layers within internal.
        database:
          list-mode: lax
          files: ["${base-path}/internal/database/**", "!$test"]
          deny:
            - {pkg: github.com/etcd-parallax/parallax/internal/, desc: database imports nothing from internal}
        report:
          list-mode: lax
          files: ["${base-path}/internal/report/**", "!$test"]
          deny:
            - {pkg: github.com/etcd-parallax/parallax/internal/check, desc: report only describes results}
            - {pkg: github.com/etcd-parallax/parallax/internal/database, desc: report only describes results}
            - {pkg: github.com/etcd-parallax/parallax/internal/repair, desc: report only describes results}
            - {pkg: github.com/etcd-parallax/parallax/internal/server, desc: report only describes results}
        check:
          list-mode: lax
          files: ["${base-path}/internal/check/**", "!$test"]
          deny:
            - {pkg: github.com/etcd-parallax/parallax/internal/repair, desc: check only reads and runs once}
            - {pkg: github.com/etcd-parallax/parallax/internal/server, desc: check only reads and runs once}
        server:
          list-mode: lax
          files: ["${base-path}/internal/server/**", "!$test"]
          deny:
            - {pkg: github.com/etcd-parallax/parallax/internal/check, desc: serve compares through shadow}
            - {pkg: github.com/etcd-parallax/parallax/internal/database, desc: serve compares through shadow}
            - {pkg: github.com/etcd-parallax/parallax/internal/repair, desc: serve compares through shadow}
            - {pkg: github.com/etcd-parallax/parallax/internal/cli, desc: only one-shot commands use it}
            - {pkg: github.com/etcd-parallax/parallax/internal/etcdclient, desc: only one-shot commands use it}
            - {pkg: github.com/etcd-parallax/parallax/internal/runbook, desc: only one-shot commands use it}
        # One-shot commands and reports use only the parts of the shadow that need no client traffic.
        one-shot:
          list-mode: lax
          files: ["${base-path}/internal/{check,cli,database,etcdclient,repair,report,runbook}/**", "!$test"]
          allow:
            - github.com/etcd-parallax/parallax/shadow/compare
            - github.com/etcd-parallax/parallax/shadow/divergence
            - github.com/etcd-parallax/parallax/shadow/monitor
            - github.com/etcd-parallax/parallax/shadow/scan
          deny:
            - {pkg: github.com/etcd-parallax/parallax/internal/server, desc: only serve uses it}
            - {pkg: github.com/etcd-parallax/parallax/proxy, desc: only serve uses it}
            - {pkg: github.com/etcd-parallax/parallax/shadow, desc: only serve uses it}
        # Only cmd/parallax/command defines Cobra commands. The packages that do the work, such as
        # internal/check and internal/runbook, expose ordinary Go functions.
        commands:
          list-mode: lax
          files: ["${base-path}/internal/**", "!$test", "!${base-path}/internal/testutil/**"]
          deny:
            - {pkg: github.com/spf13/cobra, desc: define commands in cmd/parallax/command}
            - {pkg: github.com/etcd-parallax/parallax/cmd, desc: imports point downward only}
        # Keep test helpers and bbolt out of the parallax binary.
        product:
          list-mode: lax
          files: ["$all", "!$test", "!${base-path}/tests/**", "!${base-path}/internal/testutil/**"]
          deny:
            - {pkg: github.com/etcd-parallax/parallax/internal/testutil, desc: only tests may import it}
            - {pkg: github.com/etcd-parallax/parallax/shadow/simtest, desc: only tests may import it}
            - {pkg: go.etcd.io/bbolt, desc: a corrupt file can crash bbolt; use internal/database}
    errcheck:
      # There is nothing useful to do about an error from Close, provided that the
      # preceding writes have been checked.
      exclude-functions:
        - (net.Conn).Close
        - (net.Listener).Close
        - (*net.TCPConn).Close
        - (*os.File).Close
        - (*os.Root).Close
        - (io.Closer).Close
    forbidigo:
      # The exclusions below say where each of these is allowed.
      forbid:
        - pattern: ^os\.Exit$
          msg: return an error; only package main exits
        - pattern: ^log\.Fatal
          msg: return an error
        - pattern: ^time\.Sleep$
          msg: wait for an event or a timer, and stop when the context ends
        - pattern: ^recover$
          msg: only the tap, the gate and the shadow recover from panics
        # Update this pattern when Member.PinnedRange, PinnedRangeKeysOnly or PinnedBatch is renamed.
        - pattern: \.Pinned
          msg: read keys through shadow/compare, which enforces the rate limits
    gocyclo:
      min-complexity: 25 # the highest complexity that is allowed
    lll:
      line-length: 120
      tab-width: 4
    misspell:
      locale: US
    nolintlint:
      require-explanation: true
      require-specific: true
    revive:
      rules:
        - name: context-as-argument
        - name: error-return
        - name: error-strings
        - name: errorf
        - name: exported
          arguments: [disable-stuttering-check]
        - name: increment-decrement
        - name: indent-error-flow
        - name: package-comments
        - name: range
        - name: receiver-naming
        - name: unexported-return
        - name: unreachable-code
        - name: unused-parameter
        - name: var-declaration
    # Log messages are constants, so that operators can search for them. Anything
    # that varies goes into a field.
    sloglint:
      static-msg: true
      key-naming-case: snake
      no-mixed-args: true
      # slog reserves time, level, msg and source, and the JSON log renames msg to message. The
      # other keys are synonyms: use endpoint, path, hint or error instead.
      forbidden-keys: [time, level, msg, source, message, url, file, next, advice, err]
  exclusions:
    presets:
      - common-false-positives
    rules:
      # The functions in a test table share a signature, even if some never fail.
      - {path: _test\.go, linters: [unparam], text: is always nil}
      # The bans apply to the product, not to tests and their helpers.
      - path: _test\.go$|^(tests|internal/testutil|shadow/simtest)/
        linters: [forbidigo, gochecknoinits]
      - {path: '^cmd/parallax/[^/]+$', linters: [forbidigo], text: '`os\.Exit`'}
      - {path: '^(proxy/tap|pkg/guard)/[^/]+$|^proxy/gate\.go$', linters: [forbidigo], text: '`recover`'}
      - {path: '^shadow/compare/[^/]+$|^shadow/majority/verify\.go$', linters: [forbidigo], text: '\.Pinned'}
formatters:
  enable:
    - gofmt
