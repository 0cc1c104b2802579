# shellcheck shell=bash disable=SC2034 # Other scripts use the variables.
# The parts of scripts/pgo/build.sh that scripts/pgo/test.sh can test without building StrataKV.

cxx_generate_flags='-fprofile-generate -w'
# libgcov writes GCC's counts. GNU ld needs the libraries that it calls to be named after it.
rust_generate_flags=(-Cprofile-generate -Clink-arg=-l{gcov,gcc,c})
# With a profile, GCC would optimize the code that the training missed for size. Partial training
# compiles it as usual. Threads lose some counts, which the correction tolerates.
cxx_use_flags='-fprofile-use -fprofile-partial-training -fprofile-correction -Werror=missing-profile -Wno-invalid-offsetof'

fail() { printf 'pgo: %s\n' "$*" >&2; exit 1; }
digest() { sha256sum | cut -c 1-16; }

# Prints a digest of the names and contents of the files in the given paths.
contents() { find "$@" -type f -print0 | LC_ALL=C sort -z | xargs -0r sha256sum | digest; }

#   step DIR INPUTS COMMAND...
#
# Runs a command that writes to DIR, unless it has already succeeded with the same inputs. After an
# interruption, it finds its earlier files there. Files from other inputs are removed first.
step() {
    local dir=$1 inputs started=$SECONDS
    inputs=$(digest <<<"$2")
    shift 2
    if [ "$(cat "$dir/INPUTS" 2>/dev/null)" != "$inputs" ]; then
        [ ! -e "$dir/INPUTS" ] || echo "pgo: ${dir##*/} starts afresh, because its inputs have changed" >&2
        # The record goes first, so that a partly removed directory is never taken as current.
        rm -f "$dir/INPUTS"
        rm -rf "$dir"
        mkdir -p "$dir"
        echo "$inputs" >"$dir/INPUTS"
    elif [ -e "$dir/DONE" ]; then
        echo "pgo: ${dir##*/} is up to date" >&2
        return
    fi
    echo "pgo: ${dir##*/} ..." >&2
    "$@"
    touch "$dir/DONE"
    echo "pgo: ${dir##*/} took $((SECONDS - started)) s" >&2
}

#   check_counts DIR
#
# Fails unless the training has left counts of both languages.
check_counts() {
    compgen -G "$1/*.profraw" >/dev/null || fail "the training wrote no profile of the Rust code to $1"
    compgen -G "$1/*.gcda" >/dev/null || fail "the training wrote no profile of RocksDB to $1"
}

#   check_used MAP NAME...
#
# Fails unless each Rust crate or C++ class has hot functions in the linker's map of a binary.
# rustc silently ignores a profile whose functions have other names. But both compilers put a function
# in a section `.text.hot.SYMBOL` if their profile shows that it runs often.
check_used() {
    local map=$1 name part mangled count
    shift
    for name; do
        mangled=
        for part in ${name//::/ }; do mangled+=${#part}$part; done
        count=$(grep -cE "\.text\.hot\._(ZNK?|R[A-Za-z0-9_]*)$mangled" "$map") ||
            fail "no profile was used for $name: $map lists no hot function of it"
        echo "pgo: $name has $count hot functions" >&2
    done
}
