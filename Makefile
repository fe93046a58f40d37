# Go tools are fetched from the module proxy. CONTRIBUTING.md lists the other
# programs that the tests need.
GO      ?= go
TOOLS   := $(CURDIR)/tools/go.mod
LINTER  ?= $(GO) tool -modfile=$(TOOLS) golangci-lint

# Give each checkout its own lint cache. The cache stores file paths, and if
# they point into a deleted checkout, the linter cannot read the //nolint
# directives there and reports the findings that they suppressed.
export GOLANGCI_LINT_CACHE := $(CURDIR)/bin/lint-cache

# The race detector needs a C compiler. Without one it is skipped, which is an
# error if CI=true.
RACE    := $(shell command -v gcc >/dev/null 2>&1 && echo -race)
NO_RACE  = $(if $(filter true,$(CI)),$(error the race detector needs gcc, and CI=true),@echo "SKIPPED: the race detector needs gcc")

# Only the race detector needs cgo. With cgo disabled, the tests run the same
# code as the release, and share compiled packages with the Parallax and etcd
# binaries that e2e builds.
export CGO_ENABLED := 0

# The Go modules: the product, and the end-to-end tests.
MODULES := . tests

# Record the commit in the binary only if git can read the checkout.
VCS := $(shell git status >/dev/null 2>&1 && echo auto || echo false)

# A target that runs Helm depends on $(filter $(BUILT_HELM),$(HELM)), which
# builds the pinned version unless HELM names another binary.
CHART := deploy/helm/parallax
HELM_VERSION := 4.2.0
BUILT_HELM := $(CURDIR)/bin/helm-$(HELM_VERSION)/helm
HELM ?= $(BUILT_HELM)

$(BUILT_HELM):
	GOBIN=$(@D) $(GO) install helm.sh/helm/v4/cmd/helm@v$(HELM_VERSION)

.DEFAULT_GOAL := help

# HELP is an awk program that lists the targets of a makefile. A "##@" comment
# starts a group, a "##" comment after a target describes it, and a "##" comment
# on a line of its own continues that description.
HELP := 'BEGIN {FS = ":.*\#\# "} \
	/^\#\#@ / {printf "\n%s\n", substr($$0, 5)} \
	/^[a-z0-9-]+:.*\#\# / {printf "  %-18s%s\n", $$1, $$2} \
	/^\#\# / {printf "  %-18s%s\n", "", substr($$0, 4)}'

.PHONY: help
help:
	@echo "Usage: make TARGET [VARIABLE=VALUE...]"
	@awk $(HELP) Makefile
	@printf '\nRun "make help-lab" for benchmarks, chaos tests and simulations.\n'

##@ Build

# Stripping debug symbols makes the binary a third smaller. Stack traces and
# pprof do not need them.
BUILD := $(GO) build -trimpath -buildvcs=$(VCS) -ldflags=-s

.PHONY: build
build: ## Build a static binary, bin/parallax.
	$(BUILD) -o bin/parallax ./cmd/parallax

# Releases are reproducible: the same commit and tags produce the same bytes on
# every host. That requires exactly the Go toolchain that go.mod names.
PIN_TOOLCHAIN := GOTOOLCHAIN=$$(sed -n 's/^toolchain //p' go.mod)
RELEASE_PLATFORMS ?= linux-amd64 linux-arm64 darwin-amd64 darwin-arm64
RELEASE_BINARIES := $(RELEASE_PLATFORMS:%=bin/parallax-%)
LINUX_PLATFORM = linux-$(shell $(GO) env GOHOSTARCH)

# The version is the highest tag of the current commit. Without a tag, or with
# uncommitted changes, it is the version that the files in deploy refer to.
RELEASE_TAG = $(shell test -z "$$(git status --porcelain 2>&1)" && \
	git -c versionsort.suffix=- tag --points-at HEAD --sort=-version:refname 'v[0-9]*' | head -n 1)
VERSION  = $(or $(RELEASE_TAG),v0.0.0-dev)
REVISION = $(shell git rev-parse --verify --quiet HEAD 2>/dev/null)

