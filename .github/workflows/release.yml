# Attaches the files of `make release`, the image and the Python wheel to a draft release. This workflow
# is linted, but has never run.
name: Release

on:
  push:
    tags: ["v*"]

permissions:
  contents: read

jobs:
  build:
    strategy:
      matrix:
        runner: [ubuntu-24.04, ubuntu-24.04-arm]
    runs-on: ${{ matrix.runner }}
    timeout-minutes: 120
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false

      - name: Compare the tag with the version
        run: grep -xF "version = \"${GITHUB_REF_NAME#v}\"" Cargo.toml

      # The training of `make release` needs a newer Go than Debian 12 has.
      - uses: actions/setup-go@v6
        with:
          go-version-file: bench/load/go.mod
          cache: false

      # For GCC and Python, for the same reason.
      - uses: mamba-org/setup-micromamba@v2
        with:
          micromamba-binary-path: ${{ runner.temp }}/bin/micromamba
          init-shell: none

      # On Debian 12, because a binary needs at least the C library that it was built with.
      - name: Build the tarball and the package
        run: |
          mkdir files
          docker run --rm -i -v "$PWD:/src" -v "$(go env GOROOT):/opt/go:ro" \
            -v "$RUNNER_TEMP/bin/micromamba:/usr/local/bin/micromamba:ro" -w /src rust:1.100.1-bookworm bash -e <<'END'
          git config --global --add safe.directory /src
          scripts/install-gcc.sh /usr/local
          micromamba create -qy -p /opt/python -c conda-forge "python=$(cat .python-version)" </dev/null
          ln -s /opt/python/bin/python3 /opt/go/bin/go /usr/local/bin/
          make release RELEASE_DIR=files </dev/null
          END

      - name: Build the image
        run: |
          version=${GITHUB_REF_NAME#v}
          tag=docker.io/library/stratakv:$version
          image=strata-$version-image-$(uname -m)
          tar -xzf files/*.tar.gz -C "$RUNNER_TEMP" --strip-components 1
          scripts/image.sh "$RUNNER_TEMP/strata" "$tag"
          podman run --rm --pull=never "$tag" --version
          cd files
          podman save -o "$image.tar" "$tag"
          gzip "$image.tar"
          sha256sum "$image.tar.gz" >"$image.sha256"

      - uses: actions/upload-artifact@v4
        with:
          name: ${{ matrix.runner }}
          path: files

  # The wheel is pure Python, so one serves every processor.
  wheel:
    runs-on: ubuntu-24.04
    timeout-minutes: 10
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false

      - uses: actions/setup-python@v6
        with:
          python-version-file: .python-version

      - name: Build the wheel
        run: |
          python3 -m pip wheel --no-deps --wheel-dir files ./clients/python
          cd files
          wheel=$(echo stratakv-*.whl)
          sha256sum "$wheel" >"${wheel%.whl}.sha256"

      - uses: actions/upload-artifact@v4
        with:
          name: wheel
          path: files

  draft:
    needs: [build, wheel]
    runs-on: ubuntu-24.04
    permissions:
      contents: write
    steps:
      - uses: actions/download-artifact@v5
        with:
          merge-multiple: true

      - run: gh release create "$GITHUB_REF_NAME" --draft --verify-tag --notes "See CHANGELOG.md." ./*
        env:
          GH_REPO: ${{ github.repository }}
          GH_TOKEN: ${{ github.token }}
