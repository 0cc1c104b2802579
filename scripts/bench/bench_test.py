#!/usr/bin/env python3
"""Tests of the benchmark's own logic: regressions, tables, plots, which parts run. No servers.

    scripts/bench/bench_test.py
"""
import argparse
import contextlib
import io
import json
import os
import pathlib
import re
import tempfile
import unittest
import xml.etree.ElementTree
from unittest import mock

import bench
import bench_bounds
import bench_clusters
import bench_parts
import bench_plots
import bench_profile
import bench_quick
import bench_counts
import bench_data
import bench_release
import bench_snapshots
import bench_table
import bench_txn

STAMP = {"date": "2026-01-02", "commit": "abc1234", "seconds": 10, "nodes": 3, "keys": 1000,
         "value_bytes": 256, "versions": {"strata": "strata 1", "etcd": "etcd Version: 3"},
         "machine": {"cores": 2, "architecture": "x86_64", "cpu": "", "memory_bytes": 1 << 33,
                     "kernel": "6", "filesystem": "ext4"}}


def row(target, kind, clients, speed, **more):
    return {"target": target, "kind": kind, "clients": clients, "ops_per_second": speed,
            "single_region": False, "asked": "all", "connections": 1, "keys_per_call": 1,
            "seconds": 10.0, "p50_us": 900, "p99_us": 5_000 if target == "strata" else 9_000,
            "p999_us": 9_900, "errors": 0, "wrong_answers": 0, "failures": 0,
            "latency_us": [[50.0, 900], [90.0, 3_000], [99.0, 9_000], [99.9, 9_900]],
            "servers": {"cpu_us_per_op": 40 if target == "strata" else 100,
                        "resident_bytes": [90_000_000, 80_000_000, 70_000_000]}} | more


def good():
    """Results with every part."""
    rows = []
    for kind in ("put", "get"):
        for clients in bench_parts.CLIENTS:
            rows.append(row("strata", kind, clients, 2000))
            rows.append(row("etcd", kind, clients, 1000))
            rows.append(row("etcd", kind, clients, 900, asked="leader"))
        rows.append(row("noop", f"noop-{kind}", 256, 10_000))
    steps = {"generate_seconds": 1.0, "send_seconds": 8.0, "install_seconds": 1.0,
             "whole_seconds": 12.0, "grew_bytes": {"sender": 5, "receiver": 64_000_000}}
    layouts = [row("strata", kind, 256, speed, layout=layout) for kind in ("put", "get")
               for layout, speed in ((1, 90), (8, 100), (8, 70), (64, 95), (512, 90))]
    kill = {"longest_gap_us": 1_400_000, "errors": 0, "wrong_answers": 0, "operations": 9}
    parts = {
        "throughput": {"rows": rows, "turns": [[]]},
        "txn-rates": {"rows": [row("etcd", kind, 64, 100) for kind in ("put", "transfer")] + [
            row("strata", kind, 64, 200) for kind in ("get", "txn-get", "timestamp", "txn-put", "transfer")]},
        "small-txn": {"rows": [
            row(target, kind, clients, speed, counts=counts)
            for target, speed, counts in (("strata", 300, {"syncs": 3, "Raft messages": 4}),
                                          ("etcd", 200, {"syncs": 2}))
            for kind, clients in bench_txn.GO_LOADS if (target, kind) != ("etcd", "pessimistic")]},
        "http": {"rows": [row(target, kind, 64, 100) for target in ("kv", "txn", "etcd")
                          for kind in bench_bounds.HTTP_LOADS],
                 "watch": {"p99_us": 200_000, "grew_bytes": 1 << 24}, "idle": {"cores": 0.1},
                 "takeover_seconds": 2.2},
        "etcd": {"rows": [row("strata", "get", 256, 200), row("etcd", "get", 256, 100)]},
        "engines": {"rows": [row("strata", "put", 256, speed) | {"raft_engine": engine}
                             for engine, speed in (("rocksdb", 90), ("log", 100))]},
        "ycsb": {"rows": [{"target": target, "workload": "a", "ops_per_second": 100.0,
                           "p50_us": 1, "p99_us": 2, "errors": 0} for target in ("strata", "etcd")]},
        "batch": {"rows": [row("strata", kind, 256, speed) for kind, speed in (
            ("put", 100), ("batch-put", 300), ("get", 100), ("batch-get", 300))]},
        "scan": {"rows": [row("strata", "scan", 16, 100),
                          {"target": "rocksdb", "kind": "iterator", "keys_per_call": 1000,
                           "ops_per_second": 300, "wrong_answers": 0}]},
        "regions": {"rows": layouts},
        "kills": {"rounds": {"strata": [kill, kill, kill | {"longest_gap_us": 2_900_000}],
                             "etcd": [kill]}},
        "snapshot": {"value_bytes": 1 << 30, "unlimited": [steps | {"copy_seconds": 3.0}]},
        "recovery": steps | {"log_bytes": 1 << 30, "snapshots": 1, "most_snapshots": 1,
                             "rows": [row("strata", "put", 64, 2441, rate=2441, longest_gap_us=400_000),
                                      row("strata", "put", 64, 2441, p99_us=1_250)]},
        "profile": {"rows": [{"kind": "get", "clients": 64, "regions": None,
                              "areas": {"StrataKV": 1.0}, "threads": {"network, raft shards": 1.0}}]},
        "startup": {"ready_ms": 100, "idle_resident_bytes": 1 << 20, "idle_cpu_cores": 0.01},
    }
    return {"parts": {name: STAMP | part for name, part in parts.items()}}


