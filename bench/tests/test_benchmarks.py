"""Tests of the benchmark's own logic: regressions, tables, which parts run. No servers."""
import contextlib
import io
import os
import pathlib
import tempfile
import unittest
from unittest import mock

from bench import cli, pages
from bench.harness import clusters, counters
from bench.harness.run import Run
from bench.parts import basic, quick, release, snapshots, txn
from bench.report import bounds, markdown

CONDITIONS = {"commit": "abc1234", "build": "`make build`", "seconds": 10, "etcd": "3", "cpu": "A", "cores": 2, "memory_gib": 8,
              "kernel": "6", "filesystem": "ext4"}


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
        for clients in basic.CLIENTS:
            rows.append(row("strata", kind, clients, 2000))
            rows.append(row("etcd", kind, clients, 1000))
            rows.append(row("etcd", kind, clients, 900, asked="leader"))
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
            for kind, clients in txn.GO_LOADS if (target, kind) != ("etcd", "pessimistic")]},
        "http": {"rows": [row(target, kind, 64, 100) for target in ("kv", "txn", "etcd")
                          for kind in bounds.HTTP_LOADS],
                 "watch": {"p99_us": 200_000, "grew_bytes": 1 << 24}, "idle": {"cores": 0.1},
                 "coordination": {target: {key: 1.0 for key, *_ in bounds.COORDINATION}
                                  for target in ("strata", "etcd")},
                 "takeover_seconds": 2.2},
        "etcd": {"rows": [row("strata", "get", 256, 200), row("etcd", "get", 256, 100)]},
        "engines": {"rows": [row("strata", "put", 256, speed) | {"raft_engine": engine}
                             for engine, speed in (("rocksdb", 90), ("log", 100))]},
        "ycsb": {"rows": [{"target": target, "workload": workload, "ops_per_second": 100.0,
                           "p50_us": 1, "p99_us": 2, "errors": 0}
                          for target in ("strata", "etcd") for workload in ("load", "a", "c")]},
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
        "startup": {"ready_ms": 100, "idle_resident_bytes": 1 << 20, "idle_cpu_cores": 0.01},
    }
    scenarios = {name: {"lines": [f"result of {name}"]} for name in cli.PUBLISHED["page"]}
    return {"conditions": CONDITIONS, "parts": scenarios | parts}


def tables(results: dict) -> str:
    return "\n\n".join("\n".join(lines) for lines in cli.tables(results).values())


class Clusters(unittest.TestCase):
    def test_a_command_line_names_no_folder_of_this_machine(self):
        words = ["/home/one/target/strata-dev", "bench", "iterator", "--dir", "/home/one/bench-1"]
        self.assertEqual(clusters.without_folders(words),
                         ["strata-dev", "bench", "iterator", "--dir", "bench-1"])

    def test_only_loads_on_stratakv_use_the_measured_binary(self):
        self.assertEqual(clusters.Strata(None).bench_words("put", 1, 1)[:3], [clusters.STRATA, "bench", "put"])
        self.assertEqual(clusters.Etcd(None, "etcd").bench_words("put", 1, 1)[:4],
                         [clusters.STRATA_DEV, "bench", "etcd", "put"])
        self.assertEqual(clusters.bench_words("noop", 1)[:3], [clusters.STRATA_DEV, "bench", "noop"])

    def test_a_killed_node_has_no_process(self):
        cluster = clusters.Cluster(folder=None)
        for node, code in ((1, None), (2, -9), (3, None)):
            cluster.processes[node] = mock.Mock(pid=100 + node, poll=lambda code=code: code)
        self.assertEqual(cluster.pids(), [101, 103])


def with_slower_transfers(factor):
    results = good()
    results["parts"]["txn-rates"]["rows"][-1]["ops_per_second"] /= factor
    return results


class Regressions(unittest.TestCase):
    def test_every_part_with_figures_or_a_table_is_measured(self):
        self.assertLessEqual({*bounds.FIGURES, *cli.PUBLISHED["page"]}, set(cli.PARTS))

    def test_a_ratio_regresses_only_beyond_the_tolerance(self):
        self.assertEqual(bounds.regressions(with_slower_transfers(1.49), good()), [])
        self.assertEqual(bounds.regressions(good(), with_slower_transfers(9)), [])
        self.assertEqual(bounds.regressions(with_slower_transfers(1.51), good()),
                         ["transfer, ratio to etcd's transfers: 1.32, recorded 2.00"])

    def test_more_memory_is_a_regression_and_a_slower_machine_is_not(self):
        results = good()
        results["parts"]["startup"]["idle_resident_bytes"] *= 2
        results["parts"]["recovery"]["whole_seconds"] *= 3
        for one in results["parts"]["throughput"]["rows"]:
            one["ops_per_second"] /= 3
        self.assertEqual(bounds.regressions(results, good()),
                         ["MiB of an idle node: 2.00, recorded 1.00"])

    def test_missing_results_and_those_against_another_etcd_are_not_compared(self):
        recorded = good()
        recorded["conditions"] = CONDITIONS | {"etcd": "2"}
        for other in (recorded, {"parts": {}}):
            self.assertEqual(bounds.regressions(with_slower_transfers(9), other), [])


