name: Nightly
on:
  schedule:
    - cron: "17 2 * * *"
  workflow_dispatch:
permissions:
  contents: read
jobs:
  long-tests:
    name: make ${{ matrix.make }}
    runs-on: ubuntu-24.04
    timeout-minutes: 150
    strategy:
      fail-fast: false
      matrix:
        make:
          - test-e2e
          - track-record demo
          - repair
          - chaos storms
          - simulate simulate-beside
          - simulate-week
          - e2e-kube
          - alerts-check chart-check image-check
          - release-check COLD=1
          - fuzz DURATION=2m
    env:
      # TestThrottleWrites_DelaysFsync throttles a disk with cgroup v1, which these runners do not have.
      # .ci/run runs it.
      GOFLAGS: -count=1 -skip=^TestThrottleWrites_DelaysFsync$
    steps:
      - uses: actions/checkout@v5
        with: {persist-credentials: false}
      - uses: actions/setup-go@v6
        with: {go-version-file: go.mod, cache-dependency-path: "**/go.sum"}
      - uses: mamba-org/setup-micromamba@v2
        if: matrix.make == 'e2e-kube'
      # Each night simulates different clusters. Seeds of a million or more select other traffic profiles.
      - name: Choose the first seed
        if: startsWith(matrix.make, 'simulate')
        run: echo "SEED=$((GITHUB_RUN_NUMBER % 999 * 1000 + 1))" | tee -a "$GITHUB_ENV"
      # GitHub sets CI=true, so the tests that need root would fail without it.
      - run: sudo --preserve-env env "PATH=$PATH" make --keep-going ${{ matrix.make }}
      - name: Print the inputs that made a fuzzer fail
        if: failure()
        run: git ls-files -z --others -- '*/testdata/fuzz/*' | sudo xargs -0 --no-run-if-empty tail -v -n +1
  govulncheck:
    runs-on: ubuntu-24.04
    timeout-minutes: 15
    steps:
      - uses: actions/checkout@v5
        with: {persist-credentials: false}
      - uses: actions/setup-go@v6
        with: {go-version-file: go.mod}
      - run: make vulncheck
