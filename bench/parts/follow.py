"""The parts of `make bench-data` that measure continuous backups and watches against their targets."""
import contextlib
import json
import os
import pathlib
import signal
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from typing import Any

from bench.harness.clusters import (
    STRATA,
    Strata,
    end_with_parent,
    fresh,
    http,
    idle_cores,
    resident_bytes,
    say,
    strata,
    wait_for,
)
from bench.harness.run import Run
from bench.parts.regions import SLEEP_SECONDS, TARGETS_HEAD, WAIT_SECONDS_MAX, ask, target
from bench.parts.release import RELEASE, Single, dataset, programs
from bench.report.markdown import table

# The default of `backup follow --interval`.
INTERVAL_SECONDS = 10
# How long before the next round the cluster vanishes.
LOSS_MARGIN_SECONDS = 1
# The commands for raw and for transactional keys.
KEY_KINDS = {"raw": ("kv",), "transactional": ("txn", "--api", "v2")}
# CPU time is measured over this many rounds. The load ends a little before the last one begins.
CPU_ROUNDS = 2
CPU_MARGIN_SECONDS = 2
CPU_TURNS = 3
WARM_UP_SECONDS = 5
SCANS = "strata_feed_scan_requests_total"
ROUND_CHANGES = 1000
LOGICAL_BITS = 18

Row = dict[str, Any]
Table = list[str]


def backup_words(cluster: Strata, *words: str) -> list[str]:
    return [STRATA, "--endpoints", cluster.endpoints(), "--format", "json", "backup", *words]


def command(cluster: Strata, *words: str) -> dict[str, Any]:
    """The output of `strata backup`, with its duration and peak memory."""
    started = time.monotonic()
    with subprocess.Popen(backup_words(cluster, *words), stdout=subprocess.PIPE) as process:
        assert process.stdout is not None
        printed = process.stdout.read()
        _, status, usage = os.wait4(process.pid, 0)
    if status != 0:
        sys.exit(f"strata backup {words[0]} failed")
    measured = {"seconds": time.monotonic() - started, "peak_bytes": usage.ru_maxrss << 10}
    return json.loads(printed) | measured


def seconds_of(timestamp: int) -> float:
    """The Unix time of a cluster timestamp. The nodes have this script's clock."""
    return (timestamp >> LOGICAL_BITS) / 1000


def cpu_time(pids: list[int]) -> float:
    """CPU seconds by the clocks of clock_getcpuclockid(3), as /proc counts only whole ticks."""
    return sum(time.clock_gettime(~pid << 3 | 2) for pid in pids)


def total(cluster: Strata, metric: str) -> float:
    pages = (http(cluster.port + node - 1, "/metrics").decode() for node in cluster.processes)
    return sum(float(page.split(f"\n{metric} ")[1].split()[0]) for page in pages)


def figure(name: str, value: str) -> list[str]:
    """A row without a target."""
    return [name, value, "", ""]


def writes(cluster: Strata, kind: str, seconds: int, *flags: str) -> Row:
    row = cluster.bench(kind, 64, seconds, *flags)
    if row["failures"]:
        sys.exit(f"{row['failures']} calls failed: {row['first_error']}")
    return row


@contextlib.contextmanager
def running(words: list[str], stdout: int = subprocess.DEVNULL) -> Iterator[subprocess.Popen[bytes]]:
    with subprocess.Popen(words, stdout=stdout, preexec_fn=end_with_parent) as process:  # noqa: PLW1509
        try:
            yield process
        finally:
            process.kill()