# Helm copies modification times into the package, so it packages a copy of the
# chart in which they are fixed.
.PHONY: release
release: image $(filter $(BUILT_HELM),$(HELM)) ## Build Linux and macOS binaries, their SBOMs, an OCI image, the
## chart, the manifests and checksums in bin. Does not need
## Docker. RELEASE_PLATFORMS=linux-amd64 builds one platform.
	rm -rf bin/chart && cp -RL $(CHART) bin/chart && cp LICENSE bin/chart/
	TZ=UTC find bin/chart -exec touch -t 200001010000 {} +
	$(HELM) package bin/chart --destination bin --version $(VERSION:v%=%) --app-version $(VERSION)
	rm -r bin/chart
	cd bin && sha256sum parallax-image.tar parallax-manifests.tar.gz parallax-$(VERSION:v%=%).tgz \
		$(notdir $(RELEASE_BINARIES) $(RELEASE_BINARIES:=.cdx.json)) >SHA256SUMS
	@cat bin/SHA256SUMS

# This is the part of a release that does not need Helm.
.PHONY: image
image: $(RELEASE_BINARIES)
	$(PIN_TOOLCHAIN) $(GO) build -C tools/release -o $(CURDIR)/bin/release .
	bin/release '$(VERSION)' '$(REVISION)' $(RELEASE_BINARIES)

.PHONY: $(RELEASE_BINARIES)
$(RELEASE_BINARIES): bin/parallax-%:
	$(PIN_TOOLCHAIN) GOOS=$(word 1,$(subst -, ,$*)) GOARCH=$(word 2,$(subst -, ,$*)) $(BUILD) -o $@ ./cmd/parallax

.PHONY: demo
demo: ## Reproduce a real etcd inconsistency on three members and
## watch Parallax detect it. KEEP=1 leaves it running.
	@echo "Building the demo..."
	@cd tests && $(GO) build -o bin/demo ./cmd/demo && exec bin/demo $(if $(KEEP),--keep)

##@ Test

# Many tests spend most of their time waiting for members that hang or restart,
# so run more of them in parallel than there are cores.
PARALLELISM := -p 4 -parallel 8

# With -short, the long simulations and the mutants are skipped, and property
# tests run 20 cases instead of 100.
.PHONY: test
test: ## Run the quick unit tests and the smoke tests before each
## commit (2 minutes; the first run also builds etcd 3.6).
	$(GO) test $(PARALLELISM) -short ./...
	cd tests && $(GO) run ./cmd/build -smoke && $(GO) test -count=1 -short ./e2e/smoke ./contract

# The slowest package comes first, so that it runs while other tests wait.
.PHONY: test-long
test-long: ## Run all unit tests, the long simulations and the mutants.
	$(GO) test $(PARALLELISM) -timeout 20m ./internal/simtest ./...

.PHONY: test-full
test-full: test test-long test-race test-e2e ## Run test, test-long, test-race and test-e2e (30 minutes).

# These packages have no concurrency. The race detector would find nothing in
# them, and would make their tests ten times slower.
SEQUENTIAL_PACKAGES := docs|deploy|config|config/endpoint|config/secretfile|internal/server/statuspage|proxy/connlimit|cluster/(routing|quorum)

# Only two simulation tests run with the race detector, for a few seeds each.
# "make test" and "make lint" already run go vet.
.PHONY: test-race
test-race: ## Run the tests of concurrent code with the race detector.
ifdef RACE
	CGO_ENABLED=1 $(GO) test -race -vet=off -short ./internal/simtest -run='^(TestDetector_NoFalsePositivesUnderDisruption|TestDetector_AttributesInjectedFaults)$$'
	CGO_ENABLED=1 $(GO) test -race -vet=off -short $$($(GO) list ./... | grep -vE '^[^/]+/[^/]+/parallax(/($(SEQUENTIAL_PACKAGES)|internal/simtest))?$$')
else
	$(NO_RACE)
endif

