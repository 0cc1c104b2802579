//! Golden scripts in `testdata/SUBJECT/NAME.txt`. They have the same file format as the Raft core's
//! scripts, and use the commands of `harness::language`. Each line of a response starts with the
//! verb and timestamp of its command.
//!
//! If `STRATA_REWRITE=1` is set, the tests rewrite the files with the actual output. Review the
//! resulting diff line by line.

#[path = "../../../raft/tests/golden/script.rs"]
mod script;

use std::path::Path;

use crate::harness::Cluster;
use script::Script;

/// Runs a script, and returns its text with the actual output.
fn run_script(text: &str) -> String {
    assert!(
        text.starts_with("# "),
        "a script opens with a comment on what it shows"
    );
    let (mut script, cluster) = (Script::parse(text), Cluster::new());
    for block in &mut script.blocks {
        block.output.clear();
        for command in block.commands.iter().filter(|line| !line.starts_with('#')) {
            let words: Vec<&str> = command.split_whitespace().collect();
            let output = cluster.run(command).into_iter();
            match words[0] {
                "dump" => block.output.extend(output),
                "advance" | "write" | "split" | "elect" | "safe_points" => {}
                verb => block
                    .output
                    .extend(output.map(|line| format!("{verb} {} -> {line}", words[1]))),
            }
        }
    }
    script.to_text()
}

fn run_directory(subject: &str) {
    // Read the variable at run time instead of compile time, because several checkouts may share
    // one target directory.
    let package = std::env::var_os("CARGO_MANIFEST_DIR").expect("run by cargo");
    let rewrites = std::env::var_os("STRATA_REWRITE").is_some_and(|value| value == "1");
    let listing = std::fs::read_dir(Path::new(&package).join("testdata").join(subject)).unwrap();
    let paths: Vec<_> = listing.map(|entry| entry.unwrap().path()).collect();
    assert!(!paths.is_empty());
    for path in paths {
        println!("script {}", path.display());
        let expected = std::fs::read_to_string(&path).unwrap();
        let found = run_script(&expected);
        if rewrites {
            std::fs::write(&path, found).unwrap();
            continue;
        }
        for (index, (expected, found)) in expected.lines().zip(found.lines()).enumerate() {
            assert_eq!(found, expected, "{}:{}", path.display(), index + 1);
        }
        assert_eq!(found, expected, "{}", path.display());
    }
}

#[test]
fn anomaly_scripts_match_their_golden_output() {
    run_directory("anomalies");
}

#[test]
fn protocol_scripts_match_their_golden_output() {
    run_directory("protocol");
}

#[test]
fn script_runner_recomputes_the_output() {
    let script =
        |output| format!("# Shows that the output is computed.\nget 10 a\n---\n{output}\n");
    assert_eq!(run_script(&script("nonsense")), script("get 10 -> none"));
}
