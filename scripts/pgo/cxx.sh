#!/usr/bin/env bash
# The C++ compiler of scripts/build-rocksdb.sh in a profile-guided build. Runs PGO_CXX with the further
# flags PGO_FLAGS. The profile of unit 07 is PGO_DIR/counts/07.gcda.
#
# GCC finds a profile by the path of the object, and a function in it by the path of the source. Both
# differ between the instrumented and the optimized library, so this script gives GCC fixed paths.
set -euo pipefail

read -ra arguments <<<"$PGO_FLAGS"
for word; do
    case $word in
    # This flag would also hide the errors about a missing or outdated profile.
    -w) ;;
    *.cc)
        install -Dm 644 "$word" "$PGO_DIR/units/${word##*/}"
        arguments+=(-dumpdir "$PGO_DIR/counts/" -dumpbase "$(basename "$word" .cc)" "$PGO_DIR/units/${word##*/}")
        ;;
    *) arguments+=("$word") ;;
    esac
done
exec "$PGO_CXX" "${arguments[@]}"
