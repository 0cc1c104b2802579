# StrataKV. `make run` and `make test` do all the set-up on a fresh Debian machine.
# One environment for all targets, so that going from one to another compiles nothing twice.

CACHE ?= $(or $(STRATA_CACHE),$(HOME)/.cache/strata)
export CARGO_TARGET_DIR ?= $(CACHE)/target
export ROCKSDB_LIB_DIR ?= $(CACHE)/rocksdb
export ROCKSDB_STATIC ?= 1
# jemalloc fails on pages larger than it was built for, and arm64 kernels use up to 64 KiB.
export AARCH64_UNKNOWN_LINUX_GNU_JEMALLOC_SYS_WITH_LG_PAGE ?= 16
STRATA_BIN ?= $(CARGO_TARGET_DIR)/release/strata
export PATH := $(CACHE)/bin:$(HOME)/.cargo/bin:$(PATH)
SHELL := /bin/bash

# Arguments for `strata up`, for example: make run UP="--nodes 1 --port 4000"
UP ?=

# For `make bench` and `make bench-data`: the length of each run, QUICK=1 for short runs that write
# nothing, and which parts to measure, for example: make bench ONLY=batch,scan
SECONDS ?= 10
QUICK ?=
ONLY ?=

# UPDATE=1: `make bench-quick` and `make hot-paths` write docs/benchmarks.json, and
# `make bench-data` rewrites its tables in docs/benchmarks.md.
UPDATE ?=

# Every cargo command names the whole workspace: for another choice of packages cargo takes other
# features of the dependencies, and compiles those anew.
WORKSPACE := --locked --workspace
ALL := --release $(WORKSPACE)

# Test targets that Cargo builds only if they are named (tests/Cargo.toml), and not beside
# --tests or --all-targets.
CLIENTS := --test clients_go --test clients_java --test clients_python
EXTERNAL := $(CLIENTS) --test browser --test upgrade
# Long process tests run the release binary: an unoptimised one would saturate two cores.
WITH_RELEASE := STRATA_BIN=$(STRATA_BIN) scripts/nextest.sh

# The tests of faults that are planted on purpose. Only what they break is compiled once more.
PLANTED := --features strata-sim/planted-faults --test planted_faults \
	--test planted_fault_stepped_cluster_harness --test txn

# Seeds of `make sim`.
SEEDS ?= 0..2000

.PHONY: help setup run build build-tests test test-core test-sim test-extended test-containers test-clients test-rust-suite test-upgrade soak package test-package list-tests lint bench bench-data bench-quick hot-paths sim planted

help: ## show this list
	@grep -E '^[a-z-]+:.*## ' Makefile | sed -E 's/^([a-z-]+):.*## (.*)/  make \1\t\2/' | expand -t 22

setup: ## install missing dependencies; compile RocksDB once
	@scripts/setup.sh

build: setup ## build the strata binary
	cargo build $(ALL) --bin strata

run: build ## build and run a three-node cluster until Ctrl-C
	$(STRATA_BIN) up $(UP)

build-tests: setup
	cargo test $(WORKSPACE) --no-run
	cargo test $(WORKSPACE) $(PLANTED) --no-run

# Further targets that `make test` runs while the simulator's tests continue.
ALSO_TEST ?=
SIM_LOG := $(CARGO_TARGET_DIR)/test-sim.log

# Tests of real processes often wait. The simulator's tests use that time, and yield the CPU at once.
test: build-tests ## unit, golden and fixed-seed tests, and the core process tests
	scripts/test-tools.sh nextest
	chrt --idle 0 $(MAKE) -o setup test-sim >$(SIM_LOG) 2>&1 & \
		$(MAKE) test-core $(ALSO_TEST); failed=$$?; wait $$! || failed=1; cat $(SIM_LOG); exit $$failed

# These tests only compute, and never read a real clock.
SIMULATED := binary_id(/^strata-sim::(clusters|transactions)$$/) or binary_id(=strata-backup::salvage)

test-core: setup
	cd scripts/bench && python3 -B -m unittest -q test_hot_paths bench_test
	scripts/nextest.sh core -E 'not ($(SIMULATED))'
	cargo test $(WORKSPACE) --doc -q

test-sim: setup ## the part of make test that runs simulated clusters and planted faults
	scripts/nextest.sh sim -E '$(SIMULATED)'
	scripts/nextest.sh sim $(PLANTED) -E 'not binary(txn) or test(planted)'

# The commit of the latest release.
LATEST := 9f56773b

test-extended: build ## all other process tests, the browser, clients, the upgrade and the alerts
	scripts/test-tools.sh chromium promtool go java minio
	cd monitoring && promtool check rules alerts.yml && promtool test rules alerts_test.yml
	released=$$(scripts/released.sh $(LATEST)) && STRATA_RELEASED=$$released $(WITH_RELEASE) core \
		--test process --test nemesis $(EXTERNAL) --ignore-default-filter \
		-E 'not default() - (binary(upgrade) and not test(latest_release))'

# RESTART=10: a node of each cluster is restarted every ten seconds while the clients make their calls.
RESTART ?=

test-clients: build ## run the official Go, Java and Python clients against clusters
	RESTART_EVERY=$(RESTART) $(WITH_RELEASE) default $(CLIENTS)

