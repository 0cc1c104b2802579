//! Runs `strata-dev bench` as `make bench` does, and checks its output and exit codes.

use std::process::Command;

use serde_json::Value;

/// Runs `strata-dev bench`, expects it to exit with `code`, and returns its reports.
fn bench(line: &str, more: &[&str], code: i32) -> Vec<Value> {
    let done = Command::new(env!("CARGO_BIN_EXE_strata-dev"))
        .args(["--format", "json", "bench"])
        .args(line.split(' '))
        .args(more)
        .output()
        .expect("the binary runs");
    assert_eq!(done.status.code(), Some(code), "{done:?}");
    let reports = serde_json::Deserializer::from_slice(&done.stdout).into_iter();
    reports.map(Result::unwrap).collect()
}

#[test]
fn iterator_benchmark_runs_and_leaves_no_files() {
    let directory = tempfile::tempdir().unwrap();
    let dir = directory.path().to_str().unwrap();
    let line = "iterator --keys 500 --limit 100 --seconds 1 --dir";
    let report = &bench(line, &[dir], 0)[0];
    assert!(report["operations"].as_u64().unwrap() >= 100, "{report}");
    assert_eq!(report["wrong_answers"], 0, "{report}");
    assert_eq!(directory.path().read_dir().unwrap().count(), 0);
    bench("iterator --keys 99 --limit 100", &[], 2);
    bench("iterator --limit 0", &[], 2);
}

#[test]
fn noop_benchmark_reports_puts_and_gets() {
    let reports = bench("noop --keys 60 --clients 1 --seconds 1", &[], 0);
    let kinds = Vec::from_iter(reports.iter().map(|report| &report["kind"]));
    assert_eq!(kinds, ["put", "get"]);
    for report in reports {
        assert_eq!(report["target"], "noop", "{report}");
        assert_eq!(report["wrong_answers"], 0, "{report}");
    }
}

#[test]
fn etcd_benchmark_rejects_other_kinds_of_load() {
    bench("etcd scan --endpoints 127.0.0.1:1", &[], 2);
}
