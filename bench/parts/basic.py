"""The parts that measure raw calls, startup and failover. Rows are results of `strata bench`."""
import signal
import subprocess
import sys
import time

from bench.harness import counters
from bench.report.bounds import median_of
from bench.harness.clusters import (
    ONE_REGION, STRATA, STRATA_PORT, bench_words,
    end_bench, end_with_parent, idle_cores, resident_bytes, run_bench, say,
    start_bench, wait_for)

CLIENTS = (1, 256)
# Batches and scans: clients, and keys in each request.
MANY_CLIENTS = 16
BATCH = 64
SCAN = 1000
# Rounds with a killed leader, for each system; writers, seconds until the kill, seconds of a round.
KILLS = 5
WRITERS = 16
KILL_AFTER = 2
KILL_ROUND = 8
# The kinds of raft engine, the default first.
RAFT_ENGINES = ("rocksdb", "log")
# Turns in which all puts and gets are measured, each run for a third of the given seconds.
THROUGHPUT_TURNS = 3
# Numbers of regions that are compared. None: all keys in one region of a default cluster.
LAYOUTS = (None, 8, 64, 512)


def startup(run):
    """Time until `strata up` serves on an empty folder; CPU time and memory of an idle node."""
    idle = run.pick(10, 2)
    up = subprocess.Popen(
        [STRATA, "up", "--data-dir", str(run.folder / "up"), "--port", str(STRATA_PORT)],
        stdout=subprocess.PIPE, stderr=subprocess.DEVNULL, text=True, preexec_fn=end_with_parent)
    try:
        pids, ready = [], None
        for line in up.stdout:
            if " pid " in line:
                pids.append(int(line.split()[-1]))
            if line.startswith("cluster ready in "):
                ready = int(line.split()[3])
                break
        if ready is None:
            sys.exit("`strata up` did not become ready")
        time.sleep(idle)
        cores = idle_cores(pids, idle)
        resident = max(resident_bytes(pid) for pid in pids)
    finally:
        up.send_signal(signal.SIGINT)
        up.wait()
    return {"ready_ms": ready, "idle_cpu_cores": sum(cores) / len(cores),
            "idle_resident_bytes": resident}


