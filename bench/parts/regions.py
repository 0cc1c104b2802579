"""The parts with many regions: idle ones, and ones that merge."""
import json
import math
import os
import statistics
import subprocess
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from typing import Any, NamedTuple

from bench.harness.clusters import (
    NODES,
    Strata,
    end_bench,
    http,
    idle_cores,
    resident_bytes,
    say,
    start_bench,
    strata,
    wait_for,
)
from bench.harness.run import Run
from bench.report.markdown import table

FEWEST_REGIONS = 6
COUNTS = (FEWEST_REGIONS, 10_000)
FIRST_READ_REGIONS = 1000
# The number of regions that one split produces, and the number of concurrent splits.
SPLIT_PARTS = 17
CONCURRENT_SPLITS = 32
# Regions sleep after this long without requests.
SLEEP_SECONDS = 5
# Requests per second that leave a region asleep when the next one reaches it.
SLEEPING_RATE = 20
WAIT_SECONDS_MAX = 600
TARGETS_HEAD = ["figure", "result", "target", ""]

MERGE_DELAY_SECONDS = 10
# A region's size counts only flushed data, so small regions need a small memtable.
MERGING = {"STRATA_STORE_REGION_SPLIT_SIZE": "128KiB", "STRATA_STORE_REGION_SPLIT_LOAD": "0",
           "STRATA_STORAGE_WRITE_BUFFER_SIZE": "256KiB",
           "STRATA_SCHEDULER_MERGE_DELAY": f"{MERGE_DELAY_SECONDS}s"}
# The prefix of the queue's keys, far from those of `--single-region`.
QUEUE = "z"
QUEUE_VALUE_BYTES = 4096
# The jobs that the queue gains in a second, which fill about two regions, and its backlog.
QUEUE_JOBS = 48
QUEUE_BACKLOG_SECONDS = 10
EMPTIED_SECONDS_MAX = 300
EMPTIED_LEFT_MAX = 10

Row = dict[str, Any]


class Figures(NamedTuple):
    """The results for one number of regions. Each is that of the worst node."""

    regions: int
    cpu_percent: float
    resident_mib: float
    status_seconds: float
    busy_failover_seconds: float
    idle_failover_seconds: float
    all_led_seconds: float
    restart_seconds: float


def ask(cluster: Strata, *words: str) -> Any:
    return json.loads(strata("--endpoints", cluster.endpoints(), "--format", "json", *words))


def timed(action: Callable[[], object]) -> float:
    started = time.monotonic()
    action()
    return time.monotonic() - started


def bounds(region: Row) -> range:
    """The region's range, by the first four bytes of its keys."""
    keys = region["start_key_hex"], region["end_key_hex"] or "ffffffff"
    return range(*(int(key[:8].ljust(8, "0"), 16) for key in keys))


def split_evenly(cluster: Strata, region: Row, missing: int) -> None:
    span, parts = bounds(region), min(missing + 1, SPLIT_PARTS)
    # Each key is the memcomparable encoding of four bytes.
    keys = [f"--key={span[len(span) * part // parts]:08x}00000000fb"
            for part in range(1, parts)]
    try:
        ask(cluster, "--timeout", "60", "region", "split", str(region["region_id"]), "--hex", *keys)
    except subprocess.CalledProcessError:
        say(f"  region {region['region_id']} was not split")


def split_into(cluster: Strata, count: int) -> None:
    """Splits the widest regions until there are this many."""
    def width(region: Row) -> int:
        return len(bounds(region))

    def has_all() -> bool:
        regions = sorted(cluster.regions(), key=width, reverse=True)
        missing = range(count - len(regions), 0, 1 - SPLIT_PARTS)
        regions = [region for region in regions if width(region) >= SPLIT_PARTS]
        with ThreadPoolExecutor(CONCURRENT_SPLITS) as pool:
            list(pool.map(lambda region, more: split_evenly(cluster, region, more),
                          regions, missing))
        return not missing

    wait_for(f"{count} regions", has_all, 6 * WAIT_SECONDS_MAX, pause=SLEEP_SECONDS)


def are_led_without(cluster: Strata, victim: int) -> bool:
    pages = (http(cluster.port + node - 1, "/debug/regions?grouped")
             for node in range(1, NODES + 1) if node != victim)
    return all(group["leader"] not in (None, victim)
               for page in pages for group in json.loads(page)["groups"])


