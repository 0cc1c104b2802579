#!/usr/bin/env python3
"""Runs the benchmarks, and renews docs/benchmarks.md and the README's table. See README.md here.

Exit code 1: a part failed, or a key figure has regressed against the committed results.
"""
import argparse
import dataclasses
import datetime
import functools
import json
import os
import pathlib
import platform
import re
import sys
import time
import traceback
from collections.abc import Callable
from typing import NamedTuple

import bench_data
import bench_follow
import bench_http
import bench_network
import bench_page
import bench_parts
import bench_quick
import bench_regions
import bench_release
import bench_scaling
import bench_scheduling
import bench_snapshots
import bench_table
import bench_txn
import bench_ycsb
from bench_bounds import FIGURES, failures, regressions
from bench_clusters import STRATA, first_line, say
from bench_load import Row
from bench_parts import Run, prepared


class Part(NamedTuple):
    measure: Callable[[Run], Row]
    render: Callable[[Row], list[str]]
    # The suite that runs it by default, besides the page.
    suite: str = ""
    needs_etcd: bool = False


def scenario(measure: Callable[[Run], list[str]], suite: str = "data") -> Part:
    """A part that formats its own results."""
    return Part(lambda run: {"lines": measure(run)}, lambda part: part["lines"], suite)


beside_etcd = functools.partial(Part, needs_etcd=True)

# In the order in which they run.
PARTS = {
    "http": beside_etcd(bench_http.http_api, bench_table.http_table),
    **{name: scenario(functools.partial(bench_network.measure, name), "network")
       for name in bench_network.ROWS},
    "kills": beside_etcd(bench_parts.leader_kills, bench_table.kills_table),
    "ycsb": beside_etcd(bench_ycsb.ycsb, bench_table.ycsb_table),
    "small-txn": beside_etcd(bench_txn.small_transactions, bench_table.small_transactions_table),
    "throughput": beside_etcd(bench_parts.throughput, bench_table.throughput_table),
    # The page's shorter versions of `sizes` and `large`.
    "keys": scenario(lambda run: bench_data.sizes(run, (100_000, 5_000_000)), ""),
    "fill": scenario(lambda run: bench_release.large(run, 3), ""),
    "drain": scenario(bench_scheduling.drain, ""),
    "scale": scenario(bench_scaling.scale),
    "startup": Part(bench_parts.startup, bench_table.startup_table),
    "txn-rates": beside_etcd(bench_txn.rates, bench_table.transactions_table),
    "etcd": beside_etcd(bench_parts.large_gets, bench_table.large_gets_table),
    "engines": Part(bench_parts.engines, bench_table.engines_table),
    "batch": Part(bench_parts.batch, bench_table.batch_table),
    "scan": Part(bench_parts.scan, bench_table.scan_table),
    "regions": Part(bench_parts.regions, bench_table.regions_table),
    "snapshot": Part(bench_snapshots.snapshot, bench_table.snapshot_table),
    "recovery": Part(bench_snapshots.recovery, bench_table.recovery_table, "data"),
    "ratios": beside_etcd(bench_quick.measure, bench_quick.table),
    "sizes": scenario(bench_data.sizes),
    "ycsb-large": scenario(bench_data.large_ycsb),
    "slow-disk": scenario(bench_data.slow_disk),
    "grow": scenario(bench_scheduling.grow),
    "gigabytes": scenario(bench_release.gigabytes),
    "contended": scenario(bench_release.contended),
    "large": scenario(bench_release.large),
    "gets": scenario(bench_release.cached_gets),
    "uncached-gets": scenario(bench_release.uncached_gets),
    "sleep": scenario(bench_regions.sleeping),
    "merges": scenario(bench_regions.merges),
    **{name: scenario(measure) for name, measure in bench_follow.PARTS.items()},
}

# The parts of each suite that the page shows.
PUBLISHED = {"network": bench_page.NETWORK_ROWS, "data": ["keys", "fill", "drain", "scale"]}
PUBLISHED["page"] = ["http", *PUBLISHED["network"], "kills", "ycsb", "small-txn", "throughput",
                     *PUBLISHED["data"]]


