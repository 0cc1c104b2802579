#!/usr/bin/env bash
# Runs packaging/docker and packaging/kubernetes as local processes, with the binary in $STRATA_BIN.
# Needs root or passwordless sudo. If a requirement is missing, it skips, or fails if CI is set.
set -euo pipefail
binary=$(realpath -e "${STRATA_BIN:?set it to the path of the strata binary}")
cd "$(dirname "$0")/../.."
# The system's Python is the one that sees python3-yaml.
export PATH=/usr/sbin:/usr/bin:/sbin:/bin

unavailable() {
    echo "containers: not tested: $*" >&2
    [ -z "${CI:-}" ] || exit 1
    exit 0
}

as_root=()
if [ "$(id -u)" != 0 ]; then
    as_root=(sudo -n)
    sudo -n true 2>/dev/null || unavailable "root or passwordless sudo is required"
fi

missing=()
for pair in curl:curl ip:iproute2 mount:mount setpriv:util-linux socat:socat useradd:passwd; do
    command -v "${pair%:*}" >/dev/null || missing+=("${pair#*:}")
done
python3 -c 'import yaml' 2>/dev/null || missing+=(python3-yaml)
if [ ${#missing[@]} -gt 0 ]; then
    echo "containers: installing ${missing[*]}" >&2
    "${as_root[@]}" apt-get update -qq </dev/null || true
    "${as_root[@]}" env DEBIAN_FRONTEND=noninteractive apt-get install -y -qq \
        --no-install-recommends -o DPkg::Lock::Timeout=300 "${missing[@]}" </dev/null >/dev/null ||
        unavailable "could not install ${missing[*]}"
fi

# When the test exits, the kernel removes every process, mount and interface in these namespaces.
isolated=("${as_root[@]}" unshare --mount --net --pid --mount-proc --kill-child env -i "PATH=$PATH")
"${isolated[@]}" sh -c 'ip link add type bridge && ip link add type veth' ||
    unavailable "namespaces with bridge and veth interfaces are required"
exec "${isolated[@]}" python3 -B scripts/containers/containers_check.py "$binary" </dev/null