class Follower:
    """A running `strata backup follow`."""

    def __init__(self, cluster: Strata, repository: str, process: subprocess.Popen[bytes]) -> None:
        self.cluster, self.repository, self.process = cluster, repository, process

    def restorable(self) -> float:
        """The latest restorable Unix time, or 0."""
        if self.process.poll() is not None:
            sys.exit(f"the follower exited with {self.process.returncode}")
        words = backup_words(self.cluster, "status", self.repository)
        printed = subprocess.run(words, capture_output=True, check=False).stdout
        return seconds_of(json.loads(printed or "{}").get("restorable_ts") or 0)

    def catch_up(self, pause: float = 0.2) -> None:
        now = time.time()
        wait_for("the follower", lambda: self.restorable() >= now, WAIT_SECONDS_MAX, pause)


@contextlib.contextmanager
def following(cluster: Strata, *flags: str, repository: str = "") -> Iterator[Follower]:
    """A follower whose base is complete. By default, its repository is removed with the cluster."""
    repository = repository or str(cluster.folder / "repository")
    with running(backup_words(cluster, "follow", repository, *flags)) as process:
        follower = Follower(cluster, repository, process)
        follower.catch_up()
        yield follower


def mark_until_worst_moment(follower: Follower, rounds: int) -> float:
    """Writes the time to a key of each kind, through these rounds and until just before the next
    one begins. Returns the highest lag, which includes the duration of a round."""
    restorable, lag = follower.restorable(), 0.0
    deadline = time.monotonic() + WAIT_SECONDS_MAX
    while rounds > 0 or time.time() < restorable + INTERVAL_SECONDS - LOSS_MARGIN_SECONDS:
        for kind in KEY_KINDS.values():
            strata("--endpoints", follower.cluster.endpoints(), *kind, "put", "time", str(time.time()))
        previous, restorable = restorable, follower.restorable()
        lag = max(lag, time.time() - previous)
        if time.monotonic() > deadline:
            sys.exit(f"the rounds are not {INTERVAL_SECONDS} s apart")
        if restorable > previous:
            rounds -= 1
        time.sleep(0.1)
    return lag


def loss(run: Run) -> Table:
    with tempfile.TemporaryDirectory(dir=run.folder) as repository:
        with run.strata() as cluster, following(cluster, repository=repository) as follower:
            flags = run.pick((), ("--rate", "100"))
            with running(cluster.bench_words("txn-put", 64, WAIT_SECONDS_MAX, *flags)) as load:
                lag = mark_until_worst_moment(follower, run.pick(3, 1))
                if load.poll() is not None:
                    sys.exit("the load ended early")
                follower.process.kill()
                for process in cluster.processes.values():
                    process.kill()
                vanished = time.time()
        rows = [target("highest lag of the restorable time, s", lag, 15)]
        with fresh(run.folder, Single) as node:
            node.wait(1)
            command(node, "restore", repository)
            for name, kind in KEY_KINDS.items():
                kept = float(strata("--endpoints", node.endpoints(), *kind, "get", "time"))
                rows.append(target(f"{name} writes lost, s", vanished - kept, 15))
    return table(TARGETS_HEAD, rows)


def cpu_per_write(run: Run, kind: str, program: str, is_followed: bool) -> float:
    """Microseconds on all nodes, from the end of one round to the end of the one that copies the last
    writes. Without a follower, the window is as long, so that both include the same idle time."""
    interval, seconds = run.pick((INTERVAL_SECONDS, CPU_ROUNDS * INTERVAL_SECONDS - CPU_MARGIN_SECONDS), (1, 1))
    with run.strata(program=program) as cluster, contextlib.ExitStack() as stack:
        follower = stack.enter_context(following(cluster, "--interval", f"{interval}s")) if is_followed else None
        writes(cluster, kind, run.pick(WARM_UP_SECONDS, 1))
        scans = 0.0
        if follower:
            follower.catch_up()
            scans = total(cluster, SCANS)
        before, ends = cpu_time(cluster.pids()), time.monotonic() + CPU_ROUNDS * interval
        row = writes(cluster, kind, seconds)
        if follower:
            follower.catch_up()
        time.sleep(max(0, ends - time.monotonic()))
        cost = (cpu_time(cluster.pids()) - before) * 1e6 / row["operations"]
        if follower:
            say(f"  {kind}: {total(cluster, SCANS) - scans:.0f} pages came from scans instead of the journal")
        return cost


