#!/usr/bin/env bash
# Builds the image around $STRATA_BIN, and runs the binary in it. Needs root on Debian 12, but no daemon
# and no registry: the base image comes from this machine's package sources.
set -euo pipefail
binary=$(realpath -e "${STRATA_BIN:?set it to the path of the strata binary}")
cd "$(dirname "$0")/../.."

if [ "$(id -u)" != 0 ] || ! grep -qx VERSION_CODENAME=bookworm /etc/os-release; then
    echo "SKIPPED: the image test needs root on Debian 12" >&2
    [ -z "${CI:-}" ]
    exit
fi
scripts/test-tools.sh podman mmdebstrap

# A store of its own, so that the substitute base never replaces the real one.
scratch=$(mktemp -d)
trap 'rm -rf --one-file-system "$scratch"' EXIT
export CONTAINERS_STORAGE_CONF=$scratch/storage.conf
printf '[storage]\ndriver = "vfs"\ngraphroot = "%s"\nrunroot = "%s"\n' "$scratch"/{store,run} >"$CONTAINERS_STORAGE_CONF"

base=${STRATA_CACHE:-$HOME/.cache/strata}/bookworm.tar
if [ ! -f "$base" ]; then
    shopt -s nullglob
    mmdebstrap --quiet --variant=minbase --format=tar bookworm "$base.new" \
        /etc/apt/sources.lis[t] /etc/apt/sources.list.d/debian.*
    mv "$base.new" "$base"
fi
podman import --quiet "$base" docker.io/library/debian:bookworm-slim

started=$SECONDS
options=(--quiet --pull=never --isolation=chroot --layers=false)
scripts/image.sh "$binary" stratakv "${options[@]}"
echo "image: built in $((SECONDS - started)) s"

# A build step runs as the image's user, and works where the host's cgroups allow no container.
mkdir "$scratch/check"
cat >"$scratch/check/Dockerfile" <<END
FROM stratakv
RUN [ "\$(id -u)" = 10001 ] && [ -w /var/lib/strata ] && [ "\$(strata --version)" = "$("$binary" --version)" ]
END
podman build --format docker "${options[@]}" "$scratch/check"
echo "image: its binary runs as its user"