class Clusters(unittest.TestCase):
    def test_a_command_line_names_no_folder_of_this_machine(self):
        words = ["/home/one/target/strata", "bench", "iterator", "--dir", "/home/one/bench-1"]
        self.assertEqual(bench_clusters.without_folders(words),
                         ["strata", "bench", "iterator", "--dir", "bench-1"])

    def test_a_killed_node_has_no_process(self):
        cluster = bench_clusters.Cluster(folder=None)
        for node, code in ((1, None), (2, -9), (3, None)):
            cluster.processes[node] = mock.Mock(pid=100 + node, poll=lambda code=code: code)
        self.assertEqual(cluster.pids(), [101, 103])


def with_slower_transfers(factor):
    results = good()
    results["parts"]["txn-rates"]["rows"][-1]["ops_per_second"] /= factor
    return results


class Regressions(unittest.TestCase):
    def test_every_part_with_figures_or_a_table_is_measured(self):
        self.assertLessEqual(set(bench_bounds.FIGURES), set(bench_parts.PARTS))
        self.assertEqual([*bench_table.TABLES, "profile"], list(bench_parts.PARTS))
        self.assertEqual(set(good()["parts"]), set(bench_parts.PARTS))

    def test_a_ratio_regresses_only_beyond_the_tolerance(self):
        self.assertEqual(bench_bounds.regressions(with_slower_transfers(1.49), good()), [])
        self.assertEqual(bench_bounds.regressions(good(), with_slower_transfers(9)), [])
        self.assertEqual(bench_bounds.regressions(with_slower_transfers(1.51), good()),
                         ["transfer, ratio to etcd's transfers: 1.32, recorded 2.00"])

    def test_more_memory_is_a_regression_and_a_slower_machine_is_not(self):
        results = good()
        results["parts"]["startup"]["idle_resident_bytes"] *= 2
        results["parts"]["recovery"]["whole_seconds"] *= 3
        for one in results["parts"]["throughput"]["rows"]:
            one["ops_per_second"] /= 3
        self.assertEqual(bench_bounds.regressions(results, good()),
                         ["MiB of an idle node: 2.00, recorded 1.00"])

    def test_missing_results_and_those_against_another_etcd_are_not_compared(self):
        recorded = good()
        recorded["parts"]["txn-rates"]["versions"] = {"etcd": "etcd Version: 2"}
        for other in (recorded, {"parts": {}}):
            self.assertEqual(bench_bounds.regressions(with_slower_transfers(9), other), [])


