//! Runs the binary with a few operations per path.

use std::process::Command;

fn hot_paths() -> Command {
    Command::new(env!("CARGO_BIN_EXE_hot-paths"))
}

#[test]
fn check_command_succeeds_for_every_path() {
    let dir = tempfile::tempdir().unwrap();
    let mut command = hot_paths();
    let command = command.arg("check").arg("--dir").arg(dir.path());
    let output = command.output().unwrap();
    assert!(output.status.success(), "{output:?}");
}

#[test]
fn unknown_path_name_is_refused() {
    let command = &mut hot_paths();
    let output = command
        .args(["run", "raft-commit", "--dir", "none"])
        .output();
    let output = output.unwrap();
    let stderr = String::from_utf8_lossy(&output.stderr);
    assert!(
        !output.status.success() && stderr.contains("there is no path"),
        "{stderr}"
    );
}
