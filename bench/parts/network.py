"""Measures clusters on distant, slow and lossy links, and beside a flood of writes. Needs root."""
import contextlib
import itertools
import json
import os
import pathlib
import re
import shutil
import statistics
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from typing import Any

from bench.harness import go_load
from bench.harness.clusters import (
    LIBC,
    ONE_REGION,
    STRATA,
    TOP,
    Strata,
    end_with_parent,
    fresh,
    http,
    say,
    wait_for,
)
from bench.harness.run import Run
from bench.report.markdown import table

ZONES = "abc"
REGIONS = 30
SCHEDULER_REGION = 1
NEAR_MS = 2
BUFFER_SECONDS = 0.1
SAMPLE_SECONDS = 5
# The time that a cluster gets to react to its network.
REACTION_SECONDS = 60
RESTARTED_SECONDS = 90
OUTAGE_SECONDS = 30
FLOOD_SECONDS = 20
# For a load that is stopped when another one ends.
UNTIL_STOPPED_SECONDS = 300
BULK_VALUES = 200
# The bounds of a region that is too narrow to receive any of the bulk values.
APART = ("AAAA", "AAAB")
PLACEMENT_TURNS = 9
UNIFORM_SECONDS = 15
MIB = 1 << 20
CLONE_NEWNET = 0x40000000


def encoded(key: str) -> str:
    """The memcomparable encoding of four bytes, in hexadecimal."""
    return f"{key.encode().hex()}00000000fb"


class Router:
    """The router of the process tests, with a site for each zone."""

    def __init__(self, process: subprocess.Popen[str]) -> None:
        assert process.stdin and process.stdout
        self.commands, self.responses = process.stdin, process.stdout
        self.namespaces = dict(zip(ZONES, self.responses.readline().split()))
        if len(self.namespaces) < len(ZONES):
            sys.exit("the router needs root and /dev/net/tun")

    def call(self, verb: str, source: str, target: str, *values: float) -> int:
        print(verb, ZONES.index(source), ZONES.index(target), *values, file=self.commands, flush=True)
        return int(self.responses.readline())

    def shape(self, zones: str, round_trip_ms: int = NEAR_MS, loss: float = 0, mbit: int = 0) -> None:
        """Changes both directions of all links of these zones."""
        rate = mbit * 1e6
        for source, target in itertools.permutations(ZONES, 2):
            if source in zones or target in zones:
                self.call("set", source, target, round_trip_ms * 1000 / 2, loss, rate,
                          rate / 8 * BUFFER_SECONDS, 0)

    @contextlib.contextmanager
    def entered(self) -> Iterator[None]:
        """Moves this script, and the clients that it starts meanwhile, to zone a."""
        def enter(descriptor: int) -> None:
            if LIBC.setns(descriptor, CLONE_NEWNET) != 0:
                sys.exit("cannot enter a network namespace")

        with open("/proc/self/ns/net", "rb") as original, open(self.namespaces["a"], "rb") as zone:
            enter(zone.fileno())
            try:
                yield
            finally:
                enter(original.fileno())

    def carried_bytes(self) -> int:
        return sum(self.call("get", *link) for link in itertools.permutations(ZONES, 2))


class Zoned(Strata):
    """A cluster with one node for each letter of `layout`, which names the node's zone."""

    def __init__(self, folder: pathlib.Path, router: Router, layout: str) -> None:
        # Without splits, every election is a change of leader, and a flood stays in one region.
        super().__init__(folder, REGIONS, ONE_REGION)
        self.router = router
        self.zones = dict(enumerate(layout, 1))
        self.node_count = len(layout)

    def host(self, node: int) -> str:
        return f"10.98.{ZONES.index(self.zones[node])}.1"

    def words(self, node: int) -> list[str]:
        zone = self.zones[node]
        return ["nsenter", f"--net={self.router.namespaces[zone]}", *super().words(node),
                "--insecure", "--replicas", "3", "--labels", f"zone={zone}"]

    def endpoints(self) -> str:
        """Clients try the nodes of their own zone first."""
        return ",".join(sorted(map(self.endpoint, self.zones)))

    def get(self, node: int, path: str) -> str:
        return http(self.port + node - 1, path, host=self.host(node)).decode()

    def healthy(self, node: int) -> bool:
        return self.get(node, "/readyz") is not None

    def run(self, command: str, check: bool = True) -> subprocess.CompletedProcess[str]:
        return subprocess.run([STRATA, "--endpoints", self.endpoints(), *command.split()],
                              check=check, capture_output=True, text=True)

    def status(self) -> Any:
        return wait_for("the status",
                        lambda: json.loads(self.run("status --format json", check=False).stdout))

    def leaders_outside(self, zones: str) -> list[int]:
        """The regions, including the scheduler's, that have no leader in these zones."""
        leaders = {region["region_id"]: region["leader_store_id"] for region in self.regions()}
        leaders[SCHEDULER_REGION] = self.status()["scheduler_store_id"]
        return [region for region, node in leaders.items() if not node or self.zones[node] not in zones]

    def region_of(self, key: str) -> int:
        before = [region for region in self.regions() if region["start_key_hex"] <= encoded(key)]
        return max(before, key=lambda region: region["start_key_hex"])["region_id"]

    def elections(self) -> int:
        pages = "".join(self.get(node, "/metrics") for node in self.zones)
        counts = re.findall(r"^strata_store_elections_won_total (\d+)$", pages, re.MULTILINE)
        assert len(counts) == self.node_count
        return sum(map(int, counts))