class WholeRun(unittest.TestCase):
    """`make bench` with given results in place of measurements, and a copy of the page."""

    def setUp(self):
        directory = pathlib.Path(self.enterContext(tempfile.TemporaryDirectory()))
        self.page, self.file = directory / "page.md", directory / "results.json"
        self.page.write_bytes(b"".join(page.read_bytes() for page in pages.PAGES))
        self.printed = self.enterContext(contextlib.redirect_stdout(io.StringIO()))
        self.enterContext(mock.patch.multiple(pages, PAGES=[self.page], RESULTS=self.file, committed=good))
        run = Run(directory, "", 10, False)
        self.enterContext(mock.patch.multiple(
            cli, say=lambda _: None, prepared=lambda *_: contextlib.nullcontext(run)))

    def run_main(self, *words: str, commit: str = "abc1234", **outcomes: object) -> list[str]:
        """An outcome is a part's result or exception. Returns the parts that ran."""
        parts = {name: cli.PARTS[name]._replace(measure=mock.Mock(side_effect=[outcome]))
                 for name, outcome in (good()["parts"] | outcomes).items()}
        with mock.patch.dict(cli.PARTS, parts), \
                mock.patch.object(cli, "conditions", lambda _: CONDITIONS | {"commit": commit}):
            cli.main(list(words))
        return [name for name, part in parts.items() if part.measure.called]

    def test_a_run_that_misses_targets_succeeds_and_fills_the_pages(self) -> None:
        self.run_main()
        page = self.page.read_text()
        self.assertIn("| 2.00 | 2.00 | 3.00, missed |", self.printed.getvalue())
        self.assertIn("| result of lost-zone | it continues |", self.printed.getvalue())
        for text in ("at commit `abc1234`", "StrataKV `abc1234`", "in etcd) | **300** | 200 |",
                     "| put, 1 client | 2,000 | 5.0 | 1,000 | 9.0 | 2.00 |", "| result of lost-zone |\n"):
            self.assertIn(text, page)
        self.assertNotIn("Not measured", page)

    def test_a_regression_fails_after_it_is_saved(self) -> None:
        with self.assertRaisesRegex(SystemExit, "regressed: transfer"):
            self.run_main("--only", "txn-rates", **with_slower_transfers(2)["parts"])
        self.assertEqual(list(pages.load()["parts"]), ["txn-rates"])

    def test_only_failed_parts_are_missing(self) -> None:
        kills = good()["parts"]["kills"]
        kills["rounds"]["etcd"][0]["errors"] = 1
        with self.assertRaisesRegex(SystemExit, "http: ended\nbulk: broken\nkills: . errors"):
            self.run_main(http=SystemExit("ended"), bulk=ValueError("broken"), kills=kills)
        self.assertIn("<!--kills-->\nNot measured", self.page.read_text())
        self.assertEqual(self.run_main("--only", "missing"), ["http", "bulk", "kills"])
        self.assertEqual(self.run_main("--only", "missing", commit="def5678"), cli.PUBLISHED["page"])

    def test_an_interrupt_ends_the_run(self) -> None:
        with self.assertRaises(KeyboardInterrupt):
            self.run_main("--only", "http,bulk,kills", bulk=KeyboardInterrupt())
        self.assertEqual(list(pages.load()["parts"]), ["http"])

    def test_results_survive_a_failure_to_render_or_to_save(self) -> None:
        for broken in ("bench.pages.write", "os.fsync"):
            with mock.patch(broken, side_effect=OSError), self.assertRaises(SystemExit):
                self.run_main(scale={"lines": [broken]})
        self.assertEqual(self.run_main("--render"), [])
        self.assertIn("<!--scale-->\nbench.pages.write", self.page.read_text())

    def test_single_parts_change_the_page_only_at_its_commit(self) -> None:
        self.run_main()
        page = self.page.read_text()
        again = {"lines": ["again"]}
        self.run_main("--only", "scale", commit="def5678", scale=again)
        for flag in ("--quick", "--gigabytes=1", "--suite=data"):
            self.run_main("--only", "scale", flag, scale=again)
        self.assertEqual(self.page.read_text(), page)
        self.run_main("--only", "scale", scale=again)
        self.assertEqual(self.page.read_text(), page.replace("result of scale", "again"))

    def test_only_a_failed_cluster_leaves_its_logs(self):
        parent, kept = self.file.parent, self.file.with_name("failed")
        self.enterContext(mock.patch.multiple(clusters, FAILED_LOGS=kept, say=lambda _: None))
        for fails in (False, True):
            with contextlib.suppress(SystemExit), clusters.fresh(parent, contextlib.nullcontext) as folder:
                (folder / "strata-1.out").write_text("log")
                if fails:
                    raise SystemExit("a call failed")
            self.assertEqual(((kept / folder.name / "strata-1.out").exists(), folder.exists()), (fails, False))

    def test_a_failure_removes_the_oldest_logs(self) -> None:
        kept = self.file.with_name("failed")
        self.enterContext(mock.patch.multiple(
            clusters, FAILED_LOGS=kept, FAILED_CLUSTERS_MAX=2, say=lambda _: None))
        for modified, name in enumerate(("notes", "cluster-c", "cluster-b", "cluster-a")):
            (kept / name).mkdir(parents=True)
            os.utime(kept / name, (modified, modified))
        with self.assertRaises(SystemExit), clusters.fresh(kept.parent, contextlib.nullcontext) as failed:
            raise SystemExit("a call failed")
        self.assertCountEqual(os.listdir(kept), ["notes", "cluster-a", failed.name])


