# StrataKV. `make run` and `make test` do all the set-up on a fresh Debian machine.
# One environment for all targets, so that going from one to another compiles nothing twice.

CACHE ?= $(or $(STRATA_CACHE),$(HOME)/.cache/strata)
export CARGO_TARGET_DIR ?= $(CACHE)/target
export ROCKSDB_LIB_DIR ?= $(CACHE)/rocksdb
export ROCKSDB_STATIC ?= 1
# jemalloc fails on pages larger than it was built for, and arm64 kernels use up to 64 KiB.
export AARCH64_UNKNOWN_LINUX_GNU_JEMALLOC_SYS_WITH_LG_PAGE ?= 16
# jemalloc's build adds these flags after its own -g3, which only costs compile time.
export EXTRA_CFLAGS ?= -g0
# AWS-LC then seeds itself from the kernel. Sampling the processor's jitter would delay each command that uses TLS.
export AWS_LC_SYS_NO_JITTER_ENTROPY ?= 1
# Where scripts/build-old-release.sh keeps the binaries of earlier releases.
export RELEASED_BINARIES := $(CACHE)/released
STRATA_BIN ?= $(CARGO_TARGET_DIR)/release/strata
export PATH := $(CACHE)/bin:$(HOME)/.cargo/bin:$(PATH)
SHELL := /bin/bash

# Arguments for `strata up`, for example: make run UP="--nodes 1 --port 4000"
UP ?=

# For `make bench` and `make bench-data`: the length of each run, QUICK=1 for short runs that write
# nothing, and which parts to measure, for example: make bench ONLY=batch,scan
SECONDS ?= 6
QUICK ?=
ONLY ?=

# UPDATE=1: `make bench-quick` and `make hot-paths` write bench/benchmarks.json, and
# the other benchmarks write their parts of docs/benchmarks.md, whichever commit that shows.
UPDATE ?=

# For `strata --version`. Empty outside this project's repository.
export BUILD_COMMIT := $(shell [ -e .git ] && git rev-parse --short=10 HEAD)

# `make run` and the tests name the whole workspace: for other packages, Cargo would select other
# features of the dependencies, and compile those again. Optimized builds omit the tests' features.
WORKSPACE := --locked --workspace
RELEASE := --release --locked

# The binaries of `make run` and `make hot-paths`. They are copies, because test builds overwrite
# the originals.
DEV_DIR := $(CARGO_TARGET_DIR)/run
DEV_BIN := $(DEV_DIR)/strata
TEST_BIN := $(CARGO_TARGET_DIR)/debug/strata
DIST_BIN := $(CARGO_TARGET_DIR)/dist/strata
# The profile-guided binary, and the steps that lead to it.
PGO_DIR := $(CARGO_TARGET_DIR)/pgo

# Where `make release` writes its files.
RELEASE_DIR ?= $(CARGO_TARGET_DIR)/artifacts

# The tests that `make test` omits. Cargo builds them only if they are named, and not beside
# --tests or --all-targets.
LATER_TIERS := --test ci --test 'soak-*'
# Long process tests need an optimized server: that of the test build would saturate two cores.
TESTED_BIN := $(if $(filter file,$(origin STRATA_BIN)),$(DEV_BIN),$(STRATA_BIN))
WITH_SERVER := STRATA_BIN=$(TESTED_BIN) scripts/nextest.sh
# Targets that need a fully optimized binary build it, unless STRATA_BIN=FILE names one.
OPTIMIZED := $(if $(filter file,$(origin STRATA_BIN)),build)

TOOLS_BIN ?= $(CARGO_TARGET_DIR)/release/strata-dev
# The comparisons with etcd need strata-dev. They build it, unless TOOLS_BIN=FILE names one.
TOOLS := $(if $(filter file,$(origin TOOLS_BIN)),build-tools)
# Seeds of `make sim`.
SEEDS ?= 0..2000

.PHONY: help setup setup-tests run build build-tools build-dev build-dist build-pgo build-hot-paths release test-image test-crates test-semver build-tests test test-core test-sim test-ci test-containers test-clients test-python test-rust-suite test-upgrade package test-package list-tests lint bench bench-data bench-network bench-quick hot-paths sim planted

help: ## show this list
	@grep -hE '^[a-z-]+:.*## ' $(MAKEFILE_LIST) | sed -E 's/^([a-z-]+):.*## (.*)/  make \1\t\2/' | expand -t 22

setup: ## install missing dependencies; compile RocksDB once
	@scripts/setup.sh

setup-tests:
	@scripts/setup.sh --tests
	@scripts/test-tools.sh python3 urllib3

