#!/usr/bin/env bash
# Compiles the RocksDB sources of the crate in Cargo.lock, with lz4:
#
#   scripts/build-rocksdb.sh DIR        writes DIR/librocksdb.a
#
# A usual build spends most of its time on the same headers and templates in each of 340 files. This
# one combines the files into a few large units. An interrupted build keeps its finished units.
set -euo pipefail
cd "$(dirname "$0")/.."

fail() { printf 'build-rocksdb: %s\n' "$*" >&2; exit 1; }
[ $# = 1 ] || fail "usage: scripts/build-rocksdb.sh DIR"
mkdir -p "$1/units"
out=$(cd "$1" && pwd)

# Bytes of source in a unit, and the memory that compiling it takes.
unit_bytes=1100000
unit_memory_kib=2000000

metadata=$(cargo metadata --locked --format-version 1 --filter-platform "$(rustc --print host-tuple)")
crate_dir() { grep -o "\"manifest_path\":\"[^\"]*/$1-[0-9][^/]*" <<<"$metadata" | cut -d'"' -f4; }
crate=$(crate_dir librocksdb-sys) || fail "Cargo lists no sources of librocksdb-sys"
lz4=$(crate_dir lz4-sys) || fail "Cargo lists no sources of lz4-sys"

# The flags of the crate's build script for Linux.
compiler=("${CXX:-c++}" -std=c++20 -O3 -w -fPIC -ffunction-sections -fdata-sections -include cstdint
    -I. -Iinclude -I"$lz4/liblz4/lib" -DNDEBUG -DLZ4 -DOS_LINUX -DHAVE_{ALIGNED_NEW,UINT128_EXTENSION}
    -DROCKSDB_{PLATFORM,LIB_IO}_POSIX -DROCKSDB_{SCHED_GETCPU,AUXV_GETAUXVAL,FALLOCATE,RANGESYNC}_PRESENT)
# Processors since 2010. Checksums in software would take 3 to 5 % of a node's CPU time for writes.
[ "$(uname -m)" != x86_64 ] || compiler+=(-msse4.2 -mpclmul)

cd "$crate/rocksdb"
rm -f "$out"/units/*.cc
# Every source is compiled, also of the parts that StrataKV does not call: the others refer to them,
# and only the optimizer decides which of those references remain. The crate has its own build_version.cc.
sed '/build_version/d; $a ../build_version.cc' ../rocksdb_lib_sources.txt | xargs stat -c '%s %n' |
    awk -v dir="$out/units" -v limit="$unit_bytes" '
        bytes >= limit { unit++; bytes = 0 }
        { bytes += $1; print "#include \"" $2 "\"" > sprintf("%s/%02d.cc", dir, unit) }'

# An object is named after its inputs, so that a changed build does not reuse it.
objects=()
for unit in "$out"/units/*.cc; do
    objects+=("${unit%.cc}-$(cat "$unit" - <<<"$crate $("${compiler[0]}" --version) ${compiler[*]}" | cksum | cut -d' ' -f1).o")
done
jobs=$(awk -v each="$unit_memory_kib" -v cores="${CARGO_BUILD_JOBS:-$(nproc)}" '
    /^MemAvailable/ { fit = int($2 / each); print (fit < 1 ? 1 : fit < cores ? fit : cores) }' /proc/meminfo)
finished=0
# shellcheck disable=SC2016 # The inner shell expands these.
printf '%s\0' "${objects[@]}" | xargs -0 -P "$jobs" -I{} sh -ec '
    [ -f "$0" ] || { "$@" -c "${0%-*}.cc" -o "$0.new" || exit 255; mv "$0.new" "$0"; }
    echo' {} "${compiler[@]}" |
    while read -r; do
        echo "RocksDB: compiled $((++finished)) of ${#objects[@]} units in $SECONDS s" >&2
    done

rm -f "$out/units/librocksdb.a"
ar crsD "$out/units/librocksdb.a" "${objects[@]}"
mv "$out/units/librocksdb.a" "$out/"