class WholeRun(unittest.TestCase):
    """`make bench` with given results in place of measurements, and a copy of the page."""

    def setUp(self):
        directory = pathlib.Path(self.enterContext(tempfile.TemporaryDirectory()))
        self.page, self.file = directory / "page.md", directory / "results.json"
        self.page.write_bytes(bench_table.PAGE.read_bytes())
        self.printed = self.enterContext(contextlib.redirect_stdout(io.StringIO()))
        self.enterContext(mock.patch.multiple(bench_table, PAGE=self.page, RESULTS=self.file))
        self.enterContext(mock.patch.multiple(
            bench, RESULTS=self.file, TOP=directory, committed_results=good, say=lambda _: None,
            prepared=lambda *_: contextlib.nullcontext()))

    def run_main(self, results, *words, commit="abc1234"):
        parts = {name: lambda _, part=part: part | {"commit": commit}
                 for name, part in results["parts"].items()}
        with mock.patch.dict(bench.PARTS, parts), mock.patch("sys.argv", ["bench.py", *words]), \
                mock.patch.object(bench, "stamp", lambda _: STAMP | {"commit": commit}):
            bench.main()
        return self.page.read_text(encoding="utf-8")

    def test_a_run_that_misses_targets_succeeds_and_fills_the_page(self):
        page = self.run_main(good())
        self.assertIn("| 2.00 | 2.00 | 3.00, missed |", self.printed.getvalue())
        self.assertIn("at commit `abc1234`", page)
        self.assertIn("| transfer | 200 | etcd's transfers | 100 | 2.00 |", page)
        self.assertNotIn("not measured", page)

    def test_a_regression_fails_after_the_page_is_written(self):
        with self.assertRaisesRegex(SystemExit, "regressed: transfer"):
            self.run_main(with_slower_transfers(2))
        self.assertIn("| transfer | 100 |", self.page.read_text(encoding="utf-8"))

    def test_an_error_in_a_row_or_a_round_fails_and_only_that_part_is_not_published(self):
        for name, rows in (("ycsb", lambda part: part["rows"]), ("kills", lambda part: part["rounds"]["etcd"])):
            results = good()
            rows(results["parts"][name])[0]["errors"] = 1
            with self.assertRaisesRegex(SystemExit, f"{name}: . errors"):
                self.run_main(results)
            self.assertEqual(self.page.read_text(encoding="utf-8").count("not measured"), 1)

    def test_single_parts_change_the_page_only_at_its_commit(self):
        page, slower = self.run_main(good()), with_slower_transfers(1.25)
        self.assertEqual(self.run_main(slower, "--only", "txn-rates", commit="def5678"), page)
        self.assertEqual(self.run_main(slower, "--quick"), page)
        page = self.run_main(slower, "--only", "txn-rates")
        self.assertIn("| transfer | 160 |", page)
        self.assertNotIn("not measured", page)

    def run_long_scenarios(self, commit: str, only: str = "published", *flags: str, cpu: str = "A",
                           **results) -> str:
        self.parts = {name: mock.Mock(side_effect=results.get(name, [[f"result of {name}"]]))
                      for name in bench_data.PARTS}
        with mock.patch("sys.argv", ["bench_data.py", "--only", only, "--update", *flags]), \
                mock.patch.multiple(bench_data, PARTS=self.parts, commit=lambda: commit, PAGE=self.page,
                                    RECORDS=self.file.with_name("scenarios.json"),
                                    machine=lambda _: STAMP["machine"] | {"cpu": cpu},
                                    prepared=lambda *_, **__: contextlib.nullcontext(mock.Mock())):
            bench_data.main()
        return self.page.read_text(encoding="utf-8")

    def test_interrupted_scenarios_continue_only_on_the_same_clean_commit(self):
        def missing(commit, **results):
            self.run_long_scenarios(commit, "missing", **results)
            return [name for name, part in self.parts.items() if part.called]
        names = list(bench_data.PARTS)
        with self.assertRaises(SystemExit):
            missing("abc1234", ycsb=[["skipped"]], grow=SystemExit("stopped"))
        self.assertEqual(missing("abc1234"), ["ycsb", *names[names.index("grow"):]])
        self.assertEqual(missing("abc1234"), [])
        for commit in ("def5678", "def5678-dirty", "def5678-dirty"):
            self.assertEqual(missing(commit), names)

    def run_missing(self, *flags: str) -> list[str]:
        self.run_long_scenarios("abc1234", "missing", *flags)
        return [name for name, part in self.parts.items() if part.called]

    def test_a_skipped_scenario_fails_the_run_after_the_others(self) -> None:
        with self.assertRaisesRegex(SystemExit, "skipped: ycsb$"):
            self.run_long_scenarios("abc1234", "missing", ycsb=[["skipped"]])
        self.assertEqual(self.run_missing(), ["ycsb"])

    def test_other_settings_repeat_the_scenarios_that_use_them(self) -> None:
        self.run_missing("--seconds", "1")
        self.assertEqual(self.run_missing(), list(bench_data.PARTS))
        self.assertEqual(self.run_missing("--regions", "100"), ["sleep", "merges", "follow-idle"])

    def test_a_chosen_rate_is_not_recorded(self) -> None:
        with self.assertRaises(SystemExit), contextlib.redirect_stderr(io.StringIO()):
            self.run_missing("--rate", "1")

    def test_scenarios_of_different_machines_are_combined_and_name_them(self) -> None:
        self.run_long_scenarios("abc1234", "grow", cpu="B")
        page = self.run_long_scenarios("abc1234", "missing")
        self.assertIn("grow: already measured on 2 cores (B)", self.printed.getvalue())
        self.assertIn("(B) with 8 GiB of memory.\n\nresult of grow", page)
        self.assertEqual(re.findall(r"on 2 cores \((.)\)", page), ["A", "B", "A"])

    def test_a_failed_write_keeps_the_earlier_records(self) -> None:
        self.run_long_scenarios("abc1234", "sizes")
        with mock.patch("os.fsync", side_effect=OSError), self.assertRaises(OSError):
            self.run_missing()
        self.assertEqual(list(self.file.parent.glob("*.tmp")), [])
        self.assertEqual(self.run_missing(), list(bench_data.PARTS)[1:])

    def test_only_a_failed_cluster_leaves_its_logs(self):
        parent, kept = self.file.parent, self.file.with_name("failed")
        self.enterContext(mock.patch.multiple(bench_clusters, FAILED_LOGS=kept, say=lambda _: None))
        for fails in (False, True):
            with contextlib.suppress(SystemExit), bench_clusters.fresh(parent, contextlib.nullcontext) as folder:
                (folder / "strata-1.out").write_text("log")
                if fails:
                    raise SystemExit("a call failed")
            self.assertEqual(((kept / folder.name / "strata-1.out").exists(), folder.exists()), (fails, False))

    def test_a_failure_removes_the_oldest_logs(self) -> None:
        kept = self.file.with_name("failed")
        self.enterContext(mock.patch.multiple(
            bench_clusters, FAILED_LOGS=kept, FAILED_CLUSTERS_MAX=2, say=lambda _: None))
        for modified, name in enumerate(("notes", "cluster-c", "cluster-b", "cluster-a")):
            (kept / name).mkdir(parents=True)
            os.utime(kept / name, (modified, modified))
        with self.assertRaises(SystemExit), bench_clusters.fresh(kept.parent, contextlib.nullcontext) as failed:
            raise SystemExit("a call failed")
        self.assertCountEqual(os.listdir(kept), ["notes", "cluster-a", failed.name])

    def test_the_page_shows_the_record_of_every_scenario(self) -> None:
        page = self.page.read_text(encoding="utf-8")
        self.assertCountEqual(bench_data.BLOCK.findall(page), bench_data.PARTS)
        self.assertEqual(bench_data.filled(page, json.loads(bench_data.RECORDS.read_bytes())), page)

    def test_a_commit_is_named_wherever_it_changes(self) -> None:
        self.run_long_scenarios("abc1234")
        self.assertEqual(len(self.run_missing()), len(bench_data.PARTS) - 4)
        page = self.run_long_scenarios("def5678", "grow")
        self.assertEqual(re.findall(r"are of commit `(\w+)`", page), ["abc1234", "def5678", "abc1234"])