build: setup ## build the strata binary with every part optimized
	cargo build $(RELEASE) -p strata

build-tools: setup ## build strata-dev, which has the simulator and the benchmarks of etcd
	cargo build $(RELEASE) -p strata-dev

build-dev: setup
	cargo build $(WORKSPACE) --bin strata
	@install -CD $(TEST_BIN) $(DEV_BIN)
	@scripts/check-binary.sh $(DEV_BIN)

# The binary goes where `make build` puts its own, so that one PATH finds either.
run: build-dev ## build and run a three-node cluster until Ctrl-C
	@install -CD $(DEV_BIN) $(CARGO_TARGET_DIR)/release/strata
	$(STRATA_BIN) up $(UP)

# The second command proves that the check recognizes a test build.
build-tests: setup-tests
	cargo test $(WORKSPACE) --no-run
	@scripts/check-binary.sh $(TEST_BIN) 2>&1 | grep -q 'planted faults'

# Further targets that `make test` runs while the simulator's tests continue.
ALSO_TEST ?=
SIM_LOG := $(CARGO_TARGET_DIR)/test-sim.log

# Tests of real processes often wait. The simulator's tests use that time, and yield the CPU at once.
test: build-tests ## unit tests, the simulator, planted faults and tests/quick
	scripts/test-tools.sh nextest
	chrt --idle 0 $(MAKE) -o setup-tests test-sim >$(SIM_LOG) 2>&1 & \
		$(MAKE) test-core $(ALSO_TEST); failed=$$?; wait $$! || failed=1; cat $(SIM_LOG); exit $$failed

# These tests only compute, and never read a real clock.
SIMULATED := binary_id(/^strata-sim::(clusters|membership_search|transactions|planted_.*)$$/) or binary_id(=strata-backup::salvage)

test-core: setup-tests
	python3 -B -m unittest discover -q -s bench -t .
	STRATA_BIN=$${STRATA_BIN:-$(TEST_BIN)} scripts/nextest.sh default -E 'not ($(SIMULATED))'
	cargo test $(WORKSPACE) --doc -q

test-sim: setup-tests ## the part of make test that runs simulated clusters and planted faults
	scripts/nextest.sh sim -E '$(SIMULATED)'

# The commit of the latest release.
LATEST := 0c8ece24

test-ci: setup-tests build-dev ## the process tests in tests/ci, and the alerts
	scripts/test-tools.sh chromium promtool go haproxy
	cd monitoring && promtool check rules alerts.yml && promtool test rules alerts_test.yml
	scripts/build-old-release.sh $(LATEST)
	$(WITH_SERVER) default --test ci

# RESTART=10: a node of each cluster is restarted every ten seconds while the clients make their calls.
RESTART ?=

test-clients: setup-tests build-dev ## run the official Go, Java, Python and Rust clients against clusters
	scripts/test-tools.sh go java python3.11 haproxy
	RESTART_EVERY=$(RESTART) $(WITH_SERVER) default --test ci --test soak-clients -E 'binary(soak-clients) or test(/^clients::/)'

test-python: setup-tests build-dev ## install the Python package, and test it against a cluster with faults
	STRATA_BIN=$(TESTED_BIN) scripts/test-python.sh

test-rust-suite: setup-tests build-dev ## run the Rust client's own integration tests against a cluster
	STRATA_BIN=$(TESTED_BIN) scripts/test-rust-suite.sh

test-upgrade: setup-tests build-dev ## upgrade a cluster of the latest release node by node, under load
	scripts/build-old-release.sh $(LATEST)
	$(WITH_SERVER) default --test ci compatibility::upgrade

include tests/soak/parts.mk

list-tests: setup ## list every test
	@cargo test $(WORKSPACE) --tests -q -- --list
	@cargo test $(WORKSPACE) $(LATER_TIERS) -q -- --list

# The last clippy pass checks the features that releases have.
lint: setup-tests ## formatting, clippy, docs, licenses and scripts, warnings denied
	cargo fmt --all -- --check
	scripts/lint-scripts.sh
	scripts/test-tools.sh cargo-deny
	cargo deny $(WORKSPACE) check licenses sources
	cargo clippy $(WORKSPACE) --all-targets -- -D warnings
	cargo clippy $(WORKSPACE) $(LATER_TIERS) -- -D warnings
	cargo clippy --locked -p strata -- -D warnings
	RUSTDOCFLAGS="-D warnings" cargo doc $(WORKSPACE) --no-deps -q

