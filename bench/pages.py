"""The results file, and the text between `<!--NAME-->` and `<!--end-->` on the pages that show it."""
import json
import os
import re
import statistics
import subprocess

from bench.harness.clusters import TOP
from bench.harness.go_load import Row
from bench.parts import network
from bench.report.bounds import failures, gaps, small_transaction_rows
from bench.report.markdown import table

RESULTS = TOP / "docs/benchmarks/results.json"
PAGES = (TOP / "docs/benchmarks.md", TOP / "README.md")
BLOCK = re.compile(r"<!--([a-z-]+)-->\n.*?<!--end-->", re.DOTALL)
EMPTY: Row = {"conditions": {}, "parts": {}}
MISSING = ["Not measured."]
NETWORK_ROWS = [name for name in network.ROWS if name != "uniform"]
SUMMARY_WORKLOADS = {"load": "inserts per second (YCSB load)", "c": "reads per second (YCSB C)",
                     "a": "mixed reads and updates per second (YCSB A)"}


def load() -> Row:
    return json.loads(RESULTS.read_bytes()) if RESULTS.exists() else EMPTY


def committed() -> Row:
    """The results in the last commit, so that a run which has regressed is no baseline for the next."""
    shown = subprocess.run(["git", "show", f"HEAD:./{RESULTS.relative_to(TOP)}"], cwd=TOP,
                           check=False, capture_output=True, text=True)
    return json.loads(shown.stdout) if shown.returncode == 0 else EMPTY


def save(results: Row) -> None:
    """Replaces the file atomically, so that an interruption keeps the earlier parts."""
    RESULTS.parent.mkdir(exist_ok=True)
    temporary = RESULTS.with_suffix(".tmp")
    try:
        with temporary.open("w", encoding="utf-8") as file:
            print(json.dumps(results, indent=1), file=file, flush=True)
            os.fsync(file)
        temporary.replace(RESULTS)
    finally:
        temporary.unlink(missing_ok=True)


def successful(results: Row) -> dict[str, Row]:
    return {name: part for name, part in results["parts"].items() if not failures(part)}


def stamp(results: Row) -> list[str]:
    found = results["conditions"]
    etcd = f", against etcd {found['etcd']}" if found["etcd"] else ""
    machine = "on {cores} cores ({cpu}) with {memory_gib} GiB of memory, Linux {kernel} and {filesystem}."
    program = "{build} at commit `{commit}`, with `SECONDS={seconds}`".format_map(found)
    return [f"Measured on {results['date']}: {program}{etcd},", machine.format_map(found)]


def summary(results: Row) -> list[str]:
    """The README's table. The better figure of each row is bold."""
    parts = successful(results)
    if not {"ycsb", "small-txn", "kills"} <= set(parts):
        return MISSING

    def cells(pair: list[float], best: float, pattern: str) -> list[str]:
        return [(f"**{pattern}**" if value == best else pattern).format(value) for value in pair]

    systems = ("strata", "etcd")
    ycsb = {(row["target"], row["workload"]): row["ops_per_second"] for row in parts["ycsb"]["rows"]}
    rates = {title: [ycsb[system, name] for system in systems] for name, title in SUMMARY_WORKLOADS.items()}
    for name, ours, theirs, _ in small_transaction_rows(parts["small-txn"]):
        if ours["kind"] == "pessimistic":
            rates[f"{name}s per second (compare-and-put in etcd)"] = [ours["ops_per_second"], theirs["ops_per_second"]]
    pauses = [statistics.median(gaps(parts["kills"]["rounds"][system])) for system in systems]
    rows = [[title, *cells(pair, max(pair), "{:,.0f}")] for title, pair in rates.items()]
    rows.append(["median pause of writes when the leader is killed", *cells(pauses, min(pauses), "{:.2f} s")])
    found = results["conditions"]
    return table([f"on {found['cores']} cores", f"StrataKV `{found['commit']}`, {found['build']}", f"etcd {found['etcd']}"], rows)


def filled(page: str, results: Row, tables: dict[str, list[str]]) -> str:
    rows = [[network.ROWS[name][1], *tables.get(name, MISSING)] for name in NETWORK_ROWS]
    blocks = tables | {"stamp": stamp(results) if results["parts"] else MISSING,
                       "summary": summary(results), "network": table(["situation", "result"], rows)}
    return BLOCK.sub(lambda match: "\n".join(
        [f"<!--{match[1]}-->", *blocks.get(match[1], MISSING), "", "<!--end-->"]), page)


def write(results: Row, tables: dict[str, list[str]]) -> None:
    for page in PAGES:
        page.write_text(filled(page.read_text(encoding="utf-8"), results, tables), encoding="utf-8")
