version: "2"
run:
  timeout: 10m
linters:
  enable:
    - bodyclose
    - copyloopvar
    - errname
    - errorlint
    - gocritic
    - lll
    - misspell
    - nolintlint
    - revive
    - unconvert
    - unparam
    - usestdlibvars
  settings:
    errcheck:
      # The error of a Close says nothing that could still be acted upon, where
      # what was written has been checked before.
      exclude-functions:
        - (net.Conn).Close
        - (net.Listener).Close
        - (*net.TCPConn).Close
        - (*os.File).Close
        - (*os.Root).Close
        - (io.Closer).Close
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
        - name: increment-decrement
        - name: indent-error-flow
        - name: package-comments
        - name: range
        - name: receiver-naming
        - name: unexported-return
        - name: unreachable-code
        - name: unused-parameter
        - name: var-declaration
  exclusions:
    presets:
      - common-false-positives
    rules:
      # In a table of cases all functions have one signature.
      - {path: _test\.go, linters: [unparam], text: is always nil}
formatters:
  enable:
    - gofmt
