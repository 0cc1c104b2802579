//! The walks of `docs/walks.md`: golden scripts in `testdata/walks/`, in which three simulated stores
//! print what they do. They have the same file format as the Raft core's scripts.
//!
//! * `commands` runs a script's commands, and lists them in its header.
//! * `clients` runs its transactions.
//! * `printer` turns the stores' events into lines, in the notation of `render`.
//! * `page` checks the page against the scripts and the code.
//!
//! If `STRATA_REWRITE=1` is set, the tests rewrite the scripts with the actual output. Review the
//! resulting diff line by line, and update the page.

mod clients;
mod commands;
mod page;
mod printer;
mod render;
#[path = "../../../../../raft/tests/golden/script.rs"]
mod script;

use std::path::{Path, PathBuf};

use commands::Walk;
use script::Script;

const WALKS: [&str; 3] = ["put", "snapshot", "transaction"];

/// Returns the path of a file, given relative to this crate.
fn path_of(file: &str) -> PathBuf {
    // Read the variable at run time instead of compile time, because several checkouts may share
    // one target directory.
    let package = std::env::var_os("CARGO_MANIFEST_DIR").expect("run by cargo");
    Path::new(&package).join(file)
}

fn script_path(walk: &str) -> PathBuf {
    path_of(&format!("testdata/walks/{walk}.txt"))
}

fn read(path: &Path) -> String {
    std::fs::read_to_string(path).unwrap_or_else(|error| panic!("{}: {error}", path.display()))
}

/// Runs a script, and returns its text with the actual output.
fn run_script(text: &str, seed: u64) -> String {
    let (mut script, mut walk) = (Script::parse(text), None::<Walk>);
    for block in &mut script.blocks {
        block.output.clear();
        for command in block.commands.iter().filter(|line| !line.starts_with('#')) {
            let words = Vec::from_iter(command.split_whitespace());
            match &mut walk {
                Some(walk) => block.output.extend(walk.run(&words)),
                None => walk = Some(Walk::start(&words, seed)),
            }
        }
    }
    script.to_text()
}

fn assert_same(found: &str, expected: &str, place: &str) {
    for (index, (found, expected)) in found.lines().zip(expected.lines()).enumerate() {
        assert_eq!(found, expected, "{place}:{}", index + 1);
    }
    assert_eq!(found, expected, "{place}");
}

fn check_script(walk: &str) {
    let path = script_path(walk);
    let expected = read(&path);
    let found = run_script(&expected, 0);
    match std::env::var_os("STRATA_REWRITE").is_some_and(|value| value == "1") {
        true => std::fs::write(&path, found).expect("the script can be written"),
        false => assert_same(&found, &expected, &path.display().to_string()),
    }
}

#[test]
fn put_script_matches_its_golden_output() {
    check_script("put");
}

#[test]
fn snapshot_script_matches_its_golden_output() {
    check_script("snapshot");
}

#[test]
fn transaction_script_matches_its_golden_output() {
    check_script("transaction");
}

/// Almost any change to the product shifts the simulator's random numbers, as another seed does.
/// The scripts' output is quoted in `docs/walks.md`, and must not change then, so it must be the
/// same for every seed.
#[test]
fn output_does_not_depend_on_the_seed() {
    for walk in WALKS {
        let text = read(&script_path(walk));
        let expected = run_script(&text, 0);
        for seed in crate::common::seeds_or(1..4) {
            let place = format!("seed {seed}, {walk}.txt");
            assert_same(&run_script(&text, seed), &expected, &place);
        }
    }
}
