#!/usr/bin/env python3
"""Measures StrataKV and etcd side by side on this machine, with one load generator.

    make bench [SECONDS=10]        all parts; writes docs/benchmarks/comparison.json, the
                                   tables in docs/benchmarks.md, and the plots
    make bench ONLY=batch,scan     these parts alone; they are put into the last results
    make bench QUICK=1             short runs, small data; prints the tables only

The parts are in scripts/bench/bench_parts.py. Each starts its own clusters, one after the other:
three processes with default settings, so that every write is synced before it is answered.
`strata bench` loads both systems, verifies their answers, and reads CPU time, memory and bytes
written of the servers' processes before and after each run.

Exit code 1: a run failed, or a bound that the project sets itself does not hold.
"""
import argparse
import datetime
import json
import os
import platform
import sys

import bench_table
from bench_bounds import bounds
from bench_clusters import KEYS, NODES, STRATA, TOP, VALUE_BYTES, first_line, say
from bench_parts import PARTS, prepared

RESULTS = bench_table.RESULTS


def machine(folder):
    model = [line.split(":", 1)[1].strip() for line in open("/proc/cpuinfo", encoding="utf-8")
             if line.startswith("model name")]
    return {
        "cores": os.cpu_count(),
        "architecture": platform.machine(),
        "cpu": model[0] if model else "",
        "memory_bytes": os.sysconf("SC_PAGE_SIZE") * os.sysconf("SC_PHYS_PAGES"),
        "kernel": platform.release(),
        "filesystem": first_line("findmnt", "-n", "-o", "FSTYPE", "-T", str(folder)),
    }


def commit():
    """The measured commit. Changes in docs, such as the figures of an earlier part, do not count."""
    changed = first_line("git", "status", "--porcelain", "--untracked-files=no", "--", ".", ":!docs")
    return first_line("git", "describe", "--always") + ("-dirty" if changed else "")


def stamp(run):
    """The circumstances of a part: date, commit, sizes, versions, machine."""
    return {
        "date": datetime.date.today().isoformat(),
        "commit": commit(),
        "seconds": run.seconds,
        "nodes": NODES,
        "keys": KEYS,
        "value_bytes": VALUE_BYTES,
        "versions": {"strata": first_line(STRATA, "--version"),
                     "etcd": first_line(run.etcd, "--version")},
        "machine": machine(run.folder),
    }


def part_names(words):
    """The parts of a list with commas, in the order of a whole run."""
    wanted = [word.strip() for word in words.split(",") if word.strip()]
    unknown = [word for word in wanted if word not in PARTS]
    if unknown or not wanted:
        raise argparse.ArgumentTypeError(
            f"no part {', '.join(unknown) or 'is named'}: there are {', '.join(PARTS)}")
    return [name for name in PARTS if name in wanted]


def parse(words):
    options = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    options.add_argument("--seconds", type=int, default=10, help="length of each run")
    options.add_argument("--quick", action="store_true",
                         help="runs of 2 seconds, small data; nothing is written")
    options.add_argument("--only", type=part_names, default=list(PARTS), metavar="PART[,PART]",
                         help=f"measure these parts alone: {', '.join(PARTS)}")
    return options.parse_args(words)


def main():
    options = parse(sys.argv[1:])
    results = {"parts": {}}
    if not options.quick and RESULTS.exists():
        results = json.loads(RESULTS.read_text(encoding="utf-8"))
    with prepared(2 if options.quick else options.seconds, options.quick) as run:
        for name in options.only:
            say(name)
            results["parts"][name] = stamp(run) | PARTS[name](run)
            if not options.quick:
                # Written after each part: a later one may fail.
                RESULTS.write_text(json.dumps(results, indent=1) + "\n", encoding="utf-8")
    print(bench_table.tables(results))
    print(bench_table.diagnostics(results))
    if options.quick:
        return
    bench_table.write(results)
    say(f"written: {RESULTS.relative_to(TOP)}, docs/benchmarks.md")
    missed = [line.text for line in bounds(results) if not line.holds]
    if missed:
        sys.exit("\n".join(["these bounds do not hold:", *missed]))


if __name__ == "__main__":
    main()
