"""The workloads of go-ycsb, the load generator that users of TiKV know, through the official Go
client of each system."""
import os
import pathlib
import re
import shutil
import subprocess
import sys

from bench.harness.clusters import TARGET, TOP, say

MODULE = TOP / "tests/clients/ycsb"
PACKAGE = "github.com/pingcap/go-ycsb"
WORKLOADS = "abcdef"
# Rows of which each has ten fields of 100 bytes, and threads that each have one request under way.
ROWS = 20_000
THREADS = 64
# Operations of a run: some seconds.
OPERATIONS = 40_000
TOTAL = re.compile(r"^TOTAL +- .*OPS: ([0-9.]+), .*50th\(us\): (\d+), .*99th\(us\): (\d+), 99.9th",
                   re.MULTILINE)
# How each system's driver is told where the nodes are.
DRIVERS = {"strata": ("tikv", "tikv.pd"), "etcd": ("etcd", "etcd.endpoints")}


def program_and_folder():
    """Builds go-ycsb. Returns the program and the folder with its workloads, or None without Go."""
    if shutil.which("go") is None:
        say("  Go is missing: skipping go-ycsb")
        return None
    go = {"cwd": MODULE, "check": True, "stdin": subprocess.DEVNULL}
    program = pathlib.Path(TARGET) / "clients/ycsb-bench"
    program.parent.mkdir(parents=True, exist_ok=True)
    environment = os.environ | {"GOCACHE": str(program.parent / "go/cache")}
    subprocess.run(["go", "build", "-buildvcs=false", "-o", str(program),
                    f"{PACKAGE}/cmd/go-ycsb"], env=environment, **go)
    folder = subprocess.run(["go", "list", "-m", "-f", "{{.Dir}}", PACKAGE], env=environment,
                            stdout=subprocess.PIPE, text=True, **go).stdout.strip()
    return program, folder


def ycsb(run):
    """Each workload on a cluster of each system."""
    made = program_and_folder()
    if made is None:
        sys.exit("Go is missing")
    operations = run.pick(OPERATIONS, OPERATIONS // 20)
    rows = []
    for both in run.both():
        with both as cluster:
            for workload in ("load", *WORKLOADS):
                # The etcd driver fails a scan unless the range has exactly the requested number of
                # keys, so its rate would count little more than the inserts.
                if (cluster.name, workload) == ("etcd", "e"):
                    continue
                rows.append(measure(*made, cluster, workload, f"recordcount={ROWS}",
                                    f"operationcount={operations}"))
    return {"rows": rows}


def measure(program, folder, cluster, workload, *properties):
    """Runs one workload; the rows are loaded as workload A has them."""
    driver, endpoints = DRIVERS[cluster.name]
    what, name = ("load", "a") if workload == "load" else ("run", workload)
    words = [str(program), what, driver, "--threads", str(THREADS),
             "-P", f"{folder}/workloads/workload{name}"]
    for one in (f"{endpoints}={cluster.endpoints()}", *properties):
        words += ["-p", one]
    done = subprocess.run(words, stdin=subprocess.DEVNULL, capture_output=True, text=True,
                          check=False)
    found = TOTAL.findall(done.stdout)
    if done.returncode != 0 or not found:
        sys.exit(f"go-ycsb failed: {done.stdout[-1000:]}{done.stderr[-1000:]}")
    speed, p50, p99 = found[-1]
    errors = done.stdout.count("_ERROR")
    row = {"target": cluster.name, "workload": workload, "ops_per_second": float(speed),
           "p50_us": int(p50), "p99_us": int(p99), "errors": errors,
           "command": ["go-ycsb", *words[1:5]]}
    say(f"  {cluster.name} {workload}: {row['ops_per_second']:,.0f} operations a second")
    return row