def cpu(run: Run) -> Table:
    setups = {"released binary": (programs()[RELEASE], False), "nothing follows": (STRATA, False),
              "a backup follows": (STRATA, True)}
    rows = []
    for kind in ("put", "txn-put"):
        turns = [[cpu_per_write(run, kind, *setup) for setup in setups.values()]
                 for _ in range(run.pick(CPU_TURNS, 1))]
        rows += [figure(f"{kind}, {name}: server CPU per write, us",
                        ", ".join(f"{cost:.1f}" for cost in costs))
                 for name, costs in zip(setups, zip(*turns))]
        released, alone, followed = map(statistics.median, zip(*turns))
        rows += [target(f"{kind}: % more than the released binary", 100 * (alone / released - 1), 1),
                 target(f"{kind}: % more while a backup follows", 100 * (followed / alone - 1), 15)]
    return table(TARGETS_HEAD, rows)


def watch(run: Run) -> Table:
    delays: list[float] = []
    resolved = 0.0

    def read(watcher: subprocess.Popen[bytes]) -> None:
        nonlocal resolved
        assert watcher.stdout
        for event in map(json.loads, watcher.stdout):
            if event["type"] == "put":
                delays.append(1000 * (time.time() - seconds_of(event["ts"])))
            elif event["type"] == "resolved":
                resolved = seconds_of(event["ts"])

    with run.strata() as cluster, ThreadPoolExecutor(1) as pool:
        writes(cluster, "txn-put", 1, "--api", "v1", "--rate", "100")
        words = [STRATA, "--endpoints", cluster.endpoints(), "txn", "watch"]
        with running(words, subprocess.PIPE) as watcher:
            pool.submit(read, watcher)
            wait_for("the watch to begin", lambda: resolved)
            rate = str(run.pick(1000, 100))
            row = writes(cluster, "txn-put", 2 * run.seconds, "--api", "v1", "--rate", rate)
            ended = time.time()
            wait_for("the last commit", lambda: resolved >= ended)
    if len(delays) < row["operations"]:
        sys.exit(f"the watch printed {len(delays)} of {row['operations']} commits")
    if min(delays) < 0:
        sys.exit("the timestamps were ahead of the clock, which hides delay")
    percentiles = statistics.quantiles(delays, n=100)
    return table(TARGETS_HEAD, [figure("commits per second", f"{row['ops_per_second']:,.0f}"),
                                figure("median delay, ms", f"{percentiles[49]:.0f}"),
                                target("p99 delay, ms", percentiles[98], 200)])


