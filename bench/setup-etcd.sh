#!/usr/bin/env bash
# Makes the etcd server that `make bench` compares with, and prints where the binary is.
#
# Where Go is on the machine, the release that bench/etcd/go.mod names is built. Elsewhere Debian's
# package is unpacked, which is years behind: the tables name the version. Both stay below
# $HOME/.cache/strata/etcd; nothing is installed and no service started. Does nothing where the
# binary already is.
set -euo pipefail
cd "$(dirname "$0")/etcd"

cache=${STRATA_CACHE:-$HOME/.cache/strata}
home=$cache/etcd

say() { printf 'setup-etcd: %s\n' "$*" >&2; }
fail() { say "$*"; exit 1; }

mkdir -p "$home"
work=$(mktemp -d "$home/work.XXXXXX")
trap 'rm -rf "$work"' EXIT

if command -v go >/dev/null; then
    package=go.etcd.io/etcd/server/v3
    version=$(sed -n "s|^\s*$package v\([0-9.]*\).*|\1|p" go.mod)
    binary=$home/etcd-$version
    if ! "$binary" --version >/dev/null 2>&1; then
        say "building etcd $version"
        go build -mod=readonly -buildvcs=false -o "$work/etcd" "$package" </dev/null >&2
        mv "$work/etcd" "$binary"
    fi
else
    binary=$home/debian/usr/bin/etcd
    if ! "$binary" --version >/dev/null 2>&1; then
        command -v apt-get >/dev/null && command -v dpkg >/dev/null ||
            fail "install Go, with which the newest etcd is built"
        fetch() { (cd "$work" && apt-get -qq -o APT::Sandbox::User=root download etcd-server </dev/null 2>log); }
        say "fetching Debian's etcd-server; with Go on the machine a newer one is built"
        if ! fetch; then
            # The lists may be missing or too old to name a file that is still there.
            [ "$(id -u)" = 0 ] || fail "$(tail -n 1 "$work/log"); run apt-get update as root, and try again"
            apt-get -qq update </dev/null >/dev/null
            fetch || fail "$(tail -n 1 "$work/log"); etcd-server cannot be downloaded"
        fi
        mkdir "$work/unpacked"
        dpkg -x "$work"/etcd-server_*.deb "$work/unpacked"
        "$work/unpacked/usr/bin/etcd" --version >/dev/null || fail "the unpacked etcd does not run on this machine"
        # Moved as a whole: a run that is cut off leaves nothing that looks complete.
        rm -rf "$home/debian"
        mv "$work/unpacked" "$home/debian"
    fi
fi
printf '%s\n' "$binary"
