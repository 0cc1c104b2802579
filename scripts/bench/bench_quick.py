#!/usr/bin/env python3
"""The key figures in under three minutes: ratios of speeds, and instructions.

    make bench-quick            prints both beside those in docs/benchmarks.json; exit code 1
                                if a hot path takes more than 10 % more instructions, or a
                                server answered with an error or wrongly
    make bench-quick UPDATE=1   also writes both there

Ratios: StrataKV over all its regions, etcd (the faster of asking all its nodes and its leader
alone) and the no-op server, with 256 clients and short runs. Short runs on a shared machine
differ by 10 % and more, so ratios are printed and not judged; `make bench` judges its own.
Instructions: scripts/bench/hot_paths.py.
"""
import argparse
import subprocess
import sys

import hot_paths
from bench_bounds import MOST_CLIENTS, speed_ratio
from bench_clusters import TOP
from bench_parts import noop, prepared, puts_and_gets

# Fewer keys than `make bench` has: the keys that gets read are written before.
KEYS = 20_000


def measure(run):
    """Rows of all three servers, as the part `throughput` of `make bench` has them."""
    rows = []
    for made in run.both():
        with made as cluster:
            rows += puts_and_gets(cluster, run.seconds, [MOST_CLIENTS], keys=KEYS)
    return {"rows": rows + noop(run.seconds, keys=KEYS)}


def ratios(part):
    """StrataKV's operations a second over those of the others, by what is compared."""
    return {f"{kind}s, {MOST_CLIENTS} clients, against {title}":
            round(speed_ratio(part, kind, MOST_CLIENTS, other), 2)
            for other, title in (("etcd", "etcd"), ("noop", "the no-op server"))
            for kind in ("put", "get")}


def table(before, now):
    """Ratios as lines of text."""
    lines = [f"{'StrataKV, all regions':<44} {'times':>6} {'before':>7}"]
    for name, ratio in now.items():
        old = f"{before[name]:.2f}" if name in before else ""
        lines.append(f"{name:<44} {ratio:>6.2f} {old:>7}")
    return lines


def main():
    options = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    options.add_argument("--seconds", type=int, default=4, help="length of each run")
    options.add_argument("--update", action="store_true", help="write docs/benchmarks.json")
    options = options.parse_args()
    with prepared(options.seconds, quick=True) as run:
        part = measure(run)
    found = ratios(part)
    print("\n".join(table(hot_paths.read_results().get("ratios", {}), found)), flush=True)
    if options.update:
        hot_paths.write_part("ratios", found)
    wrong = sum(row["errors"] + row["wrong_answers"] for row in part["rows"])
    if wrong:
        print(f"{wrong} errors and incorrect responses", file=sys.stderr)
    words = [str(TOP / "scripts" / "bench" / "hot_paths.py"), *(["--update"] * options.update)]
    counted = subprocess.run(words, check=False).returncode
    return 1 if wrong else counted


if __name__ == "__main__":
    sys.exit(main())