def round_cost(run: Run, keys: int) -> list[float]:
    """The medians of the CPU milliseconds of node and follower, and of the records read."""
    def write(numbers: range) -> None:
        file = pathlib.Path(node.folder, "rows.tsv")
        with file.open("w", encoding="ascii") as rows:
            rows.writelines(f"key-{number:09}\t{os.urandom(100).hex()}\n" for number in numbers)
        strata("--endpoints", node.endpoints(), "--timeout", "60", "txn", "import", str(file))
        node.wait_until_quiet()

    costs = []
    with fresh(run.folder, Single) as node:
        node.wait(1)
        write(range(keys))
        with following(node, "--interval", "1s") as follower:
            pids = [*node.pids(), follower.process.pid]
            for turn in range(run.pick(7, 1)):
                # The pause puts all changes into one round, and keeps their writing out of its cost.
                follower.process.send_signal(signal.SIGSTOP)
                write(range(turn, keys, keys // ROUND_CHANGES))
                records, before = total(node, "strata_feed_records_read_total"), cpu_time(pids)
                follower.process.send_signal(signal.SIGCONT)
                follower.catch_up(pause=0.02)
                costs.append((1000 * (cpu_time(pids) - before),
                              total(node, "strata_feed_records_read_total") - records))
    return [statistics.median(column) for column in zip(*costs)]


def rounds(run: Run) -> Table:
    keys = run.pick(100_000, 2000)
    costs = zip(("CPU ms", "records read"), round_cost(run, keys), round_cost(run, 10 * keys))
    return table(TARGETS_HEAD, [
        target(f"{name} per round: {many:,.0f} with {10 * keys:,} keys, {few:,.0f} with {keys:,}",
               many / few, 1.5) for name, few, many in costs])


def idle(run: Run) -> Table:
    def observe(seconds: int) -> list[float]:
        time.sleep(SLEEP_SECONDS)
        cluster.wait_until_quiet()
        # A replica that wakes either falls asleep again, or keeps receiving ticks.
        metrics = [f"strata_store_peer_{name}_total" for name in ("sleeps", "ticks")]
        metrics += [f"strata_feed_{name}_requests_total" for name in ("journal", "scan")]
        before = [total(cluster, metric) for metric in metrics]
        cores = max(idle_cores(cluster.pids(), seconds))
        sleeps, ticks, *reads = (total(cluster, metric) - was for metric, was in zip(metrics, before))
        return [100 * cores, sleeps / seconds, ticks / seconds, sum(reads)]

    count = min(run.pick(10_000, 100), run.regions)
    with run.strata(regions=count) as cluster:
        wait_for("all leaders", lambda: ask(cluster, "status")["healthy"], WAIT_SECONDS_MAX, 1)
        # The first search for locks wakes every region once.
        time.sleep(run.pick(20, SLEEP_SECONDS))
        cpu_alone, sleeps_alone, ticks_alone, _ = observe(run.seconds)
        with following(cluster) as follower:
            percent, sleeps, ticks, reads = observe(run.pick(3, 1) * INTERVAL_SECONDS)
            lag = time.time() - follower.restorable()
    return table(TARGETS_HEAD, [
        target(f"busiest node with {count:,} regions, % of a core ({cpu_alone:.2f} without a backup)",
               percent, 5),
        target("requests that wake a region", reads, 0),
        figure(f"replicas that fall asleep per second, with region 1's ({sleeps_alone:.1f} without a backup)",
               f"{sleeps:.1f}"),
        figure(f"ticks of awake replicas per second ({ticks_alone:.0f} without a backup)", f"{ticks:.0f}"),
        target("lag at the end, s", lag, 15)])


def peak_memory(run: Run, size: int) -> dict[str, int]:
    with tempfile.TemporaryDirectory(dir=run.folder) as repository:
        with fresh(run.folder, Single) as node:
            node.run("fill", dataset("compressible", 4096, size))
            with following(node, repository=repository) as follower:
                node.run("fill", dataset("compressible", 4096, size // 10))
                follower.catch_up()
                peak = resident_bytes(follower.process.pid, "VmHWM")
        for part in ("base", "log"):
            stored = sum(file.stat().st_size for file in pathlib.Path(repository, part).iterdir())
            say(f"  the {part} has {stored / 1e6:,.0f} MB")
        with fresh(run.folder, Single) as node:
            node.wait(1)
            done = command(node, "restore", repository, "--scratch-dir", str(node.folder))
    say(f"  restored {done['keys']:,} keys in {done['seconds']:.0f} s")
    return {"follow": peak, "restore": done["peak_bytes"]}


def memory(run: Run) -> Table:
    most = run.gigabytes or run.pick(10, 0.05)
    return table(TARGETS_HEAD, [
        target(f"`{name}` of {size:g} GB (compressible raw values, one node), peak MiB",
               peak / (1 << 20), 256)
        for size in (most / 10, most) for name, peak in peak_memory(run, int(size * 1e9)).items()])


PARTS = {"follow-loss": loss, "follow-cpu": cpu, "watch": watch, "follow-round": rounds,
         "follow-idle": idle, "follow-memory": memory}
