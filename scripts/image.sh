#!/usr/bin/env bash
# Builds the container image around a finished binary, with podman or else Docker. The binary must
# pass check-portable.sh. Docker must support named build contexts: version 20.10, which Debian 12 ships,
# does not, and fails with "unsupported frontend capability".
#
#   scripts/image.sh BINARY TAG [BUILD-OPTION...]
set -euo pipefail
[ $# -ge 2 ] || { echo "usage: scripts/image.sh BINARY TAG [BUILD-OPTION...]" >&2; exit 2; }
binary=$(realpath "$1")
cd "$(dirname "$0")/.."

scripts/check-binary.sh "$binary"
scripts/check-portable.sh "$binary"
context=$(mktemp -d)
trap 'rm -rf "$context"' EXIT
strip --strip-debug -o "$context/strata" "$binary"
cp --parents LICENSE packaging/docker/entrypoint.sh "$context"
scripts/notices.sh >"$context/NOTICES"
# Only Docker's format has a health check.
build=(podman build --format docker)
command -v podman >/dev/null || build=(docker build)
# The directory replaces the Dockerfile's stage `build`.
"${build[@]}" --build-context "build=$context" -f packaging/docker/Dockerfile -t "$2" "${@:3}" "$context"