@contextlib.contextmanager
def zoned(directory: pathlib.Path, layout: str) -> Iterator[Zoned]:
    """Starts a cluster in new namespaces, with this script in zone a."""
    with subprocess.Popen([directory / "router", str(len(ZONES))], stdin=subprocess.PIPE,
                          stdout=subprocess.PIPE, text=True) as process:
        router = Router(process)
        router.shape(ZONES)
        with router.entered(), fresh(directory, lambda folder: Zoned(folder, router, layout)) as cluster:
            # If a raw load came first, API v1 would refuse transactions.
            wait_for("transactions", lambda: cluster.run("cluster set api-v1 transactional"))
            yield cluster
            if logs := os.environ.get("LOGS"):
                kept = pathlib.Path(logs, cluster.folder.name)
                kept.mkdir(parents=True)
                for log in cluster.folder.glob("*.out"):
                    shutil.copy(log, kept)
                say(f"  the logs of the nodes are in {kept}")


class Load(contextlib.AbstractContextManager["Load"]):
    """A load of client-go that is ready to start. Leaving the context verifies its data."""

    def __init__(self, cluster: Zoned, flags: str, seconds: int) -> None:
        self.flags = flags
        self.process = subprocess.Popen(
            [go_load.program(), "-endpoints", cluster.endpoints(), "-seconds", str(seconds),
             *flags.split()], stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True,
            preexec_fn=end_with_parent)  # noqa: PLW1509 (this script has no threads)
        self.read_line()

    def __exit__(self, error: object, *_: object) -> None:
        if error:
            self.process.kill()
        self.process.communicate()
        if self.process.returncode != 0 and not error:
            sys.exit(f"the load's verification failed: {self.flags}")

    def read_line(self) -> str:
        assert self.process.stdout
        return self.process.stdout.readline() or sys.exit(f"the load failed: {self.flags}")

    def start_or_stop(self) -> None:
        print(file=self.process.stdin, flush=True)

    def result(self) -> go_load.Row:
        return json.loads(self.read_line())

    def run_beside(self, *others: "Load") -> list[go_load.Row]:
        """Runs all loads until this one ends."""
        for load in (self, *others):
            load.start_or_stop()
        result = self.result()
        for load in others:
            load.start_or_stop()
        return [result, *(load.result() for load in others)]


def rate(cluster: Zoned, flags: str, seconds: int = SAMPLE_SECONDS) -> float:
    with cluster.router.entered(), Load(cluster, flags, seconds) as load:
        load.start_or_stop()
        return load.result()["ops_per_second"]


def seconds_until(condition: Callable[[], object], limit: int = REACTION_SECONDS) -> float | None:
    """Returns None after `limit` seconds, because a missed target is a result, not an error."""
    began = time.monotonic()
    try:
        wait_for("a reaction", condition, limit, pause=1)
    except RuntimeError:
        return None
    return time.monotonic() - began


def far_zone(directory: pathlib.Path) -> str:
    def state() -> str:
        return (f"{len(cluster.leaders_outside('ab'))} of {REGIONS + 1} leaders far, "
                f"{rate(cluster, '-kind create'):.0f} files/s")

    # In a new cluster, node 1 leads the scheduler and the region of the files.
    with zoned(directory, "cab") as cluster:
        cluster.router.shape("c", round_trip_ms=60)
        seconds = seconds_until(lambda: not cluster.leaders_outside("ab")) or REACTION_SECONDS
        before = state()
        for node in cluster.zones:
            cluster.processes[node].terminate()
            cluster.processes[node].wait()
            cluster.start(node)
            cluster.wait(node)
        # The wait is fixed, because balancing could return leaders to the far zone at any time.
        time.sleep(RESTARTED_SECONDS)
        return f"after {seconds:.0f} s: {before}; after a rolling restart: {state()}"