def throughput(run):
    """Puts and gets of both systems at each number of clients. Measured in turns,
    as a machine's speed changes from one minute to the next. Each row is that of its median turn."""
    number, seconds = run.pick((THROUGHPUT_TURNS, max(1, run.seconds // 3)), (1, run.seconds))
    turns = [throughput_turn(run, seconds) for _ in range(number)]
    return {"rows": [median_turn(rows) for rows in zip(*turns)],
            "turns": [[row["ops_per_second"] for row in rows] for rows in turns]}


def median_turn(rows):
    """The turn with the median speed, but with the errors and wrong answers of all turns and the largest
    memory of any."""
    found = dict(median_of(rows, lambda row: row["ops_per_second"]))
    for count in ("errors", "wrong_answers"):
        found[count] = sum(row[count] for row in rows)
    if found.get("servers"):
        most = max((row["servers"]["resident_bytes"] for row in rows), key=max)
        found["servers"] = found["servers"] | {"resident_bytes": most}
    return found


def throughput_turn(run, seconds):
    """Each row once."""
    rows = []
    for made in run.both():
        with made as cluster:
            rows += puts_and_gets(cluster, seconds)
    return rows


def noop(seconds, **sizes):
    """Puts and gets on the no-op server, which answers from constants."""
    words = bench_words("noop", seconds, "--clients", str(CLIENTS[-1]), **sizes)
    return [row | {"asked": "all"} for row in run_bench(words)]


def puts_and_gets(cluster, seconds, numbers=CLIENTS, **sizes):
    """Puts, then gets of the same keys, at each number of clients. StrataKV's client finds
    the leaders by itself. etcd is measured twice: with requests to all nodes in turn, as its own
    client sends them, and to the leader alone, which saves a hop."""
    rows = []
    for kind in ("put", "get"):
        for asked in ("all",) if cluster.name == "strata" else ("all", "leader"):
            for clients in numbers:
                endpoints = None
                if asked == "leader":
                    endpoints = cluster.endpoint(wait_for("a leader", cluster.leader))
                # The first run of gets writes the keys, before its clock starts.
                first = asked == "all" and clients == numbers[0]
                more = ["--loaded"] if kind == "get" and not first else []
                row = counted(cluster, kind, clients, seconds, *more, endpoints=endpoints, **sizes)
                rows.append(row | {"asked": asked})
    return rows


def counted(cluster, kind, *words, **more):
    """A run; for puts into StrataKV with the counters of `counters.py`."""
    if kind != "put" or cluster.name != "strata":
        return cluster.bench(kind, *words, **more)
    before = counters.scrape(cluster)
    row = cluster.bench(kind, *words, **more)
    return row | {"counts": counters.between(before, counters.scrape(cluster))}


def large_gets(run):
    """Gets over a million keys on both systems. Requests to etcd go to its leader."""
    keys = run.pick(1_000_000, 100_000)
    rows = []
    for made in run.both():
        with made as cluster:
            cluster.load_small_values(keys)
            leader = cluster.endpoint(cluster.leader()) if cluster.name == "etcd" else None
            rows.append(cluster.get_small_values(keys, run.seconds, leader))
    return {"rows": rows}


def engines(run):
    """Puts with each kind of raft engine; the median of several turns."""
    turns = [engines_turn(run) for _ in range(run.pick(THROUGHPUT_TURNS, 1))]
    return {"rows": [median_turn(rows) for rows in zip(*turns)]}


def engines_turn(run):
    rows = []
    for engine in RAFT_ENGINES:
        with run.strata(environment={"STRATA_STORAGE_RAFT_ENGINE": engine}) as cluster:
            rows += [cluster.bench("put", clients, max(1, run.seconds // 2)) |
                     {"raft_engine": engine} for clients in CLIENTS]
    return rows


def batch(run):
    """Batches, and single puts and gets to compare them with."""
    with run.strata() as cluster:
        rows = []
        for kind in ("put", "get"):
            rows.append(cluster.bench(kind, CLIENTS[-1], run.seconds))
            # The single gets have written the keys.
            more = ["--loaded"] if kind == "get" else []
            rows.append(cluster.bench(f"batch-{kind}", MANY_CLIENTS, run.seconds, "--batch",
                                      str(BATCH), *more))
        return {"rows": rows}


def scan(run):
    """Scans of a cluster, and the iterator of an engine over as many keys."""
    with run.strata() as cluster:
        rows = [cluster.bench("scan", MANY_CLIENTS, run.seconds, "--limit", str(SCAN))]
    return {"rows": rows + run_bench(bench_words(
        "iterator", run.seconds, "--limit", str(SCAN), "--dir", str(run.folder)))}


def regions(run):
    """The same load on one region and on more and more regions, each time on an empty folder. In two
    turns, so that a slow minute of the machine does not hit one layout alone."""
    rows = []
    for _ in range(run.pick(2, 1)):
        for layout in LAYOUTS:
            with run.strata(environment=ONE_REGION, regions=layout) as cluster:
                more = ["--single-region"] if layout is None else []
                for kind in ("put", "get"):
                    row = counted(cluster, kind, CLIENTS[-1], run.seconds, *more)
                    rows.append(row | {"layout": layout or 1})
    return {"rows": rows}


def leader_kills(run):
    """The longest time without an acknowledgement to steady writers in one region whose leader is killed,
    in each round; both systems."""
    found = {}
    for made in run.both():
        with made as cluster:
            rounds = found.setdefault(cluster.name, [])
            for _ in range(run.pick(KILLS, 3)):
                words = cluster.bench_words("put", WRITERS, KILL_ROUND, "--single-region",
                                            keys=1000)
                load = start_bench(words)
                time.sleep(KILL_AFTER)
                victim = wait_for("a leader", cluster.leader)
                cluster.kill(victim)
                row = end_bench(load)[-1]
                rounds.append({name: row[name] for name in (
                    "longest_gap_us", "errors", "wrong_answers", "operations", "command")})
                say(f"  {cluster.name} kill {len(rounds)}: longest gap "
                    f"{row['longest_gap_us'] / 1e6:.2f} s")
                cluster.start(victim)
                cluster.wait(victim)
    return {"rounds": found}
