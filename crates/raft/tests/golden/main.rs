//! Golden scripts. Each file `testdata/SUBJECT/NAME.txt` describes one scenario, as commands and
//! their expected output.
//!
//! * `script` parses a file into blocks: commands, a `---` line, and their output.
//! * `commands` implements the commands, and lists them in its header.
//! * `world` holds the nodes and the network, and processes their Readys.
//! * `render` prints messages, entries and state in a compact notation.
//!
//! Each block's output is compared with the file. With `STRATA_REWRITE=1`, the file is rewritten
//! instead, and its diff must be reviewed line by line. After each command, `world` checks that no
//! term has two leaders, and that all nodes applied the same entry at each index.

#[path = "../support/mod.rs"]
mod support;

mod commands;
mod render;
mod script;
mod world;

use std::path::{Path, PathBuf};

use commands::run_block;
use script::Script;
use world::World;

/// Runs all scripts of one subject and compares or rewrites their output.
fn run_directory(subject: &str) {
    // Read the variable at run time instead of at compile time. Several checkouts may share one
    // target directory, so this binary may have been built in another checkout.
    let package = std::env::var_os("CARGO_MANIFEST_DIR").expect("run by cargo");
    let dir = Path::new(&package).join("testdata").join(subject);
    let listing = std::fs::read_dir(&dir).expect("the script directory exists");
    let mut paths: Vec<PathBuf> = listing
        .map(|entry| entry.expect("an entry").path())
        .collect();
    paths.sort();
    assert!(!paths.is_empty(), "no scripts in {}", dir.display());
    let rewrite = std::env::var_os("STRATA_REWRITE").is_some_and(|value| value == "1");
    let mut wrong = Vec::new();
    for path in paths {
        let text = std::fs::read_to_string(&path).expect("the script can be read");
        // Print the path, so that the output shows which script was running if a command panics.
        println!("script {}", path.display());
        let fresh = run_script(&text, &path);
        if fresh == text {
            continue;
        }
        if rewrite {
            std::fs::write(&path, fresh).expect("the script can be written");
        } else {
            wrong.push(format!(
                "{}\n{}",
                path.display(),
                first_difference(&text, &fresh)
            ));
        }
    }
    assert!(wrong.is_empty(), "output differs:\n{}", wrong.join("\n"));
}

/// Runs a script. Returns the script's text, with the expected output replaced by the actual
/// output.
fn run_script(text: &str, path: &Path) -> String {
    let mut script = Script::parse(text);
    assert!(
        text.starts_with("# "),
        "{} does not open with a comment on what it shows",
        path.display()
    );
    let mut world = World::default();
    for block in &mut script.blocks {
        block.output = run_block(&mut world, &block.commands);
    }
    script.to_text()
}

fn first_difference(expected: &str, found: &str) -> String {
    let mut lines = expected.lines().zip(found.lines()).enumerate();
    let differing = lines.find(|(_, (a, b))| a != b);
    match differing {
        Some((at, (a, b))) => format!("  line {}\n  expected: {a}\n  found:    {b}", at + 1),
        None => {
            let (a, b) = (expected.lines().count(), found.lines().count());
            format!("  expected {a} lines, found {b}")
        }
    }
}

#[test]
fn election_scripts_match_their_output() {
    run_directory("election");
}

#[test]
fn replication_scripts_match_their_output() {
    run_directory("replication");
}

#[test]
fn snapshot_scripts_match_their_output() {
    run_directory("snapshot");
}

#[test]
fn read_scripts_match_their_output() {
    run_directory("read");
}

#[test]
fn membership_scripts_match_their_output() {
    run_directory("membership");
}

#[test]
fn transfer_scripts_match_their_output() {
    run_directory("transfer");
}

#[test]
fn harness_detects_output_that_differs_from_the_script() {
    let text = "# Shows that the harness compares.\ncluster nodes=1\n---\nnonsense\n";
    let fresh = run_script(text, Path::new("inline"));
    assert_ne!(fresh, text);
    assert_eq!(
        first_difference(text, &fresh),
        "  expected 4 lines, found 3"
    );
}