.PHONY: test-e2e
test-e2e: ## Run the other end-to-end tests on etcd 3.4 to 3.7, with the
## race detector in Parallax. E2E_ETCD=ends selects 3.5 and 3.7.
	$(if $(RACE),,$(NO_RACE))
	cd tests && $(GO) run ./cmd/build && $(if $(RACE),E2E_RACE=1) $(GO) test -count=1 -p 2 -timeout 40m $$($(GO) list ./... | grep -v '/tests/e2e/smoke$$')

.PHONY: fuzz
fuzz: ## Run every fuzz test for DURATION (default 10s), one per
## core. ONLY=FuzzName selects tests by name prefix.
	@GO="$(GO)" .ci/fuzz $(or $(DURATION),10s) $(ONLY)

.PHONY: e2e-kube
e2e-kube: ## Run a real kube-apiserver through Parallax. Needs micromamba.
	cd tests && $(GO) build -o bin/kube ./e2e/kube && exec bin/kube

.PHONY: test-kubernetes
test-kubernetes: ## Run the image, the manifests and the chart on a real kubeadm
## cluster (up to an hour). Needs root; see tests/README.md.
## RUN=Observer selects tests, and KEEP=1 keeps the cluster.
	@tests/kubernetes/cluster.sh tests/bin/_kubeadm check
	$(MAKE) image RELEASE_PLATFORMS=linux-amd64
	cd tests/kubernetes && $(GO) test -count=1 -timeout=2h -failfast -v -run='/$(RUN)' -args -kubeadm $(if $(KEEP),-keep)

# promtool is built without service discovery, which rule tests do not need.
# That leaves a third of the modules and saves minutes.
BUILT_PROMTOOL := $(CURDIR)/bin/promtool
PROMTOOL := $(BUILT_PROMTOOL)

.PHONY: $(BUILT_PROMTOOL)
$(BUILT_PROMTOOL):
	$(GO) build -C tools/prometheus -tags remove_all_sd -o $@ github.com/prometheus/prometheus/cmd/promtool