def leader_zone(directory: pathlib.Path) -> str:
    """Samples alternate, because the machine's speed drifts. Each placement has its own cluster,
    because a manual transfer pins a leader for ten minutes."""
    def transfer_leaders() -> bool:
        regions = manual.leaders_outside("a")
        for region in regions:
            manual.run(f"region transfer-leader {region} --to 2")
        return not regions

    with contextlib.ExitStack() as stack:
        default = stack.enter_context(zoned(directory, "cab"))
        manual = stack.enter_context(zoned(directory, "cab"))
        wait_for("all leaders in zone a", transfer_leaders)
        rates: dict[Zoned, list[float]] = {default: [], manual: []}
        is_supported = "leader-zone" in manual.run("cluster set --help").stdout
        if is_supported:
            automatic = stack.enter_context(zoned(directory, "cab"))
            wait_for("the setting", lambda: automatic.run("cluster set leader-zone a"))
            seconds = seconds_until(lambda: not automatic.leaders_outside("a"))
            say(f"  seconds until all leaders were in zone a: {seconds}")
            rates[automatic] = []
        for turn in range(PLACEMENT_TURNS):
            for cluster in reversed(rates) if turn % 2 else iter(rates):
                rates[cluster].append(rate(cluster, "-kind create", 1))
    say(f"  samples: {[list(map(round, samples)) for samples in rates.values()]}")
    median = {cluster: statistics.median(samples) for cluster, samples in rates.items()}
    text = f"{median[default]:.0f} files/s; {median[manual]:.0f} with leaders moved to the client by hand"
    if not is_supported:
        return f"{text}; `leader-zone` unsupported"
    return f"{text}; {median[automatic] / median[manual]:.2f} of that with `leader-zone`"


def recovery(directory: pathlib.Path, round_trip_ms: int, loss: float) -> str:
    puts = "-kind uniform -clients 4 -value-bytes 256"
    with zoned(directory, "abc") as cluster:
        before = rate(cluster, puts)
        cluster.router.shape("c", round_trip_ms, loss)
        began = time.monotonic()
        while True:
            share = rate(cluster, puts) / before
            seconds = time.monotonic() - began
            is_named = "links of node 3" in cluster.run("why", check=False).stdout
            if (share >= 0.7 and is_named) or seconds + SAMPLE_SECONDS > REACTION_SECONDS:
                return (f"{100 * share:.0f} % of {before:.0f} puts/s after {seconds:.0f} s, "
                        f"node {'named' if is_named else 'not named'} by `why`")


def bad_links(directory: pathlib.Path) -> str:
    return f"delay: {recovery(directory, 300, 0)}; loss: {recovery(directory, NEAR_MS, 0.1)}"


def bulk(directory: pathlib.Path) -> str:
    flags = f"-kind uniform -clients 64 -value-bytes {MIB} -operations {BULK_VALUES}"
    with zoned(directory, "abc") as cluster, contextlib.ExitStack() as stack:
        keys = " ".join(f"--key={encoded(key)}" for key in APART)
        cluster.run(f"region split {cluster.region_of(APART[0])} --hex {keys}")

        def is_balanced() -> bool:
            leaders = [region["leader_store_id"] for region in cluster.regions()]
            counts = [leaders.count(node) for node in cluster.zones]
            return sum(counts) == REGIONS + len(APART) and max(counts) - min(counts) <= 1

        # The split makes the scheduler transfer a leader, which would count as an election.
        wait_for("balanced leaders", is_balanced, REACTION_SECONDS, pause=1)
        load, *neighbours = (stack.enter_context(Load(cluster, one, UNTIL_STOPPED_SECONDS))
                             for one in (flags, "-kind optimistic", f"-kind optimistic -prefix {APART[0]}"))
        router = cluster.router
        router.shape(ZONES, round_trip_ms=20, mbit=100)
        elections, carried = cluster.elections(), router.carried_bytes()
        puts, shared, apart = load.run_beside(*neighbours)

        def is_drained() -> bool:
            before = router.carried_bytes()
            time.sleep(1)
            return router.carried_bytes() - before < MIB

        # A put needs only one follower, so the other's copy may still be in flight.
        wait_for("idle links", is_drained)
        elections, carried = cluster.elections() - elections, router.carried_bytes() - carried
        # Fast links shorten the verification.
        router.shape(ZONES)
        return (f"done in {puts['seconds']:.0f} s; {elections} elections; "
                f"{carried / (BULK_VALUES * MIB):.1f} bytes between zones per byte; slowest transfer "
                f"{shared['max_us'] / 1e6:.1f} s in the same regions, {apart['max_us'] / 1e6:.1f} s in another")