class Turns(unittest.TestCase):
    def test_of_each_row_the_median_turn_counts(self):
        speeds = iter((5, 100, 9, 300, 7, 200))

        def turn(_, seconds):
            rows = [{"kind": kind, "seconds": seconds, "ops_per_second": next(speeds)}
                    for kind in ("put", "get")]
            return [row | {"errors": int(row["ops_per_second"] == 5), "wrong_answers": 0,
                           "servers": {"resident_bytes": [1, row["ops_per_second"]]}}
                    for row in rows]
        with mock.patch.object(basic, "throughput_turn", turn):
            run = Run(folder=None, etcd="", seconds=12, quick=False)
            found = basic.throughput(run)
        self.assertEqual([(row["kind"], row["ops_per_second"], row["seconds"])
                          for row in found["rows"]], [("put", 7, 4), ("get", 200, 4)])
        # Errors and memory of the other turns count, too.
        self.assertEqual([row["errors"] for row in found["rows"]], [1, 0])
        self.assertEqual([row["servers"]["resident_bytes"] for row in found["rows"]],
                         [[1, 9], [1, 300]])
        self.assertEqual(found["turns"], [[5, 100], [9, 300], [7, 200]])


class AgainstRelease(unittest.TestCase):
    def test_ratio_is_of_neighbouring_turns_whose_order_alternates(self):
        # The machine becomes four times as fast between the two runs of the second turn.
        speeds, order = iter([100, 100, 100, 400, 400, 400]), []

        def measure(cluster, *_):
            order.append(cluster.gain)
            return {"ops_per_second": cluster.gain * next(speeds), "p99_us": 2000, "counts": {"user CPU us": 5}}

        builds = {release.RELEASE: mock.MagicMock(gain=1), "this": mock.MagicMock(gain=2)}
        with mock.patch.object(release, "measure", measure):
            turns = release.alternate(mock.Mock(seconds=3), builds, "read", 1)
        self.assertEqual(order, [1, 2, 2, 1, 1, 2])
        self.assertEqual(release.compared({"gets": turns}, {})[-1],
                         "| gets | 400; 200 | 2.00 (0.50 to 2.00) | 2.0; 2.0 | 5.0; 5.0 |")


class SustainedRate(unittest.TestCase):
    def rate(self, *intervals: int) -> float:
        rates = [rate for rate in intervals for _ in range(snapshots.INTERVAL_SECONDS)]
        return snapshots.sustained_rate("".join(
            f"put {second:3} s  {rate:8} ops/s  0 errors\n" for second, rate in enumerate(rates, 1)))

    def test_bursts_do_not_count(self) -> None:
        self.assertEqual(self.rate(4000, 1000, 4000, 900, 4000), 1000)

    def test_a_stall_limits_the_rate_to_the_average(self) -> None:
        self.assertEqual(self.rate(1000, 1000, 0, 1000, 1000), 800)