def fail_over(cluster: Strata) -> tuple[float, float, float, float]:
    """Kills and restarts the leader of a busy region. Returns the last four `Figures`."""
    regions = cluster.regions()
    load = start_bench(cluster.bench_words("put", 16, 10, "--single-region", keys=1000))
    # Its first progress line shows that the writes have begun.
    load.stderr.readline()
    victim = ask(cluster, "region", "show", str(regions[0]["region_id"]))["leader"]["store_id"]
    # Regions elect in the order of their IDs, so the one with the highest ID would wait longest.
    idle = max(regions[1:], key=lambda one: (one["leader_store_id"] == victim, one["region_id"]))
    key = idle["start_key_hex"] + "00"
    others = ",".join(cluster.endpoint(node) for node in range(1, NODES + 1) if node != victim)
    cluster.kill(victim)
    killed = time.monotonic()
    strata("--endpoints", others, "--timeout", "60", "kv", "--hex", "put", key, "01")
    first_put = time.monotonic() - killed
    wait_for("all leaders", lambda: are_led_without(cluster, victim), WAIT_SECONDS_MAX)
    all_led = time.monotonic() - killed
    gap = end_bench(load)[-1]["longest_gap_us"] / 1e6
    started = time.monotonic()
    cluster.start(victim)
    wait_for("the restarted node", lambda: cluster.healthy(victim) and strata(
        "--endpoints", cluster.endpoint(victim), "kv", "--hex", "get", key), WAIT_SECONDS_MAX)
    return gap, first_put, all_led, time.monotonic() - started


def slowest_overview(cluster: Strata) -> float:
    """The median time of the slowest command or page that describes the whole cluster."""
    calls = [partial(ask, cluster, command) for command in ("status", "why")]
    calls += [partial(http, cluster.port + node, path)
              for node in range(NODES) for path in ("/", "/metrics", "/readyz")]
    return max(statistics.median(timed(call) for _ in range(3)) for call in calls)


def measure(run: Run, count: int) -> Figures:
    """The largest cluster gets its regions by splits, and the others by bootstrap."""
    first = count if count < run.regions else max(FEWEST_REGIONS, math.ceil(count / SPLIT_PARTS))
    with run.strata(regions=first) as cluster:
        say(f"  {count:,} regions after {timed(lambda: split_into(cluster, count)):.0f} s")
        wait_for("all leaders", lambda: ask(cluster, "status")["healthy"], WAIT_SECONDS_MAX, 1)
        cluster.wait_until_quiet()
        # The first search for locks wakes every region once.
        time.sleep(run.pick(20, SLEEP_SECONDS))
        cluster.wait_until_quiet()
        cpu = max(idle_cores(cluster.pids(), 6 * run.seconds))
        resident = max(resident_bytes(pid) for pid in cluster.pids())
        status = slowest_overview(cluster)
        figures = Figures(count, cpu * 100, resident / (1 << 20), status, *fail_over(cluster))
    say(f"  {figures}")
    return figures


def first_read_ratio(run: Run, count: int) -> float:
    """The median latency of a get on a sleeping region, as a ratio to that of a put."""
    def median_us(kind: str, seconds: int, *flags: str) -> float:
        time.sleep(SLEEP_SECONDS)
        row = cluster.bench(kind, 1, seconds, "--rate", str(SLEEPING_RATE), *flags, keys=count)
        return float(dict(row["latency_us"])[50.0])

    with run.strata(regions=count) as cluster:
        cluster.bench("get", 1, 1, keys=count)
        # A load of puts first searches all regions for other keys, which wakes them. It runs so much
        # longer that its median is still that of sleeping regions.
        return median_us("get", run.seconds, "--loaded") / median_us("put", run.seconds + 10 * SLEEP_SECONDS)


def target(name: str, value: float, limit: float, is_minimum: bool = False) -> list[str]:
    is_met = value >= limit if is_minimum else value <= limit
    return [name, f"{value:.2f}", f"{'≥' if is_minimum else '≤'} {limit:g}",
            "met" if is_met else "missed"]


