#!/usr/bin/env bash
# After `make setup`, Cargo runs the compiler through this script. Builds also work without it.
set -euo pipefail
[[ ${CARGO_PKG_NAME:-} = strata* && -e .cargo/config.toml ]] || exec "$@"

out='' previous=''
for word; do
    [ "$previous" != --out-dir ] || out=$word
    previous=$word
done

# Cargo writes to TARGET/PROFILE/build/PACKAGE/HASH/out.
# Another checkout must not take this output for its own. See scripts/claim-target.sh.
record=${out%/*/build/*/*/out}/checkout
if [ -f "$record" ] && [ ! "$(<"$record")" -ef . ]; then rm -f "$record"; fi

# A profile cannot optimize a library but not its tests. Only these test binaries compute enough to
# repay the optimization.
optimized='^(strata_checker|strata_scheduler|groups)$'
if [[ $out = */debug/build/*/*/out && " $* " = *" --test "* && ! $CARGO_CRATE_NAME =~ $optimized ]]; then
    exec "$@" -C opt-level=0 -C debug-assertions=off
fi
exec "$@"
