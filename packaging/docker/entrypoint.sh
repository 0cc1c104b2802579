#!/bin/sh
# The image's entrypoint. It passes its arguments to `strata`, and runs a single node if it has none.
set -eu
data=/var/lib/strata

if [ $# = 0 ]; then
    # The default suits clients on the host, given -p 127.0.0.1:2379:2379.
    address=${ADVERTISE_ADDR:-127.0.0.1:2379}
    set -- node --id=1 --addr=0.0.0.0:2379 --advertise-addr="$address" \
        --data-dir="$data" --initial-cluster="1=$address"
    # That address is loopback on the host, but the node cannot tell: it listens on all of the container's.
    if [ -z "${ADVERTISE_ADDR:-}${STRATA_SECURITY_CA_PATH:-}" ]; then
        set -- "$@" --insecure
    fi
elif [ "$1" = up ] && [ ! -w . ] && [ -w "$data" ]; then
    # `up` creates its cluster in the working directory. Other commands stay where they are, so that
    # files with relative paths are not written among a node's data.
    cd "$data"
fi
exec strata "$@"