class Turns(unittest.TestCase):
    def test_of_each_row_the_median_turn_counts(self):
        speeds = iter((5, 100, 9, 300, 7, 200))

        def turn(_, seconds):
            rows = [{"kind": kind, "seconds": seconds, "ops_per_second": next(speeds)}
                    for kind in ("put", "get")]
            return [row | {"errors": int(row["ops_per_second"] == 5), "wrong_answers": 0,
                           "servers": {"resident_bytes": [1, row["ops_per_second"]]}}
                    for row in rows]
        with mock.patch.object(bench_parts, "throughput_turn", turn):
            run = bench_parts.Run(folder=None, etcd="", seconds=8, quick=False)
            found = bench_parts.throughput(run)
        self.assertEqual([(row["kind"], row["ops_per_second"], row["seconds"])
                          for row in found["rows"]], [("put", 7, 4), ("get", 200, 4)])
        # Errors and memory of the other turns count, too.
        self.assertEqual([row["errors"] for row in found["rows"]], [1, 0])
        self.assertEqual([row["servers"]["resident_bytes"] for row in found["rows"]],
                         [[1, 9], [1, 300]])
        self.assertEqual(found["turns"], [[5, 100], [9, 300], [7, 200]])
        self.assertEqual(bench_table.runs_of(found),
                         "the median of 3 runs of 4 s")


