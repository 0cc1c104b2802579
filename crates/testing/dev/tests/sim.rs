//! Runs `strata-dev sim` as a user would, and checks its output and exit codes.

use std::process::{Command, Output};

/// Runs `strata-dev sim` with these arguments and waits for it to exit.
fn sim(args: &[&str]) -> Output {
    Command::new(env!("CARGO_BIN_EXE_strata-dev"))
        .arg("sim")
        .args(args)
        .output()
        .expect("the binary runs")
}

fn text(bytes: &[u8]) -> String {
    String::from_utf8(bytes.to_vec()).expect("output is text")
}

#[test]
fn sim_runs_seeds_and_prints_coverage_counters() {
    let done = sim(&["--seeds", "0..3", "--ops", "300"]);
    let out = text(&done.stdout);
    assert_eq!(done.status.code(), Some(0), "{out}{}", text(&done.stderr));
    assert!(out.contains("leader changes"), "{out}");
    assert!(out.contains("3 seeds, 0 failed"), "{out}");

    let done = sim(&["--seeds", "0..3", "--ops", "300", "--format", "json"]);
    let line: serde_json::Value = serde_json::from_slice(&done.stdout).expect("one JSON value");
    assert_eq!(line["seeds"], 3);
    assert_eq!(line["failed"], 0);
    assert!(
        line["counters"]["confirmed reads"].as_u64() > Some(0),
        "{line}"
    );
}

#[test]
fn transaction_simulation_can_be_traced_and_replayed() {
    let done = sim(&["--txn", "--seeds", "0..3", "--format", "json"]);
    assert_eq!(done.status.code(), Some(0), "{}", text(&done.stdout));
    let line: serde_json::Value = serde_json::from_slice(&done.stdout).expect("one JSON value");
    assert_eq!(line["seeds"], 3);
    assert!(line["acknowledged"].as_u64() > Some(0), "{line}");
    assert_eq!(
        line["counters"]["transactions committed"],
        line["acknowledged"]
    );

    let directory = tempfile::tempdir().expect("a directory");
    let path = directory.path().join("run.txt");
    let file = path.to_str().expect("a UTF-8 path");
    let done = sim(&["--txn", "--seeds", "1..2", "--ops", "50", "--trace", file]);
    assert!(text(&done.stdout).contains("GC rounds"), "{done:?}");
    let done = sim(&["--replay", file]);
    assert!(text(&done.stdout).starts_with("equal: "), "{done:?}");

    // `--txn` is rejected, because the trace already records the kind of run.
    assert_eq!(sim(&["--txn", "--replay", file]).status.code(), Some(2));
}

/// Both threads try to claim another seed after the last one. The seed counter must not wrap
/// around.
#[test]
fn sim_accepts_seeds_up_to_u64_max() {
    let seeds = format!("{}..{}", u64::MAX - 3, u64::MAX);
    let done = sim(&["--seeds", &seeds, "--ops", "30", "--threads", "2"]);
    let out = text(&done.stdout);
    assert_eq!(done.status.code(), Some(0), "{out}{}", text(&done.stderr));
    assert!(out.contains("3 seeds, 0 failed"), "{out}");
}

#[test]
fn bad_input_sim_invalid_seed_range_gives_a_one_line_error() {
    for word in ["9..5", "5..5", "five", "0..", "-3..5"] {
        let done = sim(&["--seeds", word]);
        let line = text(&done.stderr);
        assert_eq!(done.status.code(), Some(2), "{word}: {line}");
        assert_eq!(line.lines().count(), 1, "{word}: {line}");
        assert!(line.starts_with("error: "), "{word}: {line}");
    }
    let done = sim(&["--seeds", "0..2", "--trace", "nowhere"]);
    assert_eq!(done.status.code(), Some(2), "{}", text(&done.stderr));
}

#[test]
fn sim_replay_accepts_only_an_unaltered_trace() {
    let dir = tempfile::tempdir().expect("a directory");
    let path = dir.path().join("run.txt");
    let file = path.to_str().expect("a UTF-8 path");
    let done = sim(&["--seeds", "1..2", "--ops", "100", "--trace", file]);
    assert_eq!(done.status.code(), Some(0), "{}", text(&done.stderr));

    let done = sim(&["--replay", file]);
    let out = text(&done.stdout);
    assert_eq!(done.status.code(), Some(0), "{}", text(&done.stderr));
    assert!(out.starts_with("equal: "), "{out}");

    let written = std::fs::read_to_string(&path).expect("the trace");
    let changed = written.replacen("step ", "stop ", 1);
    std::fs::write(&path, changed).expect("written again");
    let done = sim(&["--replay", file]);
    assert_eq!(done.status.code(), Some(1), "another event is a difference");
    assert!(text(&done.stderr).contains("in the file"));

    // Truncate the trace in the middle of a line.
    let lines: Vec<&str> = written.lines().collect();
    let cut = [&lines[..502].join("\n"), "\n", &lines[502][..5]].concat();
    std::fs::write(&path, cut).expect("written again");
    let done = sim(&["--replay", file]);
    let line = text(&done.stderr);
    assert_eq!(done.status.code(), Some(3), "{line}");
    assert!(line.contains("truncated after 500 events"), "{line}");
    assert_eq!(line.lines().count(), 1, "{line}");

    let later = written.replacen("version 1", "version 99", 1);
    std::fs::write(&path, later).expect("written again");
    let done = sim(&["--replay", file]);
    let line = text(&done.stderr);
    assert_eq!(done.status.code(), Some(3), "{line}");
    assert!(
        line.contains("has version 99; this binary supports version 1"),
        "{line}"
    );
    assert_eq!(line.lines().count(), 1, "{line}");

    let done = sim(&["--replay", "/nonexistent/run.txt"]);
    assert_eq!(done.status.code(), Some(3));
}

#[test]
fn bad_input_sim_invalid_plan_is_refused() {
    let dir = tempfile::tempdir().expect("a directory");
    let path = dir.path().join("plan.json");
    let file = path.to_str().expect("a UTF-8 path");
    for (plan, expected) in [("{}", "not a plan"), ("{\"version\":9}", "has version 9")] {
        std::fs::write(&path, plan).expect("a file");
        let done = sim(&["--plan", file]);
        let line = text(&done.stderr);
        assert_eq!(done.status.code(), Some(3), "{line}");
        assert!(line.contains(expected), "{line}");
    }
    // Take the plan of a real run, and make its shard count impossibly large.
    let run = dir.path().join("run.txt");
    let run = run.to_str().expect("a UTF-8 path");
    sim(&["--seeds", "1..2", "--ops", "10", "--trace", run]);
    let written = std::fs::read_to_string(run).expect("the trace");
    let plan = written.lines().nth(1).expect("the plan");
    let shards = plan.find("\"raft_shards\":").expect("the field") + 14;
    let large = [&plan[..shards], "10000000", &plan[shards..]].concat();
    std::fs::write(&path, large).expect("a file");
    let done = sim(&["--plan", file]);
    let line = text(&done.stderr);
    assert_eq!(done.status.code(), Some(3), "{line}");
    assert!(line.contains("raft_shards is 10000000"), "{line}");
    assert!(line.contains("must be 1 to 16"), "{line}");
    assert_eq!(line.lines().count(), 1, "{line}");
}