def uniform(directory: pathlib.Path) -> str:
    def outcome(round_trip_ms: int, loss: float) -> str:
        with (zoned(directory, "abc") as cluster,
              Load(cluster, "-kind uniform -clients 4 -value-bytes 256", UNIFORM_SECONDS) as load):
            before = cluster.elections()
            cluster.router.shape(ZONES, round_trip_ms, loss)
            [puts] = load.run_beside()
            # Over bad links, reading the metrics could time out.
            cluster.router.shape(ZONES)
            return f"{cluster.elections() - before} elections, {puts['ops_per_second']:.0f} puts/s"

    return f"delay: {outcome(300, 0)}; loss: {outcome(NEAR_MS, 0.05)}"


def lost_zone(directory: pathlib.Path) -> str:
    def is_moving() -> bool:
        spreads = ({cluster.zones[peer["store_id"]] for peer in region["peers"]}
                   for region in cluster.regions())
        return any(zones != set(ZONES) for zones in spreads) or cluster.status()["scheduling"]["running"]

    # The large zone is c, so that the clients survive it.
    with zoned(directory, "cccab") as cluster:
        wait_for("a replica in each zone", lambda: seconds_until(is_moving, SAMPLE_SECONDS) is None,
                 3 * REACTION_SECONDS, pause=1)
        claim = re.findall(r"^survives: .*", cluster.run("status", check=False).stdout, re.MULTILINE)

        def serves() -> object:
            # The transaction needs the scheduler, and the scan needs every region.
            return cluster.run("txn put key value --timeout 2") and cluster.run("kv scan --timeout 2")

        wait_for("service before the outage", serves)
        cluster.router.shape("c", loss=1)
        seconds = seconds_until(serves, OUTAGE_SECONDS)
        # Connected nodes shut down faster.
        cluster.router.shape("c")
        outcome = f"service continues after {seconds:.1f} s" if seconds else f"no service in {OUTAGE_SECONDS} s"
        say(f"  the status before: {claim}")
        return outcome


def flood(directory: pathlib.Path) -> str:
    # In a new cluster, the two prefixes are in different regions with the same leader.
    light = "-kind optimistic -prefix A"
    heavy = f"-kind uniform -prefix a -clients 512 -value-bytes {64 << 10}"
    with zoned(directory, "aaa") as cluster:
        alone = rate(cluster, light)
        with (Load(cluster, light, UNTIL_STOPPED_SECONDS) as neighbour,
              Load(cluster, heavy, FLOOD_SECONDS) as load):
            puts, transfers = load.run_beside(neighbour)
    return (f"{transfers['ops_per_second']:.1f} transfers/s ({alone:.0f} alone); "
            f"p99 {transfers['p99_us'] / 1000:.0f} ms; the flood {puts['ops_per_second']:.0f} puts/s")


# The measurement, situation and target of each row.
ROWS = {
    "far-zone": (far_zone, "two zones 2 ms apart, a third at 60 ms",
                 "no far leader, also 90 s after a rolling restart"),
    "leader-zone": (leader_zone, "three zones 2 ms apart", "0.9 of placement by hand"),
    "bad-links": (bad_links, "one node's links at 300 ms, or with 10 % loss",
                  "70 % within a minute; `why` names the node"),
    "bulk": (bulk, "200 values of 1 MiB at 100 Mbit/s and 20 ms",
             "no election; 3.6; under 2 s"),
    "lost-zone": (lost_zone, "the largest zone of 3+1+1 nodes is lost", "it continues"),
    "flood": (flood, "one client's transfers beside 512 writers of 64 KiB in another region",
              "7 times the transfers of 0.5.0; p99 under 300 ms; 85 % of the puts of 0.5.0"),
    "uniform": (uniform, "all links at 300 ms, or with 5 % loss", "no election"),
}


def measure(name: str, run: Run) -> list[str]:
    # Go may download modules, which is impossible inside a zone.
    go_load.program()
    subprocess.run(["cc", "-O2", "-Wall", "-o", run.folder / "router",
                    TOP / "tests/src/network/router.c"], check=True)
    return [ROWS[name][0](run.folder)]


def targets_table(names: list[str], parts: dict[str, go_load.Row]) -> list[str]:
    return table(["situation", "measured", "target"],
                 [[ROWS[name][1], parts[name]["lines"][0] if name in parts else "failed", ROWS[name][2]]
                  for name in names])