def parse(words: list[str]) -> argparse.Namespace:
    """`names` in the result lists the selected parts."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--suite", choices=PUBLISHED, default="page",
                        help="the parts to run without --only (default: %(default)s)")
    parser.add_argument("--only", metavar="PART[,PART]",
                        help="`published` for the suite's parts on the page, `missing` for those of "
                             f"them without a result, or some of: {', '.join(PARTS)}")
    parser.add_argument("--seconds", type=int, default=6, help="length of each run")
    parser.add_argument("--quick", action="store_true", help="short runs on little data; writes nothing")
    parser.add_argument("--regions", type=int, default=Run.regions, help="maximum region count")
    parser.add_argument("--gigabytes", type=float,
                        help="data size of recovery, grow, gigabytes, large and follow-memory")
    parser.add_argument("--rate", type=int, help="puts/s in recovery (default: measured first)")
    parser.add_argument("--update", action="store_true",
                        help="write the results, even if that discards those of another commit")
    parser.add_argument("--render", action="store_true", help="only write the pages from the results file")
    options = parser.parse_args(words)
    if options.regions < bench_regions.FEWEST_REGIONS:
        parser.error(f"--regions must be at least {bench_regions.FEWEST_REGIONS}")
    options.is_standard = not (options.quick or options.gigabytes or options.rate)
    if options.update and not options.is_standard:
        parser.error("--update publishes only full runs")
    if options.only in ("published", "missing") or (not options.only and options.suite == "page"):
        wanted = PUBLISHED[options.suite]
    elif options.only:
        aliases = {"ycsb": "ycsb-large"} if options.suite == "data" else {}
        wanted = [aliases.get(word, word) for word in map(str.strip, options.only.split(","))]
    else:
        wanted = [name for name, part in PARTS.items() if part.suite == options.suite]
    if unknown := [name for name in wanted if name not in PARTS]:
        parser.error(f"unknown part {unknown[0]!r}; choose from {', '.join(PARTS)}")
    options.names = [name for name in PARTS if name in wanted]
    return options


def conditions(run: Run) -> Row:
    """What all parts in the results file have in common."""
    version = first_line(STRATA, "--version")
    commit = re.search(r"\((.+)\)", version)
    model = re.search(r"^model name\s*: (.*)", pathlib.Path("/proc/cpuinfo").read_text(), re.MULTILINE)
    return {
        "commit": commit[1] if commit else version,
        "seconds": run.seconds,
        "etcd": first_line(run.etcd, "--version").split()[-1] if run.etcd else "",
        "cpu": model[1] if model else platform.machine(),
        "cores": os.cpu_count(),
        "memory_gib": round(os.sysconf("SC_PAGE_SIZE") * os.sysconf("SC_PHYS_PAGES") / (1 << 30)),
        "kernel": platform.release().split("-")[0],
        "filesystem": first_line("findmnt", "-n", "-o", "FSTYPE", "-T", str(run.folder)),
    }


def tables(results: Row) -> dict[str, list[str]]:
    return {name: PARTS[name].render(part) for name, part in bench_page.successful(results).items()}


def results_to_extend(options: argparse.Namespace, results: Row) -> Row | None:
    """None if this run must not change the page, which shows one commit only."""
    last = bench_page.load()
    if last["conditions"] == results["conditions"]:
        return last
    if options.update or options.names == PUBLISHED["page"] or not last["parts"]:
        return results | {"parts": {}}
    say(f"nothing is written without --update, because the page shows {json.dumps(last['conditions'])}")
    return None


def is_recorded(name: str) -> bool:
    return name in PUBLISHED["page"] or name in FIGURES


def run_part(name: str, run: Run, results: Row, stored: Row | None) -> None:
    part = results["parts"][name] = PARTS[name].measure(run)
    for row in part.get("rows", []):
        # No table shows the distribution, which would be most of the file.
        row.pop("latency_us", None)
    if stored and is_recorded(name):
        stored["parts"][name] = part
        bench_page.save(stored)
        bench_page.write(stored, tables(stored))
    print("", f"{name}:", *PARTS[name].render(part), sep="\n", flush=True)
    if count := failures(part):
        sys.exit(f"{count} errors and incorrect responses")


def measure(options: argparse.Namespace) -> list[str]:
    """Runs the selected parts, and returns the problems."""
    names = options.names
    may_record = options.is_standard and any(map(is_recorded, names))
    writes = may_record and (options.update or options.suite == "page")
    # The conditions include etcd's version.
    needs_etcd = writes or options.only == "missing" or any(PARTS[name].needs_etcd for name in names)
    problems = []
    with prepared(2 if options.quick else options.seconds, options.quick, needs_etcd) as defaults:
        run = dataclasses.replace(defaults, regions=options.regions, gigabytes=options.gigabytes,
                                  rate=options.rate, updates=options.update)
        today = datetime.datetime.now(datetime.UTC).date().isoformat()
        results: Row = {"date": today, "conditions": conditions(run), "parts": {}}
        print(*bench_page.stamp(results), sep="\n", flush=True)
        stored = results_to_extend(options, results) if writes else None
        if options.only == "missing" and (last := bench_page.load())["conditions"] == results["conditions"]:
            names = [name for name in names if name not in bench_page.successful(last)]
        for name in names:
            say(name)
            began = time.monotonic()
            try:
                run_part(name, run, results, stored)
            except (Exception, SystemExit) as error:  # noqa: BLE001 (the other parts still run)
                say(str(error) if isinstance(error, SystemExit) else traceback.format_exc())
                problems.append(f"{name}: {error}")
            say(f"{name} took {time.monotonic() - began:.0f} s")
    if rows := [name for name in names if name in bench_network.ROWS]:
        print("", *bench_network.targets_table(rows, results["parts"]), sep="\n")
    recorded = bench_page.committed() if may_record else bench_page.EMPTY
    print(bench_table.diagnostics(results, recorded))
    return problems + [f"regressed: {line}" for line in regressions(results, recorded)]


def main(words: list[str]) -> None:
    options = parse(words)
    if options.render:
        results = bench_page.load()
        bench_page.write(results, tables(results))
    elif problems := measure(options):
        sys.exit("\n".join(problems))


if __name__ == "__main__":
    try:
        main(sys.argv[1:])
    except KeyboardInterrupt:
        sys.exit("stopped")
