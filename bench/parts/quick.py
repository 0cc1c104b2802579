"""The part of `make bench-quick`: ratios of speeds, beside those in bench/benchmarks.json.

Ratios: StrataKV over all its regions, etcd (the faster of asking all its nodes and its leader
alone) and the no-op server, with 256 clients and short runs. Short runs on a shared machine
differ by 10 % and more, so ratios are printed and not judged; `make bench` judges its own.
"""
from bench.instructions import hot_paths
from bench.report.bounds import MOST_CLIENTS, failures, speed_ratio
from bench.parts.basic import noop, puts_and_gets

# Fewer keys than `make bench` has: the keys that gets read are written before.
KEYS = 20_000


def measure(run):
    """Rows of all three servers, as the part `throughput` of `make bench` has them."""
    rows = []
    for made in run.both():
        with made as cluster:
            rows += puts_and_gets(cluster, run.seconds, [MOST_CLIENTS], keys=KEYS)
    part = {"rows": rows + noop(run.seconds, keys=KEYS),
            "before": hot_paths.read_results().get("ratios", {})}
    if run.updates and not failures(part):
        hot_paths.write_part("ratios", ratios(part))
    return part


def ratios(part):
    """StrataKV's operations a second over those of the others, by what is compared."""
    return {f"{kind}s, {MOST_CLIENTS} clients, against {title}":
            round(speed_ratio(part, kind, MOST_CLIENTS, other), 2)
            for other, title in (("etcd", "etcd"), ("noop", "the no-op server"))
            for kind in ("put", "get")}


def table(part):
    """Ratios as lines of text."""
    before = part["before"]
    lines = [f"{'StrataKV, all regions':<44} {'times':>6} {'before':>7}"]
    for name, ratio in ratios(part).items():
        old = f"{before[name]:.2f}" if name in before else ""
        lines.append(f"{name:<44} {ratio:>6.2f} {old:>7}")
    return lines