def sleeping(run: Run) -> list[str]:
    counts = [count for count in COUNTS if count < run.regions] + [run.regions]
    rows = [measure(run, count) for count in counts]
    few, most = rows[0], rows[-1]
    many = next((row for row in rows if row.regions == COUNTS[-1]), most)
    targets = [
        target(f"CPU with {many.regions:,} idle regions, relative to six regions",
               many.cpu_percent / few.cpu_percent, 2),
        target(f"CPU with {most.regions:,} idle regions, % of a core", most.cpu_percent, 5),
        target("memory per region, KiB",
               (most.resident_mib - few.resident_mib) * 1024 / most.regions, 6),
        target("slowest of `status`, `why` and the HTTP pages, s", most.status_seconds, 1),
        target("restart of the killed node, s", most.restart_seconds, 15),
        target("from the kill until the busy region accepts writes, s",
               most.busy_failover_seconds, 1.5),
        target("until an idle region accepts a write, s", most.idle_failover_seconds, 1.5),
        target("until every region has a leader, s", most.all_led_seconds, 30),
        target("latency of a get on an idle region, relative to a put",
               first_read_ratio(run, min(FIRST_READ_REGIONS, run.regions)), 1)]
    return list(table(TARGETS_HEAD, targets))


def job_key(job: int) -> str:
    return f"{QUEUE}{job:07x}"


def enqueue(cluster: Strata, jobs: range) -> None:
    lines = "".join(f"{job_key(job)}\t{os.urandom(QUEUE_VALUE_BYTES // 2).hex()}\n" for job in jobs)
    file = cluster.folder / "jobs.tsv"
    file.write_text(lines, encoding="ascii")
    strata("--endpoints", cluster.endpoints(), "--timeout", "60", "kv", "import", str(file))


def dequeue(cluster: Strata, end: int) -> None:
    strata("--endpoints", cluster.endpoints(), "--timeout", "60", "kv", "delete-range", QUEUE,
           job_key(end))


def queue_regions(cluster: Strata) -> int:
    prefix = QUEUE.encode().hex()
    return 1 + sum(region["start_key_hex"].startswith(prefix) for region in cluster.regions())


def emptied(run: Run) -> list[list[str]]:
    count, jobs = min(1000, run.regions), 0

    def p99_elsewhere() -> float:
        row = cluster.bench("put", 16, run.seconds, "--single-region", "--rate", "200", keys=100,
                            value_bytes=16)
        return float(row["p99_us"])

    def has_enough() -> bool:
        nonlocal jobs
        missing = count - queue_regions(cluster)
        if missing > 0:
            more = QUEUE_JOBS * min(missing // 4 + 1, 20)
            enqueue(cluster, range(jobs, jobs + more))
            jobs += more
        return missing <= 0

    with run.strata(environment=MERGING) as cluster:
        wait_for(f"{count} regions", has_enough, WAIT_SECONDS_MAX, pause=0.5)
        time.sleep(MERGE_DELAY_SECONDS)
        cluster.wait_until_quiet()
        count = queue_regions(cluster)
        before = statistics.median(p99_elsewhere() for _ in range(3))
        dequeue(cluster, jobs)
        started, during = time.monotonic(), [p99_elsewhere()]
        end = started + EMPTIED_SECONDS_MAX
        while queue_regions(cluster) > EMPTIED_LEFT_MAX and time.monotonic() < end:
            during.append(p99_elsewhere())
        seconds, left = time.monotonic() - started, queue_regions(cluster)
    return [target(f"left of {count:,} emptied regions after {seconds:.0f} s", left,
                   EMPTIED_LEFT_MAX),
            target("p99 elsewhere, ratio to before", statistics.median(during) / before, 2)]


def advancing_queue(run: Run) -> list[str]:
    """Compares the highest region counts in the last two thirds of the run."""
    seconds, counts = run.pick(180 * run.seconds, 90), []
    with run.strata(environment=MERGING) as cluster:
        started = time.monotonic()
        for second in range(seconds):
            enqueue(cluster, range(second * QUEUE_JOBS, (second + 1) * QUEUE_JOBS))
            dequeue(cluster, max(second - QUEUE_BACKLOG_SECONDS, 0) * QUEUE_JOBS)
            counts.append(queue_regions(cluster))
            time.sleep(max(started + second + 1 - time.monotonic(), 0))
    middle, last = max(counts[seconds // 3:2 * seconds // 3]), max(counts[2 * seconds // 3:])
    return target(f"growth of a queue's {last} regions in the last third of {seconds} s",
                  last / middle, 1.2)


def merges(run: Run) -> list[str]:
    return table(TARGETS_HEAD, [*emptied(run), advancing_queue(run)])