.PHONY: alerts-check
alerts-check: $(filter $(BUILT_PROMTOOL),$(PROMTOOL)) ## Check the alerting rules, the dashboard and the exported
## metrics with promtool. The first run builds it, unless you
## pass PROMTOOL=/path/to/promtool.
	$(PROMTOOL) check rules deploy/prometheus/parallax.rules.yaml
	$(PROMTOOL) test rules deploy/prometheus/*_test.yaml
	PROMTOOL=$(PROMTOOL) $(GO) test -count=1 ./deploy -skip=Chart_
	PROMTOOL=$(PROMTOOL) $(GO) test -count=1 ./cmd/parallax -run='^TestServe_ExportsDocumentedMetrics$$'

.PHONY: chart-check
chart-check: $(filter $(BUILT_HELM),$(HELM)) $(filter $(BUILT_PROMTOOL),$(PROMTOOL)) ## Lint the Helm chart, and test what it renders and rejects.
## The first run builds Helm and promtool, unless you pass
## HELM=/path/to/helm and PROMTOOL=/path/to/promtool.
	for values in $(CHART)/ci/*-values.yaml; do $(HELM) lint --strict $(CHART) --values $$values || exit 1; done
	HELM=$(HELM) PROMTOOL=$(PROMTOOL) $(GO) test -count=1 ./deploy -run=Chart_

.PHONY: image-check
image-check: ## Check that the Dockerfile's image matches the released one
## and runs. Needs root and buildah.
	$(MAKE) release RELEASE_PLATFORMS='$(filter linux-%,$(RELEASE_PLATFORMS))'
	.ci/image '$(VERSION)' '$(REVISION)' $(patsubst linux-%,%,$(filter linux-%,$(RELEASE_PLATFORMS)))

.PHONY: release-check
release-check: $(filter $(BUILT_HELM),$(HELM)) ## Check that two releases of a tag are identical and have its
## version. COLD=1 builds the second with an empty Go cache.
	HELM=$(HELM) .ci/release $(if $(COLD),--cold)

##@ Lint

.PHONY: lint
lint: ## Check go.mod and run golangci-lint (including go vet) in
## both modules.
	@for m in $(MODULES); do echo "lint $$m"; (cd $$m && $(GO) mod tidy -diff && $(LINTER) run --config $(CURDIR)/.golangci.yml ./...) || exit 1; done

# GOARCH and -trimpath match the release build, so that both use the same
# compiled packages in the build cache.
.PHONY: vet-darwin
vet-darwin: ## Run go vet for macOS on the root module and its tests.
	GOOS=darwin GOARCH=arm64 $(GO) vet -trimpath ./...

ACTIONLINT_VERSION := 1.7.12
ACTIONLINT ?= $(GO) run github.com/rhysd/actionlint/cmd/actionlint@v$(ACTIONLINT_VERSION)

# shellcheck runs first because actionlint silently skips the scripts in a
# workflow if shellcheck is missing.
.PHONY: lint-ci
lint-ci: ## Check the shell scripts with shellcheck, which must be
## installed, and the GitHub workflows with actionlint.
	shellcheck .ci/* deploy/kubernetes/kubeadm/back deploy/kubernetes/kubeadm/upgrade tests/kubernetes/cluster.sh
	$(ACTIONLINT) .github/workflows/*.yml

.PHONY: vulncheck
vulncheck: ## Run govulncheck. Needs access to vuln.go.dev.
	$(GO) run golang.org/x/vuln/cmd/govulncheck@v1.11.0 ./...

.PHONY: fmt
fmt: ## Format the Go files of both modules.
	@for m in $(MODULES); do (cd $$m && $(GO) fmt ./...) || exit 1; done

##@ Generate

# The Prometheus operator cannot read a rules file, and Kustomize cannot turn
# one into a PrometheusRule.
.PHONY: rules
rules: ## Generate deploy/kubernetes/monitoring/rules.yaml from
## deploy/prometheus/parallax.rules.yaml, and the chart's copy.
	{ printf '%s\n' '# Generated by "make rules". Do not edit.' 'apiVersion: monitoring.coreos.com/v1' 'kind: PrometheusRule' 'metadata: {name: parallax}' 'spec:'; \
	  grep -v '^#' deploy/prometheus/parallax.rules.yaml | sed 's/^./  &/'; } > deploy/kubernetes/monitoring/rules.yaml
	{ echo '# Generated by "make rules". Do not edit.'; \
	  grep -v '^#' deploy/prometheus/parallax.rules.yaml; } > $(CHART)/files/rules.yaml

.PHONY: reference
reference: ## Generate docs/reference from the code.
	$(GO) test ./cmd/parallax/command -count=1 -run='^TestReferenceDocsAreUpToDate$$' -update
	$(GO) test ./internal/server -count=1 -run='^TestMetricsReference_IsUpToDate$$' -update
	$(GO) test ./internal/report -count=1 -run=TestReferenceDocIsUpToDate -update
	$(GO) test ./internal/etcdbugs -count=1 -run='^TestGeneratedDocs_AreUpToDate$$' -update

.PHONY: pictures
pictures: ## Take the status page screenshots in docs/images. Needs Chromium.
	@set -e; dir=$$(mktemp -d); trap "rm -rf $$dir" EXIT; \
	(cd tests && PARALLAX_SCREENSHOTS=$$dir $(GO) test -count=1 -run='TestStatusPage/layout' ./e2e/browser); \
	for name in healthy divergent; do cp $$dir/status-$$name-desktop.png docs/images/status-$$name.png; done

##@ Set up

.PHONY: prebuild
prebuild: ## Build what other targets build on first use: every etcd
## version, the linter and the release. Also installs Kubernetes.
	cd tests && $(GO) run ./cmd/build -all
	$(MAKE) lint release vet-darwin RELEASE_PLATFORMS=$(LINUX_PLATFORM)

# INSTALL installs a Debian package unless a program of that name exists. It is
# for optional test dependencies that the Go module proxy cannot provide.
INSTALL = command -v $(1) || { apt-get -q update && DEBIAN_FRONTEND=noninteractive apt-get -qy install --no-install-recommends $(1); }

.PHONY: browser
browser: ## Install Chromium for the status page tests (Debian, as root).
	@$(call INSTALL,chromium)

.PHONY: buildah
buildah: ## Install buildah for image-check (Debian, as root).
	@$(call INSTALL,buildah)

include tests/lab.mk
