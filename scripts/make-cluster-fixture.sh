#!/usr/bin/env bash
# Writes tests/fixtures/COMMIT-cluster.tar.gz: the data directories of a killed cluster of three nodes of
# that release. It uses only commands that every release has, and transactions if they exist.
#
#   scripts/make-cluster-fixture.sh COMMIT [FIRST-PORT]
#
# The keys under flushed/ are in the data engines. Those under logged/ are only in the logs, and node 3
# has missed those under missed/.
set -euo pipefail
cd "$(dirname "$0")/.."

commit=${1:?usage: scripts/make-cluster-fixture.sh COMMIT [FIRST-PORT]}
port=${2:-23790}
strata=$(scripts/build-old-release.sh "$commit")
fixture=$PWD/tests/fixtures/$commit-cluster.tar.gz
scratch=$(mktemp -d)
trap 'jobs -p | xargs -r kill; rm -rf "$scratch"' EXIT
cd "$scratch"

addresses=([1]=127.0.0.1:$port 127.0.0.1:$((port + 1)) 127.0.0.1:$((port + 2)))
export STRATA_ENDPOINTS=${addresses[1]},${addresses[2]}
pids=()

start() {
    for id in 1 2 3; do
        # As in the tests, node 2 has the other Raft engine. RocksDB records the host name in its tables.
        STRATA_STORAGE_RAFT_ENGINE=$([ $id = 2 ] && echo log || echo rocksdb) \
            unshare --map-root-user --uts sh -c 'hostname fixture && exec "$@"' sh \
            "$strata" node --id $id --addr "${addresses[id]}" --data-dir "node-$id" \
            --initial-cluster "1=${addresses[1]},2=${addresses[2]},3=${addresses[3]}" &
        pids[id]=$!
    done
    for id in 1 2 3; do retry "$strata" --endpoints "${addresses[id]}" kv put started value; done
}

#   end SIGNAL ID...
end() {
    for id in "${@:2}"; do kill "-$1" "${pids[id]}"; done
    for id in "${@:2}"; do wait "${pids[id]}" || true; done
}

# Repeats a command while the cluster starts or elects a leader.
retry() {
    for _ in {1..60}; do
        if "$@"; then return; fi
        sleep 1
    done
    return 1
}

write() {
    for n in {10..29}; do retry "$strata" kv put "$1/$n" "value $n"; done
    retry "$strata" kv delete "$1/29"
    "$strata" txn --help &>/dev/null || return 0
    for api in v1 v2; do retry "$strata" txn --api $api put "$1/key" $api; done
}

start
write flushed
end TERM 1 2 3
start
write logged
end KILL 3
write missed
end KILL 1 2
tar --exclude 'LOG*' --owner 0 --group 0 --numeric-owner --sort name -czf "$fixture" node-{1,2,3}
