#!/usr/bin/env bash
# Writes the files of a release for this processor: a tarball, the Debian package and their checksums.
#
#   scripts/release.sh BINARY DIR
set -euo pipefail
[ $# = 2 ] || { echo "usage: scripts/release.sh BINARY DIR" >&2; exit 2; }
binary=$(realpath "$1")
out=$(realpath -m "$2")
cd "$(dirname "$0")/.."

package=$(STRATA_BIN=$binary PACKAGE_DIR=$out scripts/package.sh)
name=strata-$("$binary" --version | cut -d' ' -f2)-linux-$(uname -m)

# The tarball has the package's binary and manual.
scratch=$(mktemp -d)
trap 'rm -rf "$scratch"' EXIT
dpkg-deb -x "$package" "$scratch"
mkdir "$scratch/$name"
cp -RL "$scratch"/usr/{bin/strata,share/doc/strata/{*.md,NOTICES,docs,monitoring}} LICENSE config "$scratch/$name"
tar --owner 0 --group 0 --numeric-owner --sort name -czf "$out/$name.tar.gz" -C "$scratch" "$name"

cd "$out"
sha256sum "$name.tar.gz" "${package##*/}" >"$name.sha256"
printf '%s\n' "$out/$name.tar.gz" "$package" "$out/$name.sha256"
