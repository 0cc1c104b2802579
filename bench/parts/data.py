"""The parts that measure large data sets and slow disks."""
import re
import sys
from typing import Any

from bench.harness.clusters import (
    ONE_REGION,
    SMALL_CACHE,
    Strata,
    end_bench,
    http,
    resident_bytes,
    start_bench,
)
from bench.harness.run import Run
from bench.parts import ycsb
from bench.parts.release import read_shim
from bench.report.markdown import mib, table

YCSB_LOAD_BATCH = 25

Row = dict[str, Any]
Table = list[str]


def counter(cluster: Strata, name: str) -> int:
    """The sum of a store counter over all nodes."""
    pages = (http(cluster.port + node - 1, "/metrics").decode() for node in cluster.processes)
    pattern = re.compile(rf"^strata_store_{name}_total (\d+)$", re.MULTILINE)
    return sum(int(pattern.findall(page)[0]) for page in pages)


def checked(row: Row) -> Row:
    if row["failures"]:
        sys.exit(f"{row['failures']} calls failed: {row['first_error']}")
    return row


def rate_and_p99(row: Row) -> list[str]:
    return [f"{checked(row)['ops_per_second']:,.0f}", f"{row['p99_us'] / 1000:.1f}"]


def sizes(run: Run, full: tuple[int, ...] = (100_000, 3_000_000, 30_000_000)) -> Table:
    counts = run.pick(full, (100_000, 1_000_000))
    rows, rates = [], []
    for keys in counts:
        with run.strata(environment=ONE_REGION | SMALL_CACHE) as cluster:
            cluster.load_small_values(keys)
            row = cluster.get_small_values(keys, run.seconds)
            on_disk = sum(file.stat().st_size for file in cluster.folder.glob("strata-1/kv/*.sst"))
        rates.append(row["ops_per_second"])
        rows.append([f"{keys:,}", mib(on_disk), *rate_and_p99(row), f"{rates[-1] / rates[0]:.2f}",
                     mib(max(row["servers"]["resident_bytes"]))])
    return table(["keys", "SST MiB per node", "gets/s", "p99 ms", "ratio", "resident MiB"], rows)


def large_ycsb(run: Run) -> Table:
    count, operations = run.pick((10_000_000, 200_000), (100_000, 10_000))
    built = ycsb.program_and_folder()
    if built is None:
        raise SystemExit("Go is missing")
    rows = []
    with run.strata() as cluster:
        for workload in ("load", *ycsb.WORKLOADS):
            batch = YCSB_LOAD_BATCH if workload == "load" else 1
            # An operation of E reads 50 rows on average.
            share = 10 if workload == "e" else 1
            row = ycsb.measure(*built, cluster, workload, f"recordcount={count}",
                               f"operationcount={operations // share}", f"batch.size={batch}")
            if row["errors"]:
                sys.exit(f"workload {workload} had errors")
            rows.append([workload.upper() if batch == 1 else workload,
                         f"{row['ops_per_second'] * batch:,.0f}", f"{row['p99_us'] / 1000:.0f}",
                         row["errors"], len(cluster.regions()),
                         mib(max(resident_bytes(pid, "VmHWM") for pid in cluster.pids()))])
    return table(["workload", "operations/s", "p99 ms", "errors", "regions", "peak resident MiB"], rows)


def writer_beside_readers(run: Run, cluster: Strata, keys: int, *flags: str) -> list[object]:
    elections = counter(cluster, "elections_won")
    readers = start_bench(
        cluster.bench_words("get", 256, run.seconds + 3, "--loaded", *flags, keys=keys))
    # Its first progress line: the reads have begun.
    readers.stderr.readline()
    writer = cluster.bench("put", 1, run.seconds)
    return [*rate_and_p99(end_bench(readers)[-1]), *rate_and_p99(writer),
            counter(cluster, "elections_won") - elections]


def slow_disk(run: Run) -> Table:
    shim, delay = read_shim(run)
    keys = run.pick(3_000_000, 1_000_000)
    with run.strata(environment=ONE_REGION | SMALL_CACHE | shim) as cluster:
        cluster.bench("get", 1, 1, keys=keys)
        cluster.wait_until_quiet()
        rows = [["none", "unlimited", *writer_beside_readers(run, cluster, keys)]]
        delay.touch()
        rows.append(["1 ms", "unlimited", *writer_beside_readers(run, cluster, keys)])
        rows.append(["1 ms", "5,000", *writer_beside_readers(run, cluster, keys, "--rate", "5000")])
        delay.unlink()
    return table(["delay", "gets/s offered", "gets/s", "get p99 ms", "puts/s", "put p99 ms",
                  "elections"], rows)
