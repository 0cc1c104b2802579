# The parts of `make soak`, which docs/testing.md describes. `make soak-PART` runs one of them.

SEED_PARTS := seeds-raw seeds-txn seeds-feed seeds-liveness seeds-advice
PROCESS_PARTS := backup cluster disks http nemesis clients seaweedfs repeat-ci
PARTS := searches $(SEED_PARTS) seeds-membership repeat-test $(PROCESS_PARTS) latency packages crates

# Selects all fresh seeds. Pass the printed value to repeat a part.
SOAK_SEED := $(shell date +%s)
# The number of fresh seeds for a mode of the simulator.
SOAK_SEEDS = 2000
SOAK := STRATA_SOAK=1 $(foreach name,SOAK_SEED DRILL_SEED NEMESIS_SEED FUZZ_SALT PROPTEST_RNG_SEED,$(name)=$(SOAK_SEED))
# Tests that run alone also check limits on time, and use the default timeouts.
ALONE := $(SOAK) NEXTEST_TEST_THREADS=1

.PHONY: soak list-soak $(addprefix soak-,$(PARTS))

soak: ## the long tests, on an idle machine; make soak-PART runs one part
	@failed=0; results=(); for part in $(PARTS); do \
		began=$$(date +%s) result=passed; $(MAKE) soak-$$part || result=FAILED failed=1; \
		results+=("soak-$$part: $$result after $$(($$(date +%s) - began)) s"); \
	done; printf '%s\n' "$${results[@]}"; exit $$failed

list-soak: ## list the parts of make soak
	@printf '%s\n' $(PARTS)

$(addprefix soak-,$(PROCESS_PARTS)): setup-tests build-dev

# The fixed seeds of the searches that `make test` only samples.
soak-searches: setup-tests
	STRATA_SOAK=1 scripts/nextest.sh sim -E '$(SIMULATED) or package(/^strata-(sim|storage|scheduler)$$/)'

soak-seeds-feed: SOAK_SEEDS = 1000
$(addprefix soak-,$(SEED_PARTS)): soak-seeds-%: build-tools
	SOAK_SEED=$(SOAK_SEED) && first=$$((SOAK_SEED * 2000)) && \
		$(TOOLS_BIN) sim $(filter-out --raw,--$*) --seeds $$first..$$((first + $(SOAK_SEEDS)))

soak-seeds-membership: setup-tests
	SOAK_SEED=$(SOAK_SEED) && first=$$((SOAK_SEED * 2000)) && \
		SIM_SEEDS=$$first..$$((first + $(SOAK_SEEDS))) scripts/nextest.sh sim --test membership_search

soak-repeat-test: setup-tests build-dev
	$(ALONE) $(WITH_SERVER) default -E 'not ($(SIMULATED)) or test(fuzz_)'

soak-repeat-ci:
	scripts/test-tools.sh chromium go haproxy schemathesis
	scripts/build-old-release.sh $(LATEST)
	$(ALONE) $(WITH_SERVER) default --test ci

soak-backup: SOAK_TOOLS = minio
soak-cluster: SOAK_TOOLS = chromium
soak-http: SOAK_TOOLS = curl openssl nginx haproxy go java openapi-generator
soak-backup soak-cluster soak-disks soak-http:
	scripts/test-tools.sh $(SOAK_TOOLS)
	$(SOAK) $(WITH_SERVER) default --test $@

soak-latency: setup-tests $(OPTIMIZED)
	$(ALONE) STRATA_BIN=$(STRATA_BIN) scripts/nextest.sh default --test $@

soak-nemesis:
	$(SOAK) $(WITH_SERVER) default --test $@
	STRATA_STORAGE_MIN_BLOB_SIZE=1B $(SOAK) $(WITH_SERVER) default --test $@ --test ci nemesis

soak-clients soak-seaweedfs:
	scripts/test-tools.sh go java python3.11 minio haproxy
	$(ALONE) $(WITH_SERVER) default --test $@

soak-packages: test-containers test-image

soak-crates:
	$(MAKE) test-rust-suite test-semver test-crates VERIFY=