planted: setup ## show how many seeds it takes to detect each planted fault
	cargo build $(WORKSPACE) --profile test --example planted_table
	$(CARGO_TARGET_DIR)/debug/examples/planted_table

build-dist: setup
	cargo build --profile dist --locked -p strata

package: build-dist ## build a Debian package with a fully optimized binary
	@STRATA_BIN=$(DIST_BIN) scripts/package.sh

build-pgo: ## build the binary of a release: fully optimized, and guided by a profile
	@scripts/setup.sh --compilers
	@scripts/test-tools.sh python3 go llvm-profdata
	@scripts/pgo/test.sh
	scripts/pgo/build.sh $(PGO_DIR)

release: build-pgo ## write a tarball, the Debian package and their checksums
	@scripts/release.sh $(PGO_DIR)/strata $(RELEASE_DIR)
	@scripts/check-portable.sh $(PGO_DIR)/strata

test-package: setup-tests build-dev ## install the package into a temporary root, run it and remove it
	STRATA_BIN=$(TESTED_BIN) scripts/test-package.sh

test-containers: setup-tests build-dev ## run the commands of the Docker and Kubernetes files as local processes
	STRATA_BIN=$(TESTED_BIN) scripts/containers/test-containers.sh

test-image: build-dev ## build the container image around the binary, with podman
	STRATA_BIN=$(TESTED_BIN) scripts/containers/test-image.sh

# The crates whose API is promised, and the workspace crates that they need.
PUBLIC := -p strata-client -p strata-raft
PUBLISHED := $(PUBLIC) -p strata-keys -p strata-proto -p strata-net -p strata-planted-faults

# `make soak` also compiles the packages.
VERIFY ?= --no-verify

test-crates: setup ## package the public crates, and check their dependencies and those of releases
	cargo package --locked --allow-dirty -q $(VERIFY) $(PUBLISHED)
	tree=$$(cargo tree --locked -p strata-raft -e normal) && ! grep -wE 'tokio|tonic' <<<"$$tree"
	tree=$$(cargo tree --locked -p strata -e normal -f '{p} [{f}]') && \
		! grep -E 'openssl-sys|\[.*(test-util|planted-faults)' <<<"$$tree"

test-semver: setup ## check that the changelog names each break in the public crates' API
	scripts/test-tools.sh cargo-semver-checks
	scripts/check-semver.sh $(PUBLIC) --baseline-rev $(LATEST) --default-features

BENCH := python3 -m bench --seconds $(SECONDS) $(if $(QUICK),--quick) $(if $(ONLY),--only $(ONLY)) \
	$(if $(REGIONS),--regions $(REGIONS)) $(if $(UPDATE),--update)

bench: $(OPTIMIZED) $(TOOLS) ## measure and rewrite docs/benchmarks.md; takes 30 minutes and needs root
	@scripts/test-tools.sh go
	$(BENCH)

bench-data: $(OPTIMIZED) ## print the results of the long scenarios: large data, growth, backups and regions
	@scripts/test-tools.sh go
	$(BENCH) --suite data

bench-network: $(OPTIMIZED) ## print the results on distant, slow and lossy links; needs root
	@scripts/test-tools.sh go
	$(BENCH) --suite network

build-hot-paths: setup-tests
	@cargo build $(WORKSPACE) -q --bin hot-paths
	@install -CD $(CARGO_TARGET_DIR)/debug/hot-paths $(DEV_DIR)/hot-paths

bench-quick: $(OPTIMIZED) $(TOOLS) ## measure the key ratios and run hot-paths; UPDATE=1 writes bench/benchmarks.json
	@python3 -m bench --only ratios --seconds 4 $(if $(UPDATE),--update)
	@$(if $(OPTIMIZED),$(MAKE) --no-print-directory hot-paths)

hot-paths: build-hot-paths ## count instructions of the hot paths; fails at 10 % above bench/benchmarks.json
	@python3 -m bench.instructions.hot_paths $(if $(UPDATE),--update)

sim: build-tools ## simulate clusters under faults, for example: make sim SEEDS=0..10000
	$(TOOLS_BIN) sim --seeds $(SEEDS)
	$(TOOLS_BIN) sim --txn --seeds $(SEEDS)
	$(TOOLS_BIN) sim --feed --seeds $(SEEDS)
	$(TOOLS_BIN) sim --liveness --seeds $(SEEDS)
	$(TOOLS_BIN) sim --advice --seeds $(SEEDS)
	@cargo build $(RELEASE) -q -p strata-checker --example checker_speed
	@$(CARGO_TARGET_DIR)/release/examples/checker_speed
	@$(MAKE) --no-print-directory planted
