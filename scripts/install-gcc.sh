#!/usr/bin/env bash
# Installs GCC 16 from conda-forge, for a system whose own is older. Needs micromamba, and the system's
# C library with its headers.
#
#   scripts/install-gcc.sh PREFIX        writes cc, c++, gcc and g++ to PREFIX/bin
set -euo pipefail
prefix=$(realpath -m "${1:?usage: scripts/install-gcc.sh PREFIX}")
command -v micromamba >/dev/null || { echo "install-gcc: install micromamba first" >&2; exit 1; }

root=$prefix/lib/gcc-16
platform=$(uname -m)
micromamba create -qy -p "$root" --override-channels -c conda-forge "gxx_impl_linux-${platform/x86_/}=16" </dev/null
# This file makes each binary search for its libraries in $root, which other machines do not have.
rm -f "$root"/lib/gcc/*/*/specs
# The system's C library, in Debian's directories, instead of conda-forge's.
system="--sysroot=/ -B/usr/lib/$platform-linux-gnu -idirafter /usr/include/$platform-linux-gnu"
mkdir -p "$prefix/bin"
for name in cc c++ gcc g++; do
    # The name may be a link to the system's compiler, which must not be overwritten.
    rm -f "$prefix/bin/$name"
    printf '#!/usr/bin/env bash\nexec %q %s "$@"\n' "$root/bin/$platform-conda-linux-gnu-$name" "$system" >"$prefix/bin/$name"
    chmod +x "$prefix/bin/$name"
done
