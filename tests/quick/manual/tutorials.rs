//! Runs the commands of `docs/tour.md`, and compares `docs/transfer.md` with the tested programs.

use std::path::Path;
use std::process::Command;
use strata_tests::{ClientProgram, eventually_sync, reserve_consecutive, strata_binary};

fn read(path: &str) -> String {
    let package = std::env::var_os("CARGO_MANIFEST_DIR").expect("run by cargo");
    std::fs::read_to_string(Path::new(&package).join("..").join(path)).unwrap()
}

fn code_blocks<'a>(page: &'a str, language: &str) -> Vec<&'a str> {
    let blocks = page.split("```").skip(1).step_by(2);
    blocks
        .filter_map(|block| block.strip_prefix(language))
        .collect()
}

/// Returns a line's words, without what differs between runs: numbers, units, and the error text in
/// parentheses.
fn shape(line: &str) -> Vec<&str> {
    let varies = |word: &str| word.ends_with("iB") || word.contains(|c: char| c.is_ascii_digit());
    let (before, rest) = line.split_once('(').unwrap_or((line, ""));
    let after = rest.rsplit(')').next().unwrap_or_default();
    before
        .split_whitespace()
        .chain(after.split_whitespace())
        .map(|word| if varies(word) { "#" } else { word })
        .collect()
}

/// Checks that the lines of `shown` appear in order. A busy machine may add findings.
fn resembles(printed: &str, shown: &str) -> Result<(), String> {
    let mut lines = printed.lines().map(shape);
    let is_complete = shown
        .lines()
        .all(|line| lines.any(|found| found == shape(line)));
    is_complete
        .then_some(())
        .ok_or_else(|| format!("{printed}\ninstead of\n{shown}"))
}

#[tokio::test]
async fn tour_commands_print_what_the_page_shows() {
    let dir = tempfile::tempdir().unwrap();
    let ports = reserve_consecutive(4).unwrap();
    let endpoints = Vec::from_iter(ports[..3].iter().map(|port| port.address())).join(",");
    let shell = |script: &str| {
        let mut bash = Command::new("bash");
        let prelude = r#"exec 2>&1; strata() { exec "$0" --timeout 20m "$@"; }"#;
        bash.args(["-c", &format!("{prelude}\n{script}")])
            .arg(strata_binary());
        bash.current_dir(&dir).env("STRATA_ENDPOINTS", &endpoints);
        bash
    };
    let run = |script: &str| String::from_utf8(shell(script).output().unwrap().stdout).unwrap();
    let mut up: Option<(ClientProgram, String)> = None;
    // Each node's process ID on the page, and in this run.
    let mut pids = std::collections::BTreeMap::new();
    // The command that the history ends with, on the page and in this run.
    let mut undo = [String::new(), String::new()];
    let page = read("docs/tour.md");
    for step in code_blocks(&page, "console").concat().split("\n$ ").skip(1) {
        let (command, shown) = step.split_once('\n').unwrap_or((step, ""));
        let shown = shown.trim_end();
        println!("$ {command}");
        match Vec::from_iter(command.split(' '))[..] {
            ["strata", "up", ..] => {
                if let Some((program, pid)) = up.take() {
                    run(&format!("kill -INT {pid}"));
                    program.succeeded().await;
                }
                let script = format!("echo $$; {command} --port {}", ports[0].number());
                let mut program = ClientProgram::start("tour", shell(&script));
                let pid = program.wait_for_line("").await;
                for line in shown.lines() {
                    let (first, rest) = line.split_once(' ').unwrap();
                    let printed = program.wait_for_line(first).await;
                    resembles(&printed, rest).unwrap();
                    let pid = |line: &str| Some(line.split_once(" pid ")?.1.to_owned());
                    pids.extend(pid(line).zip(pid(&printed)));
                }
                up = Some((program, pid));
            }
            ["kill", "-9", pid] => assert_eq!(run(&format!("kill -9 {}", pids[pid])), shown),
            ["strata", "store", ..] => {
                eventually_sync(command, || {
                    let printed = run(command);
                    let has_no_regions = |row: &str| row.split_whitespace().nth(4) == Some("0");
                    if printed.lines().any(has_no_regions) {
                        return Err(printed);
                    }
                    resembles(&printed, shown)
                })
                .await
            }
            ["strata", "why", ..] => {
                eventually_sync(command, || resembles(&run(command), shown)).await
            }
            ["strata", "txn", "history", ..] => {
                let printed = run(command);
                resembles(&printed, shown).unwrap();
                undo = [shown, &printed].map(|text| text.lines().last().unwrap().trim().to_owned());
            }
            ["strata", "undo", ..] => {
                resembles(&run(&command.replace(&undo[0], &undo[1])), shown).unwrap()
            }
            _ => assert_eq!(run(command).trim_end(), shown),
        }
    }
    assert_eq!(pids.len(), 7, "the tour starts three nodes, then four");
}

#[test]
fn transfer_page_quotes_the_tested_programs() {
    let page = read("docs/transfer.md");
    for (language, path) in [
        ("go", "examples/go/transfer/main.go"),
        ("python", "examples/python/transfer.py"),
        ("rust", "crates/client/examples/transfer.rs"),
    ] {
        let [block] = code_blocks(&page, language)[..] else {
            panic!("expected one block of {language}");
        };
        assert!(read(path).contains(block), "{path} has changed");
    }
}