class AgainstRelease(unittest.TestCase):
    def test_ratio_is_of_neighbouring_turns_whose_order_alternates(self):
        # The machine becomes four times as fast between the two runs of the second turn.
        speeds, order = iter([100, 100, 100, 400, 400, 400]), []

        def measure(cluster, *_):
            order.append(cluster.gain)
            return {"ops_per_second": cluster.gain * next(speeds), "p99_us": 2000, "counts": {"user CPU us": 5}}

        clusters = {bench_release.RELEASE: mock.Mock(gain=1), "this": mock.Mock(gain=2)}
        with mock.patch.object(bench_release, "measure", measure):
            turns = bench_release.alternate(mock.Mock(seconds=3), clusters, "read", 1)
        self.assertEqual(order, [1, 2, 2, 1, 1, 2])
        self.assertEqual(bench_release.compared({"gets": turns}, {})[-1],
                         "| gets | 400; 200 | 2.00 (0.50 to 2.00) | 2.0; 2.0 | 5.0; 5.0 |")


class SustainedRate(unittest.TestCase):
    def rate(self, *intervals: int) -> float:
        rates = [rate for rate in intervals for _ in range(bench_snapshots.INTERVAL_SECONDS)]
        return bench_snapshots.sustained_rate("".join(
            f"put {second:3} s  {rate:8} ops/s  0 errors\n" for second, rate in enumerate(rates, 1)))

    def test_bursts_do_not_count(self) -> None:
        self.assertEqual(self.rate(4000, 1000, 4000, 900, 4000), 1000)

    def test_a_stall_limits_the_rate_to_the_average(self) -> None:
        self.assertEqual(self.rate(1000, 1000, 0, 1000, 1000), 800)


