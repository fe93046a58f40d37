# Benchmarks, chaos tests and simulations. These targets run for minutes or
# hours and are not needed for most changes. The root Makefile includes this
# file, so run them from the repository root.

.PHONY: help-lab
help-lab:
	@echo "Usage: make TARGET [VARIABLE=VALUE...]"
	@awk $(HELP) tests/lab.mk

##@ With real etcd members

.PHONY: bench
bench: ## Measure the overhead of Parallax and of other proxies, and
## how many writes Parallax verifies (15 minutes). BEFORE adds an
## older binary. SECTIONS selects among overhead, throughput,
## coverage, guarantees, watch-memory, reference and quiet.
## SECTIONS=check,scan compares KEYS keys (default 500000).
## More options: cd tests && go run ./cmd/bench -h
## Example options: BEFORE=/tmp/parallax SECTIONS=quiet ROUNDS=10
	-$(if $(findstring overhead,$(or $(SECTIONS),overhead)),command -v haproxy || tests/cmd/bench/unpack-haproxy tests/bin/haproxy)
	cd tests && $(GO) build -o bin/bench ./cmd/bench && PATH="$$PATH:$$PWD/bin/haproxy" exec bin/bench \
		-rounds $(or $(ROUNDS),4) -measured $(or $(MEASURED),1s) -sections '$(SECTIONS)' -before '$(abspath $(BEFORE))' \
		-baseline gateway -rows relay,gateway,haproxy,grpc-proxy,parallax-off,parallax-paused,parallax \
		-workloads get,put,list-500,watch-1000 $(if $(KEYS),-keys $(KEYS))

.PHONY: track-record
track-record: ## Reproduce real etcd bugs, and check that Parallax detects
## each one and reports nothing in the control runs.
## Example options: ROUNDS=20 ONLY=18667
	cd tests && $(GO) build -o bin/track-record ./robustness/trackrecord && exec bin/track-record $(if $(ROUNDS),-rounds $(ROUNDS)) $(if $(ONLY),-only $(ONLY))

.PHONY: outages
outages: ## Compare the outages that etcd operations cause through
## Parallax and directly (4 minutes).
## Example options: ONLY=restore,wiped/no-user ETCD=3.7.3
	cd tests && $(GO) build -o bin/outages ./robustness/outages && exec bin/outages $(if $(ONLY),-only $(ONLY)) $(if $(ETCD),-etcd $(ETCD))

.PHONY: repair
repair: ## Repair damaged clusters by following what Parallax prints,
## with interrupts and mistakes (15 minutes).
## Example options: ONLY=alarm ETCD=3.7.3
	cd tests && $(GO) test ./e2e/repair -count=1 -timeout=2h -parallel=4 -v -run '/$(ONLY)' -args -all -etcd='$(ETCD)'

.PHONY: corruptions
corruptions: ## Corrupt a backup COUNT times for each etcd version (default
## 500), and check that etcd accepts those that Parallax passes.
## Example option: SEED=7
	cd tests && $(GO) test ./robustness/corruption -count=1 -timeout=2h -v -args -corruptions=$(or $(COUNT),500) -seed=$(or $(SEED),1)

.PHONY: e2e-patroni
e2e-patroni: ## Fail over Patroni and PostgreSQL through Parallax, with
## mutual TLS and etcd authentication (3 minutes). Needs
## Debian packages; see tests/README.md.
	cd tests && $(GO) test ./e2e/gateway -count=1 -timeout=20m -v -run '^TestPatroni_FailsOverThroughParallax$$' -args -patroni

# The flags that chaos and storms share. RESUME=1 continues the most recent
# interrupted run with its original flags.
CHAOS_FLAGS := $(if $(ETCD),-etcd $(ETCD)) $(if $(SEED),-seed $(SEED)) $(if $(RESUME),-resume)

.PHONY: chaos
chaos: ## Inject faults into consistent clusters, and check that no
## divergence or false violation is reported. AUTH=1 enables
## etcd's authentication. RESUME=1 resumes an interrupted run.
## Example options: DURATION=5m SEED=7 ETCD=3.6.16,3.7.3,mixed
	cd tests && $(GO) build -o bin/chaos ./robustness/chaos && exec bin/chaos healthy $(if $(DURATION),-duration $(DURATION)) $(if $(AUTH),-auth) $(CHAOS_FLAGS)

.PHONY: chaos-check
chaos-check: ## Run "parallax check" COUNT times (default 300) under chaos,
## with mixed versions, and print the inconclusive share.
	cd tests && $(GO) test ./robustness/chaos -count=1 -timeout=2h -v -run '^TestCheck_' -args -checks=$(or $(COUNT),300)

.PHONY: storms
storms: ## Like chaos, but make one member diverge, and check that
## exactly that divergence is reported.
## Example options: COUNT=10 SEED=7 ETCD=3.7.3 RESUME=1
	cd tests && $(GO) build -o bin/chaos ./robustness/chaos && exec bin/chaos storms $(if $(COUNT),-count $(COUNT)) $(CHAOS_FLAGS)

.PHONY: soak
soak: ## Run chaos for DURATION (default 1h), and plot the memory,
## goroutines and file descriptors of Parallax in
## tests/bin/soak.svg. RESUME=1 resumes an interrupted run.
	@$(MAKE) chaos $(if $(RESUME),,DURATION=$(or $(DURATION),1h))

##@ In simulated time, without etcd

# Each simulation run has its own seed. SEED is that of the first run, and each
# further run adds one.
SIMULATE := $(GO) test ./internal/simtest -count=1 -timeout=0 -v

.PHONY: simulate
simulate: ## Check that faults cause no false positives and that injected
## divergences are detected, in COUNT runs each (default 300).
## Example option: SEED=7
	$(SIMULATE) -run='^(TestDetector_CountsEveryInconclusiveReason|TestDetector_NoFalsePositivesUnderDisruption|TestDetector_AttributesInjectedFaults)$$' -args -runs=$(or $(COUNT),300) -seed=$(or $(SEED),1)

.PHONY: simulate-week
simulate-week: ## Simulate a week without false positives, and detect 1,000
## injected divergences (20 minutes on one core).
## Example option: SEED=7
	nice -n 19 $(SIMULATE) -run='^TestDetector_NoFalsePositivesUnderDisruption$$' -args -week -seed=$(or $(SEED),1)
	nice -n 19 $(SIMULATE) -run='^TestDetector_AttributesInjectedFaults$$' -args -runs=1000 -seed=$(or $(SEED),1)

.PHONY: simulate-beside
simulate-beside: ## Check that detection is not delayed by another member that
## is slow, lagging or rejecting requests.
## Example options: COUNT=1000 (per condition) SEED=7
	$(SIMULATE) -run='^TestDetector_AttributesInjectedFaultsDespiteDegradedMember$$' -args -runs=$(or $(COUNT),1000) -seed=$(or $(SEED),1)

.PHONY: simulate-mutants
simulate-mutants: ## Check that the tests fail when a safety condition is removed
## from a consistency check.
	$(SIMULATE) -run='^TestMutants$$'

.PHONY: mutant-seeds
mutant-seeds: ## Print a seed that reliably catches each mutant, to pin in
## internal/simtest/mutants_test.go.
## Example options: ONLY=lease COUNT=100 (seeds to try) SEED=7
	$(SIMULATE) -run='^TestMutants$$/$(ONLY)' -args -find-seeds=$(or $(COUNT),100) -seed=$(or $(SEED),1)
