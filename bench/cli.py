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

from bench import pages
from bench.harness.clusters import STRATA, first_line, say
from bench.harness.go_load import Row
from bench.harness.run import Run, prepared
from bench.parts import (
    basic,
    builds,
    data,
    features,
    follow,
    http_api,
    large_txn,
    network,
    quick,
    regions,
    release,
    scaling,
    scheduling,
    snapshots,
    txn,
    ycsb,
)
from bench.report import markdown
from bench.report.bounds import FIGURES, failures, regressions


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
    "http": beside_etcd(http_api.http_api, markdown.http_table),
    **{name: scenario(functools.partial(network.measure, name), "network")
       for name in network.ROWS},
    "kills": beside_etcd(basic.leader_kills, markdown.kills_table),
    "ycsb": beside_etcd(ycsb.ycsb, markdown.ycsb_table),
    "small-txn": beside_etcd(txn.small_transactions, markdown.small_transactions_table),
    "throughput": beside_etcd(basic.throughput, markdown.throughput_table),
    # The page's shorter versions of `sizes`, `large` and `large-txn`.
    "keys": scenario(lambda run: data.sizes(run, (100_000, 5_000_000)), ""),
    "fill": scenario(lambda run: release.large(run, 3), ""),
    "across-regions": scenario(large_txn.across_regions, ""),
    "drain": scenario(scheduling.drain, ""),
    "scale": scenario(scaling.scale),
    "features": scenario(features.features, ""),
    "startup": Part(basic.startup, markdown.startup_table),
    "txn-rates": beside_etcd(txn.rates, markdown.transactions_table),
    "etcd": beside_etcd(basic.large_gets, markdown.large_gets_table),
    "engines": Part(basic.engines, markdown.engines_table),
    "batch": Part(basic.batch, markdown.batch_table),
    "scan": Part(basic.scan, markdown.scan_table),
    "regions": Part(basic.regions, markdown.regions_table),
    "snapshot": Part(snapshots.snapshot, markdown.snapshot_table),
    "recovery": Part(snapshots.recovery, markdown.recovery_table, "data"),
    "ratios": beside_etcd(quick.measure, quick.table),
    "sizes": scenario(data.sizes),
    "ycsb-large": scenario(data.large_ycsb),
    "slow-disk": scenario(data.slow_disk),
    "grow": scenario(scheduling.grow),
    "gigabytes": scenario(release.gigabytes),
    "contended": scenario(release.contended),
    "large": scenario(release.large),
    "gets": scenario(release.cached_gets),
    "uncached-gets": scenario(release.uncached_gets),
    "large-txn": scenario(large_txn.large_transactions),
    "builds": scenario(builds.compare, ""),
    "sleep": scenario(regions.sleeping),
    "merges": scenario(regions.merges),
    **{name: scenario(measure) for name, measure in follow.PARTS.items()},
}

# The parts of each suite that the page shows.
PUBLISHED = {"network": pages.NETWORK_ROWS, "data": ["keys", "fill", "across-regions", "drain", "scale"]}
PUBLISHED["page"] = ["http", *PUBLISHED["network"], "kills", "ycsb", "small-txn", "throughput",
                     *PUBLISHED["data"]]

# `strata --version` does not say how a binary was optimized, but its directory does.
BUILDS = {"release": "`make build`", "dist": "`make build-dist`", "pgo": "`make release`"}


def parse(words: list[str]) -> argparse.Namespace:
    """`names` in the result lists the selected parts."""
    parser = argparse.ArgumentParser(prog="python3 -m bench", description=__doc__)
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
    if options.regions < regions.FEWEST_REGIONS:
        parser.error(f"--regions must be at least {regions.FEWEST_REGIONS}")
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
        "build": BUILDS.get(pathlib.Path(STRATA).parent.name, "a binary of unknown origin"),
        "seconds": run.seconds,
        "etcd": first_line(run.etcd, "--version").split()[-1] if run.etcd else "",
        "cpu": model[1] if model else platform.machine(),
        "cores": os.cpu_count(),
        "memory_gib": round(os.sysconf("SC_PAGE_SIZE") * os.sysconf("SC_PHYS_PAGES") / (1 << 30)),
        "kernel": platform.release().split("-")[0],
        "filesystem": first_line("findmnt", "-n", "-o", "FSTYPE", "-T", str(run.folder)),
    }


def tables(results: Row) -> dict[str, list[str]]:
    return {name: PARTS[name].render(part) for name, part in pages.successful(results).items()}


def results_to_extend(options: argparse.Namespace, results: Row) -> Row | None:
    """None if this run must not change the page, which shows one commit only."""
    last = pages.load()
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
        pages.save(stored)
        pages.write(stored, tables(stored))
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
        print(*pages.stamp(results), sep="\n", flush=True)
        stored = results_to_extend(options, results) if writes else None
        if options.only == "missing" and (last := pages.load())["conditions"] == results["conditions"]:
            names = [name for name in names if name not in pages.successful(last)]
        for name in names:
            say(name)
            began = time.monotonic()
            try:
                run_part(name, run, results, stored)
            except (Exception, SystemExit) as error:  # noqa: BLE001 (the other parts still run)
                say(str(error) if isinstance(error, SystemExit) else traceback.format_exc())
                problems.append(f"{name}: {error}")
            say(f"{name} took {time.monotonic() - began:.0f} s")
    if rows := [name for name in names if name in network.ROWS]:
        print("", *network.targets_table(rows, results["parts"]), sep="\n")
    recorded = pages.committed() if may_record else pages.EMPTY
    print(markdown.diagnostics(results, recorded))
    return problems + [f"regressed: {line}" for line in regressions(results, recorded)]


def main(words: list[str]) -> None:
    options = parse(words)
    if options.render:
        results = pages.load()
        pages.write(results, tables(results))
    elif problems := measure(options):
        sys.exit("\n".join(problems))