class Counts(unittest.TestCase):
    def test_what_was_added_is_told_for_each_write(self):
        page = ("# TYPE strata_store_proposals_total counter\nstrata_store_proposals_total 4\n"
                "strata_store_proposed_commands_total 10\nstrata_store_log_syncs_total 9\nother_total 7\n")
        more = page.replace("total 4", "total 9").replace("total 10", "total 20")
        before, after = ([counters.read(text) for text in texts]
                         for texts in ((page, ""), (more, page)))
        found = counters.between(before, after)
        self.assertEqual(found["strata_store_proposals_total"], (5 + 4) / 20)
        self.assertEqual(found["strata_store_log_syncs_total"], 9 / 20)
        self.assertEqual(found["strata_store_messages_sent_total"], 0)
        self.assertEqual(counters.between(before, before), {})

    def test_the_tables_tell_what_a_put_caused(self):
        results = good()
        for one in results["parts"]["regions"]["rows"]:
            if one["kind"] == "put":
                one["counts"] = dict.fromkeys(counters.COUNTED, one["layout"] / 100)
        text = markdown.diagnostics(results, good())
        self.assertIn("| counter | 1 region | 8 regions | 64 regions | 512 regions |", text)
        self.assertIn("| entries | 0.01 | 0.08 | 0.64 | 5.12 |", text)

    def test_puts_of_the_own_cluster_are_read_before_and_after(self):
        cluster = mock.Mock(bench=lambda kind, clients, *_, **__: {"kind": kind,
                                                                   "clients": clients})
        cluster.name = "strata"
        counts = ({counters.WRITES: 10 * page} | dict.fromkeys(counters.COUNTED, 20 * page)
                  for page in range(1000))
        with mock.patch.object(counters, "scrape", lambda _: [next(counts)]):
            rows = basic.puts_and_gets(cluster, 1)
        self.assertEqual([one["counts"] for one in rows if "counts" in one], [
            dict.fromkeys(counters.COUNTED, 2.0)] * len(basic.CLIENTS))
        self.assertFalse([one for one in rows if "counts" in one and one["kind"] != "put"])


class Quick(unittest.TestCase):
    def test_ratios_are_printed_beside_the_recorded_ones_and_written_on_request(self) -> None:
        name = "puts, 256 clients, against etcd"
        noop = [row("noop", kind, 256, 8000) for kind in ("put", "get")]
        for updates in (False, True):
            file = mock.Mock(read_results=lambda: {"ratios": {name: 1.25}})
            with mock.patch.multiple(quick, hot_paths=file, noop=lambda *_, **__: noop,
                                     puts_and_gets=lambda *_, **__: good()["parts"]["throughput"]["rows"]):
                part = quick.measure(mock.Mock(updates=updates, both=lambda: [contextlib.nullcontext()]))
            self.assertRegex(quick.table(part)[1], rf"{name} +2.00 +1.25$")
            self.assertEqual(file.write_part.called, updates)


class Page(unittest.TestCase):
    def test_every_table_has_as_many_cells_in_each_row(self):
        blocks = f"{tables(good())}\n{markdown.diagnostics(good(), good())}".split("\n\n")
        found = [block.splitlines() for block in blocks if block.startswith("|")]
        self.assertTrue(found)
        for lines in found:
            self.assertEqual({line.count("|") for line in lines}, {lines[0].count("|")}, lines)

    def test_a_workload_without_etcd_has_no_ratio(self):
        part = good()["parts"]["ycsb"]
        part["rows"].append(part["rows"][0] | {"workload": "e"})
        self.assertEqual(markdown.ycsb_table(part)[-1], "| E | 100 | 0.0 | not comparable |  |  |")

    def test_small_transactions_are_compared_with_etcd_and_counted(self) -> None:
        self.assertIn("| pessimistic transfer | 300 | 5.0 | 200 | 9.0 | 1.50 |", tables(good()))
        self.assertIn("| Raft messages | 4.00 | 4.00 | 4.00 | 4.00 |  |  |  |",
                      markdown.diagnostics(good(), good()))

    def test_a_recovery_is_compared_with_its_control_run_if_it_has_one(self) -> None:
        recorded = good()
        del recorded["parts"]["recovery"]["rows"][1]
        self.assertIn("with a p99 of 5 ms.\nThe p99 is 4.0 times the 1 ms of", tables(good()))
        self.assertNotIn("control run", tables(recorded))
        self.assertIn("control run | 4.00 |  | 3.00, missed |", markdown.diagnostics(good(), recorded))

    def test_the_pages_show_the_results_file(self) -> None:
        results = pages.load()
        for page in pages.PAGES:
            text = page.read_text(encoding="utf-8")
            self.assertEqual(pages.filled(text, results, cli.tables(results)), text)


class CommandLine(unittest.TestCase):
    def test_parts_run_in_the_order_of_a_whole_run(self):
        self.assertEqual(cli.parse([]).names, cli.PUBLISHED["page"])
        self.assertEqual(cli.parse(["--only", "scan, batch"]).names, ["batch", "scan"])

    def test_ycsb_depends_on_the_suite(self) -> None:
        self.assertEqual(cli.parse(["--only=ycsb"]).names, ["ycsb"])
        self.assertEqual(cli.parse(["--only=ycsb", "--suite=data"]).names, ["ycsb-large"])

    def test_unknown_parts_and_updates_with_other_sizes_are_refused(self) -> None:
        for words in ("--only batch,bathc", "--only ,", "--update --rate 1"):
            with self.assertRaises(SystemExit), contextlib.redirect_stderr(io.StringIO()):
                cli.parse(words.split())