class Counts(unittest.TestCase):
    def test_what_was_added_is_told_for_each_write(self):
        page = ("# TYPE strata_store_proposals counter\nstrata_store_proposals 4\n"
                "strata_store_proposed_commands 10\nstrata_store_log_syncs 9\nother_total 7\n")
        more = page.replace("proposals 4", "proposals 9").replace("commands 10", "commands 20")
        before, after = ([bench_counts.read(text) for text in texts]
                         for texts in ((page, ""), (more, page)))
        found = bench_counts.between(before, after)
        self.assertEqual(found["strata_store_proposals"], (5 + 4) / 20)
        self.assertEqual(found["strata_store_log_syncs"], 9 / 20)
        self.assertEqual(found["strata_store_messages_sent"], 0)
        self.assertEqual(bench_counts.between(before, before), {})

    def test_the_tables_tell_what_a_put_caused(self):
        results = good()
        for one in results["parts"]["regions"]["rows"]:
            if one["kind"] == "put":
                one["counts"] = dict.fromkeys(bench_counts.COUNTED, one["layout"] / 100)
        text = bench_table.diagnostics(results, good())
        self.assertIn("| counter | 1 region | 8 regions | 64 regions | 512 regions |", text)
        self.assertIn("| entries | 0.01 | 0.08 | 0.64 | 5.12 |", text)

    def test_puts_of_the_own_cluster_are_read_before_and_after(self):
        cluster = mock.Mock(bench=lambda kind, clients, *_, **__: {"kind": kind,
                                                                   "clients": clients})
        cluster.name = "strata"
        counts = ({bench_counts.WRITES: 10 * page} | dict.fromkeys(bench_counts.COUNTED, 20 * page)
                  for page in range(1000))
        with mock.patch.object(bench_counts, "scrape", lambda _: [next(counts)]):
            rows = bench_parts.puts_and_gets(cluster, 1)
        self.assertEqual([one["counts"] for one in rows if "counts" in one], [
            dict.fromkeys(bench_counts.COUNTED, 2.0)] * 3)
        self.assertFalse([one for one in rows if "counts" in one and one["kind"] != "put"])


PERF = """# Overhead\tCommand\tShared Object\tSymbol
    30.00%\ttokio-rt-worker\tstrata             \t[.] h2::proto::connection::poll
    12.50%\tlog-0\t[kernel.kallsyms]\t[k] ext4_sync_file
    10.00%\tlog-0\t[kernel.kallsyms]\t[k] finish_task_switch.isra.0
     5.00%\ttokio-rt-worker\t[kernel.kallsyms]\t[k] tcp_sendmsg_locked
     2.50%\tlog-0\t[kernel.kallsyms]\t[k] do_syscall_64
    20.00%\tapply-0\tstrata\t[.] rocksdb::InlineSkipList<strata>::Insert<false>
     8.00%\ttokio-rt-worker\tstrata\t[.] strata_raftstore::shard::Shard<E>::handle
     7.00%\tapply-0\tlibc.so.6\t[.] __memmove_avx512_unaligned_erms
     3.00%\tapply-0\tstrata\t[.] _rjem_malloc
     2.00%\tstore\tlibm.so.6\t[.] __ieee754_pow_fma

"""


class Profile(unittest.TestCase):
    def test_every_sample_is_in_one_area_and_one_thread(self):
        found = bench_profile.shares(PERF)
        self.assertEqual({name: round(share, 3) for name, share in found["areas"].items()}, {
            "HTTP/2, gRPC, tokio": 0.3, "kernel: files and disk": 0.125,
            "kernel: switching threads": 0.1, "kernel: sockets": 0.05, "kernel: other": 0.025,
            "RocksDB": 0.2, "StrataKV": 0.08, "copying, comparing": 0.07, "allocating": 0.03,
            "other": 0.02})
        self.assertEqual({name: round(share, 3) for name, share in found["threads"].items()}, {
            "network, raft shards": 0.43, "log writers": 0.25, "apply": 0.3, "other threads": 0.02})
        self.assertLessEqual(set(found["areas"]), set(bench_profile.AREAS))

    def test_lines_that_are_no_samples_are_left_out(self):
        self.assertEqual(bench_profile.shares("# 10%\ta\tb\tc\n\nnothing\n"),
                         {"areas": {}, "threads": {}})

    def test_the_table_has_a_column_for_each_load_and_no_row_of_nothing(self):
        rows = [{"kind": "put", "clients": 1, "regions": 512} | bench_profile.shares(PERF),
                {"kind": "idle", "clients": 0, "regions": 2000, "areas": {"StrataKV": 1.0},
                 "threads": {"apply": 1.0}}]
        text = "\n".join(bench_table.profile_table(STAMP | {"rows": rows}))
        self.assertIn("| area | put, 1 client, 512 regions | idle, 2,000 regions |", text)
        self.assertIn("| StrataKV | 8% | 100% |", text)
        self.assertIn("| log writers | 25% | 0% |", text)
        self.assertNotIn("readers", text)
        self.assertEqual(bench_table.profile_table(STAMP | {"rows": []}), [])


