name: CI

on:
  push:
    branches: [main]
  pull_request:
  workflow_dispatch:
  # The nightly soak.
  schedule:
    - cron: "17 1 * * *"

permissions:
  contents: read

concurrency:
  group: ${{ github.workflow }}-${{ github.event_name }}-${{ github.ref }}
  cancel-in-progress: ${{ github.event_name == 'pull_request' }}

jobs:
  # Selects the arguments of .ci/run: none, or at night each part of `make soak`, on its own machine.
  plan:
    runs-on: ubuntu-24.04
    outputs:
      stages: ${{ steps.soak.outputs.stages || '[""]' }}
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - id: soak
        if: github.event_name == 'schedule'
        run: echo "stages=$(make -s list-soak | jq -Rnc '["soak-" + inputs]')" >>"$GITHUB_OUTPUT"

  ci:
    name: ${{ matrix.stage || 'ci' }}
    needs: plan
    strategy:
      fail-fast: false
      matrix:
        stage: ${{ fromJSON(needs.plan.outputs.stages) }}
    runs-on: ubuntu-24.04
    timeout-minutes: 180
    container:
      # The scripts install Debian packages. Instruction counts depend on the compiler, so this
      # is the one in bench/benchmarks.json.
      image: rust:1.100.1-bookworm
      # Tests create namespaces and mounts as root, and killed nodes must be reaped.
      options: --privileged --init --shm-size=2g
      # The container's own files are on an overlay, but tests need temporary files on a disk.
      volumes:
        - /tmp
    steps:
      - uses: actions/checkout@v5
        with:
          # The upgrade test builds an earlier release from the history.
          fetch-depth: 0
          persist-credentials: false

      - name: Install tools
        env:
          DEBIAN_FRONTEND: noninteractive
        run: |
          git config --global --add safe.directory "$GITHUB_WORKSPACE"
          apt-get update
          apt-get install -y --no-install-recommends procps zstd
          rustup component add clippy rustfmt

      - uses: actions/setup-go@v6
        with:
          go-version: "1.27"
          cache-dependency-path: tests/clients/*/go.sum

      - uses: actions/setup-java@v5
        with:
          distribution: temurin
          java-version: "25"

      # For GCC, Python, MinIO and the linters.
      - uses: mamba-org/setup-micromamba@v2
        with:
          micromamba-binary-path: /usr/local/bin/micromamba
          init-shell: none

      - name: Install GCC, Python and Maven
        env:
          MAVEN: 3.10.3
        run: |
          scripts/install-gcc.sh /usr/local
          micromamba create -qy -p /opt/python -c conda-forge "python=$(cat .python-version)"
          ln -s /opt/python/bin/python3 /usr/local/bin/
          curl -fsSL "https://repo.maven.apache.org/maven2/org/apache/maven/apache-maven/$MAVEN/apache-maven-$MAVEN-bin.tar.gz" |
            tar -xz -C /opt
          ln -s "/opt/apache-maven-$MAVEN/bin/mvn" /usr/local/bin/

      - uses: actions/cache@v5
        with:
          # RocksDB, the latest release and test tools. Cargo's output would crowd out the quota.
          path: |
            ~/.cache/strata/*
            !~/.cache/strata/target
            /usr/local/cargo/registry/cache
          key: bookworm-${{ runner.arch }}-${{ hashFiles('Cargo.lock', 'Makefile', 'scripts/*.sh') }}
          restore-keys: bookworm-${{ runner.arch }}-

      - run: .ci/run ${{ matrix.stage }}

  # Apart from `make lint`, because it needs the network, and can fail without any change.
  advisories:
    runs-on: ubuntu-24.04
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - uses: EmbarkStudios/cargo-deny-action@v2
        with:
          arguments: --workspace
          command: check advisories
