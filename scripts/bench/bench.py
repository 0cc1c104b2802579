#!/usr/bin/env python3
"""Measures StrataKV and etcd side by side on this machine, with one load generator.

    make bench [SECONDS=10]        all parts; writes docs/benchmarks/comparison.json, the
                                   tables in docs/benchmarks.md, and the plots
    make bench ONLY=batch,scan     these parts alone; written only if the last results are of
                                   the same commit and SECONDS
    make bench ONLY=profile        where the CPU time goes; never written
    make bench QUICK=1             short runs, small data; prints the tables only

The parts are in scripts/bench/bench_parts.py. Each starts its own clusters, one after the other:
three processes with default settings, so that every write is synced before it is answered.
`strata bench` loads both systems, verifies their answers, and reads CPU time, memory and bytes
written of the servers' processes before and after each run.

Exit code 1: a request failed, a response was incorrect, or a key figure has regressed against
the committed results (scripts/bench/bench_bounds.py).
"""
import argparse
import datetime
import json
import os
import platform
import subprocess
import sys

import bench_table
from bench_bounds import failures, regressions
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
    """The last commit that changed more than docs, such as the figures of an earlier part."""
    code = ("--", ".", ":!docs", ":!*.md")
    changed = first_line("git", "status", "--porcelain", "--untracked-files=no", *code)
    return first_line("git", "log", "-1", "--format=%h", *code) + ("-dirty" if changed else "")


def stamp(run):
    """The circumstances of a run: date, commit, sizes, versions, machine."""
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
    options.add_argument("--only", type=part_names, default=list(bench_table.TABLES),
                         metavar="PART[,PART]",
                         help=f"measure these parts alone: {', '.join(PARTS)}")
    return options.parse_args(words)


def committed_results():
    """The results in the last commit, so that a run which has regressed is no baseline for the next."""
    shown = subprocess.run(["git", "show", f"HEAD:./{RESULTS.relative_to(TOP)}"], cwd=TOP, check=False,
                           capture_output=True, text=True)
    return json.loads(shown.stdout) if shown.returncode == 0 else {"parts": {}}


def results_to_extend(options, measured):
    """The results to which this run adds its parts, or None if it must not change the page, which
    shows one commit only."""
    if options.quick or "profile" in options.only:
        return None
    if options.only == list(bench_table.TABLES):
        return {"parts": {}}
    last = json.loads(RESULTS.read_text(encoding="utf-8"))
    same = all(part[name] == measured[name] for part in last["parts"].values()
               for name in ("commit", "seconds", "versions", "machine"))
    return last if same else None


def main():
    options = parse(sys.argv[1:])
    recorded = {"parts": {}} if options.quick else committed_results()
    results, problems = {"parts": {}}, []
    with prepared(2 if options.quick else options.seconds, options.quick) as run:
        measured = stamp(run)
        published = results_to_extend(options, measured)
        for name in options.only:
            say(name)
            part = results["parts"][name] = measured | PARTS[name](run)
            if failures(part):
                problems.append(f"{name}: {failures(part)} errors and incorrect responses")
            elif published:
                # Written after each part: a later one may fail.
                published["parts"][name] = part
                RESULTS.write_text(json.dumps(published, indent=1) + "\n", encoding="utf-8")
                bench_table.write(published)
                say(f"  written: {RESULTS.relative_to(TOP)}, docs/benchmarks.md")
    print(bench_table.tables(results))
    print(bench_table.diagnostics(results, recorded))
    problems += [f"regressed: {line}" for line in regressions(results, recorded)]
    if problems:
        sys.exit("\n".join(problems))


if __name__ == "__main__":
    main()
