"""Counts a node's instructions per get and per put over TLS, with access control disabled, and
enabled with 1,000 users and grants. The exit code is 1 if access control adds more than 3 %.

`make hot-paths` builds the program that this script runs. CI does not run the script, because
adding the users under callgrind takes minutes.
"""
import shutil
import sys

from bench.instructions import hot_paths

GROWTH_MAX = 1.03


def main() -> int:
    if shutil.which("valgrind") is None:
        raise hot_paths.Failure("valgrind is missing")
    paths = hot_paths.listed("--access")
    print(f"{'call':<4} {'TLS alone':>12} {'1,000 users':>12} {'change':>8}")
    cheap = True
    for call in ("get", "put"):
        names = (f"server-tls-{call}", f"server-access-{call}")
        alone, checked = (hot_paths.count(name, paths[name]) for name in names)
        print(f"{call:<4} {alone:>12,.0f} {checked:>12,.0f} {checked / alone - 1:>+8.2%}",
              flush=True)
        cheap = cheap and checked <= alone * GROWTH_MAX
    return 0 if cheap else 1


if __name__ == "__main__":
    try:
        sys.exit(main())
    except hot_paths.Failure as failure:
        sys.exit(f"access cost: {failure}")