class Quick(unittest.TestCase):
    """`make bench-quick` from its command line to its table, with fake clusters that record their calls."""

    def run_main(self, words, before, wrong=0, counted=0):
        asked, written = [], {}

        @contextlib.contextmanager
        def cluster(name):
            fake = mock.Mock(leader=lambda: 2, endpoint=lambda node: f"node-{node}")
            fake.name = name

            def bench(kind, clients, seconds, *more, keys, endpoints):
                asked.append([name, kind, clients, seconds, endpoints or "all", *more])
                speed = {"strata": 4000}.get(name, 2500 if endpoints else 2000)
                return row(name, kind, clients, speed, wrong_answers=wrong)
            fake.bench = bench
            yield fake

        def run_bench(words):
            self.assertIn("noop", words)
            return [row("noop", f"noop-{kind}", 256, 8000) for kind in ("put", "get")]

        printed = io.StringIO()
        with contextlib.ExitStack() as stack:
            def patch(where, name, what):
                stack.enter_context(mock.patch.object(where, name, what))
            patch(bench_parts, "run_bench", run_bench)
            patch(bench_parts.Run, "both", lambda _: iter((cluster("strata"), cluster("etcd"))))
            patch(bench_counts, "scrape", lambda _: [])
            patch(bench_quick.sys, "argv", ["bench_quick.py", *words])
            patch(bench_parts.signal, "signal", lambda *_: None)
            patch(bench_parts, "first_line", lambda *_: "etcd")
            patch(bench_quick.hot_paths, "read_results", lambda: {"ratios": before})
            patch(bench_quick.hot_paths, "write_part", written.__setitem__)
            counting = mock.Mock(return_value=mock.Mock(returncode=counted))
            patch(bench_quick.subprocess, "run", counting)
            stack.enter_context(contextlib.redirect_stdout(printed))
            stack.enter_context(contextlib.redirect_stderr(io.StringIO()))
            code = bench_quick.main()
        return code, printed.getvalue(), asked, written, counting.call_args.args[0]

    def test_ratios_are_printed_beside_those_before_and_instructions_are_counted(self):
        name = "puts, 256 clients, against etcd"
        code, printed, asked, written, counted = self.run_main(["--seconds", "3"], {name: 1.25})
        self.assertEqual((code, written), (0, {}))
        # etcd's leader alone is faster here.
        self.assertRegex(printed, rf"{name} +1.60 +1.25\n")
        self.assertRegex(printed, r"gets, 256 clients, against the no-op server +0.50 +\n")
        self.assertIn(["etcd", "get", 256, 3, "node-2", "--loaded"], asked)
        self.assertIn(["strata", "put", 256, 3, "all"], asked)
        self.assertTrue(counted[0].endswith("hot_paths.py") and len(counted) == 1, counted)

    def test_an_update_writes_ratios_and_instructions(self):
        _, _, _, written, counted = self.run_main(["--update"], {})
        self.assertEqual(written["ratios"]["puts, 256 clients, against etcd"], 1.6)
        self.assertEqual(counted[1:], ["--update"])

    def test_wrong_answers_and_more_instructions_fail(self):
        self.assertEqual(self.run_main([], {}, wrong=1)[0], 1)
        self.assertEqual(self.run_main([], {}, counted=3)[0], 3)