test-rust-suite: build ## run the Rust client's own integration tests against a cluster
	STRATA_BIN=$(STRATA_BIN) scripts/test-rust-suite.sh

UPGRADE := $(WITH_RELEASE) default --test upgrade

test-upgrade: build ## upgrade a cluster of the latest release node by node, under load
	released=$$(scripts/released.sh $(LATEST)) && STRATA_RELEASED=$$released $(UPGRADE) latest_release

SOAK := STRATA_SOAK=1 NEXTEST_TEST_THREADS=1 $(WITH_RELEASE) default

soak: build ## fresh seeds, long fault runs, latency bounds, fuzzing, older releases; needs an idle machine
	scripts/test-tools.sh chromium go java minio
	first=$$(($$(date +%s) * 2000)) && $(STRATA_BIN) sim --seeds $$first..$$((first + 2000)) && \
		$(STRATA_BIN) sim --txn --seeds $$first..$$((first + 2000)) && \
		$(STRATA_BIN) sim --feed --seeds $$first..$$((first + 1000)) && \
		$(STRATA_BIN) sim --liveness --seeds $$first..$$((first + 2000))
	released=$$(scripts/released.sh 3ee33d5) && STRATA_RELEASED=$$released $(UPGRADE) first_release
	released=$$(scripts/released.sh a383571) && STRATA_RELEASED=$$released $(UPGRADE) second_release
	released=$$(scripts/released.sh 7b38889e) && STRATA_RELEASED=$$released $(UPGRADE) latest_release
	seed=$$(date +%s) && echo "FUZZ_SALT and PROPTEST_RNG_SEED: $$seed" && \
		FUZZ_SALT=$$seed PROPTEST_RNG_SEED=$$seed $(SOAK)
	STRATA_STORAGE_MIN_BLOB_SIZE=1B $(SOAK) --test nemesis
	$(SOAK) $(CLIENTS) --test browser --test latency --test seaweedfs
	@$(MAKE) --no-print-directory test-rust-suite

list-tests: setup ## list every test
	@cargo test $(WORKSPACE) --tests -q -- --list
	@cargo test $(WORKSPACE) $(EXTERNAL) --test latency --test seaweedfs -q -- --list
	@cargo test $(WORKSPACE) $(PLANTED) -q -- --list

lint: setup ## formatting, clippy, docs and scripts, warnings denied
	cargo fmt --all -- --check
	scripts/lint-scripts.sh
	cargo clippy $(WORKSPACE) --all-targets -- -D warnings
	cargo clippy $(WORKSPACE) $(EXTERNAL) --test latency --test seaweedfs -- -D warnings
	cargo clippy $(WORKSPACE) $(PLANTED) --example planted_table -- -D warnings
	RUSTDOCFLAGS="-D warnings" cargo doc $(WORKSPACE) --no-deps -q

planted: setup ## show how many seeds it takes to detect each planted fault
	cargo build $(ALL) --features strata-sim/planted-faults --example planted_table
	$(CARGO_TARGET_DIR)/release/examples/planted_table

package: setup ## build a Debian package with a fully optimized binary
	cargo build --profile dist --locked --workspace --bin strata
	@STRATA_BIN=$(CARGO_TARGET_DIR)/dist/strata scripts/package.sh

test-package: build ## install the package into a temporary root, run it and remove it
	scripts/test-package.sh

test-containers: build ## run the commands of the Docker and Kubernetes files as local processes
	STRATA_BIN=$(STRATA_BIN) scripts/containers/test-containers.sh

bench: build ## measure StrataKV beside etcd and rewrite docs/benchmarks.md; takes under an hour
	@scripts/test-tools.sh go
	scripts/bench/bench.py --seconds $(SECONDS) $(if $(QUICK),--quick) $(if $(ONLY),--only $(ONLY))

bench-data: build ## print the results of the long scenarios: large data, limits, growth, backups and regions
	@scripts/test-tools.sh go
	@cargo build $(ALL) -q --example count --example queue
	scripts/bench/bench_data.py --seconds $(SECONDS) $(if $(QUICK),--quick) $(if $(ONLY),--only $(ONLY)) \
		$(if $(REGIONS),--regions $(REGIONS)) $(if $(UPDATE),--update)

bench-quick: build ## measure the key ratios and run hot-paths; UPDATE=1 writes docs/benchmarks.json
	@cargo build $(ALL) -q --bin hot-paths
	@scripts/bench/bench_quick.py $(if $(UPDATE),--update)

hot-paths: build ## count instructions of the hot paths; fails at 10 % above docs/benchmarks.json
	@cargo build $(ALL) -q --bin hot-paths
	@scripts/bench/hot_paths.py $(if $(UPDATE),--update)

sim: build ## simulate clusters under faults, for example: make sim SEEDS=0..10000
	$(STRATA_BIN) sim --seeds $(SEEDS)
	$(STRATA_BIN) sim --txn --seeds $(SEEDS)
	$(STRATA_BIN) sim --feed --seeds $(SEEDS)
	$(STRATA_BIN) sim --liveness --seeds $(SEEDS)
	@cargo build $(ALL) -q --example checker_speed
	@$(CARGO_TARGET_DIR)/release/examples/checker_speed
	@$(MAKE) --no-print-directory planted
