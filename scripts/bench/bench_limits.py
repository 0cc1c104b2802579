"""The parts of `make bench-data` that measure nodes at their limits of memory, write rate and data size."""
import os
import re
import shutil
import subprocess
import sys
import tempfile
import time

import bench_ycsb
from bench_clusters import (
    NODES,
    TARGET,
    TOP,
    Strata,
    end_bench,
    http,
    resident_bytes,
    start_bench,
    wait_for,
)
from bench_parts import Run
from bench_table import mib, table

# A log for an absent node may grow to four times this size, which is then the default limit.
SHORT_LOGS = {"STRATA_RAFT_LOG_GC_SIZE_LIMIT": "18MiB"}
MEMORY_LIMIT = "256MiB"
LOAD_SHARE = 0.7
VALUE_BYTES = 1024
RECOVERY_SECONDS_MAX = 300
# What a region without writes may apply after a node has stopped.
IDLE_ENTRIES_MAX = 5
YCSB_LOAD_BATCH = 25

Table = list[str]


def metric(cluster: Strata, name: str) -> float:
    """The sum of a metric over all nodes and labels."""
    pages = (http(cluster.port + node - 1, "/metrics").decode() for node in cluster.processes)
    pattern = re.compile(rf"^{name}(?:{{.*}})? (\S+)$", re.MULTILINE)
    return sum(float(value) for page in pages for value in pattern.findall(page))


def rebuild_last_node(cluster: Strata) -> float:
    """Stops a node until the written regions need snapshots. Returns its seconds to catch up."""
    cluster.processes[NODES].terminate()
    cluster.processes[NODES].wait()
    every = [region["region_id"] for region in cluster.regions()]

    def least(region: int, name: str) -> int:
        return min(cluster.page(node, region)[name] for node in range(1, NODES))

    before = {region: least(region, "applied_index") for region in every}
    time.sleep(3)
    applied = {region: least(region, "applied_index") for region in every}
    regions = [region for region in every if applied[region] > before[region] + IDLE_ENTRIES_MAX]
    wait_for("the logs to be compacted",
             lambda: all(least(region, "truncated_index") > applied[region] for region in regions),
             RECOVERY_SECONDS_MAX, pause=1)
    started = time.monotonic()
    cluster.start(NODES)
    wait_for("the node to catch up", lambda: http(cluster.port + NODES - 1, "/readyz") and all(
        cluster.page(NODES, region)["snapshots_received"] for region in regions),
        RECOVERY_SECONDS_MAX, pause=1)
    return time.monotonic() - started


def memory(run: Run) -> Table:
    if shutil.which("go") is None:
        raise SystemExit("Go is missing")
    program = f"{TARGET}/clients/go/bench"
    subprocess.run(["go", "build", "-buildvcs=false", "-o", program, "."], check=True,
                   cwd=TOP / "tests/clients/go", env=os.environ | {"GOCACHE": f"{TARGET}/clients/go/cache"})
    environment = SHORT_LOGS | {"STRATA_SERVER_MEMORY_LIMIT": MEMORY_LIMIT}
    with run.strata(environment=environment) as cluster, tempfile.TemporaryFile("w+") as output:
        started = time.monotonic()
        words = [program, "large", *cluster.endpoints().split(",")]
        # It stops when its input is closed.
        with subprocess.Popen(words, stdin=subprocess.PIPE, stdout=output, stderr=output):
            time.sleep(run.seconds)
            peak = resident_bytes(cluster.processes[NODES].pid, "VmHWM")
            rebuild_last_node(cluster)
            time.sleep(run.seconds)
        seconds = time.monotonic() - started
        output.seek(0)
        printed = output.read()
        counts = re.search(r"^no error in (\d+) puts and (\d+) scans$", printed, re.MULTILINE)
        if not counts:
            sys.exit(f"the Go client failed: {printed[-1000:]}")
        peaks = [resident_bytes(pid, "VmHWM") for pid in cluster.pids()]
        peaks[-1] = max(peaks[-1], peak)
    return table(["seconds", "puts/s", "scans/s", "peak resident MiB of each node"],
                 [[f"{seconds:.0f}", *(f"{int(count) / seconds:.1f}" for count in counts.groups()),
                   " / ".join(mib(one) for one in peaks)]])


def sustained(run: Run) -> Table:
    keys, minute, seconds = run.pick((1_000_000, 60, 600), (500_000, 20, 130))
    sizes = {"keys": keys, "value_bytes": VALUE_BYTES}
    with run.strata(environment=SHORT_LOGS) as cluster:
        cluster.bench("get", 1, 1, **sizes)
        sustainable = cluster.bench("put", 256, minute, **sizes)["ops_per_second"]
        rate = int(sustainable * LOAD_SHARE)
        load = start_bench(cluster.bench_words("put", 256, seconds, "--rate", str(rate), **sizes))
        time.sleep(minute)
        recovery = rebuild_last_node(cluster)
        if load.poll() is not None:
            sys.exit("the load ended before the node had caught up")
        row = end_bench(load)[-1]
        stalled = metric(cluster, "strata_engine_stalled_seconds_total")
    return table(["sustainable puts/s", "offered", "p50 ms", "p99 ms", "longest gap, ms", "failed",
                  "seconds stalled", "seconds to rebuild"],
                 [[f"{sustainable:,.0f}", f"{rate:,}",
                   *(f"{row[name] / 1000:.0f}" for name in ("p50_us", "p99_us", "longest_gap_us")),
                   row["failures"], f"{stalled:.0f}", f"{recovery:.0f}"]])


def ycsb(run: Run) -> Table:
    count, operations = run.pick((10_000_000, 200_000), (100_000, 10_000))
    built = bench_ycsb.program_and_folder()
    if built is None:
        raise SystemExit("Go is missing")
    rows = []
    with run.strata() as cluster:
        for workload in ("load", *bench_ycsb.WORKLOADS):
            batch = YCSB_LOAD_BATCH if workload == "load" else 1
            # An operation of E reads 50 rows on average.
            share = 10 if workload == "e" else 1
            row = bench_ycsb.measure(*built, cluster, workload, f"recordcount={count}",
                                     f"operationcount={operations // share}", f"batch.size={batch}")
            if row["errors"]:
                sys.exit(f"workload {workload} had errors")
            rows.append([workload.upper() if batch == 1 else workload,
                         f"{row['ops_per_second'] * batch:,.0f}", f"{row['p99_us'] / 1000:.0f}",
                         row["errors"], len(cluster.regions()),
                         mib(max(resident_bytes(pid, "VmHWM") for pid in cluster.pids()))])
    return table(["workload", "operations/s", "p99 ms", "errors", "regions", "peak resident MiB"], rows)