class Page(unittest.TestCase):
    def test_every_table_has_as_many_cells_in_each_row(self):
        blocks = f"{bench_table.tables(good())}\n{bench_table.diagnostics(good(), good())}".split("\n\n")
        found = [block.splitlines() for block in blocks if block.startswith("|")]
        self.assertTrue(found)
        for lines in found:
            self.assertEqual({line.count("|") for line in lines}, {lines[0].count("|")}, lines)

    def test_a_workload_without_etcd_has_no_ratio(self):
        part = good()["parts"]["ycsb"]
        part["rows"].append(part["rows"][0] | {"workload": "e"})
        self.assertEqual(bench_table.ycsb_table(part)[-1], "| E | 100 | 0.0 | not comparable |  |  |")

    def test_small_transactions_are_compared_with_etcd_and_counted(self) -> None:
        self.assertIn("| pessimistic transfer | 300 | 5.0 | 200 | 9.0 | 1.50 |", bench_table.tables(good()))
        self.assertIn("| Raft messages | 4.00 | 4.00 | 4.00 | 4.00 |  |  |  |",
                      bench_table.diagnostics(good(), good()))

    def test_a_recovery_is_compared_with_its_control_run_if_it_has_one(self) -> None:
        recorded = good()
        del recorded["parts"]["recovery"]["rows"][1]
        self.assertIn("with a p99 of 5 ms.\nThe p99 is 4.0 times the 1 ms of", bench_table.tables(good()))
        self.assertNotIn("control run", bench_table.tables(recorded))
        self.assertIn("control run | 4.00 |  | 3.00, missed |", bench_table.diagnostics(good(), recorded))

    def test_some_parts_alone_make_a_page(self):
        for name, part in good()["parts"].items():
            with self.subTest(name):
                text = bench_table.tables({"parts": {name: part}})
                self.assertIn("measured on 2026-01-02 at commit `abc1234`", text)


class Plots(unittest.TestCase):
    def test_plots_are_well_formed_and_show_every_value(self):
        for name, text in bench_plots.plots(good()["parts"]["throughput"]).items():
            tree = xml.etree.ElementTree.fromstring(text)
            width, height = (float(tree.get(side)) for side in ("width", "height"))
            circles = tree.findall(".//{*}circle")
            # Two panels of two lines of three and one point, or six of two lines of four.
            marks = 14 if name == "throughput.svg" else 48
            legend = 3 if name == "throughput.svg" else 2
            self.assertEqual(len(circles), marks + legend, name)
            for circle in circles:
                self.assertTrue(0 <= float(circle.get("cx")) <= width)
                self.assertTrue(0 <= float(circle.get("cy")) <= height)

    def test_an_axis_holds_its_values_in_round_steps(self):
        self.assertEqual(bench_plots.axis([3, 87], False), [0, 20, 40, 60, 80, 100])
        self.assertEqual(bench_plots.axis([100], False), [0, 20, 40, 60, 80, 100])
        self.assertEqual(bench_plots.axis([0.3, 40], True), [0.1, 1, 10, 100])
        self.assertEqual(bench_plots.axis([1], True), [1, 10])
        self.assertEqual(bench_plots.place(10, [1, 10, 100], True), 0.5)

    def test_what_was_not_measured_has_no_line(self):
        panel = bench_plots.Panel("t", "x", "y", ["1"], {"etcd": [None]}, False)
        self.assertIn("not measured", bench_plots.draw([[panel]]))


class CommandLine(unittest.TestCase):
    def test_parts_run_in_the_order_of_a_whole_run(self):
        self.assertEqual(bench.parse([]).only, list(bench_table.TABLES))
        self.assertEqual(bench.parse(["--only", "scan, batch"]).only, ["batch", "scan"])

    def test_an_unknown_part_is_refused_with_those_there_are(self):
        with self.assertRaises(argparse.ArgumentTypeError) as refused:
            bench.part_names("batch,bathc")
        self.assertTrue(re.search("no part bathc: there are .*throughput", str(refused.exception)))
        with self.assertRaises(argparse.ArgumentTypeError):
            bench.part_names(",")


if __name__ == "__main__":
    unittest.main()
