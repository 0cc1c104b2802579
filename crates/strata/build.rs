//! Records the commit that the binary is built from, for `strata --version` and for the version
//! that a node reports.

use std::process::Command;

/// Length of the abbreviated commit hash.
const DIGITS: usize = 10;

fn main() {
    println!("cargo::rerun-if-changed=build.rs");
    let version = env!("CARGO_PKG_VERSION");
    let full_version = match commit() {
        Some(commit) => format!("{version} ({commit})"),
        None => version.to_owned(),
    };
    println!("cargo::rustc-env=STRATA_PROGRAM={full_version}");
}

/// Returns the commit hash, or `None` outside the project's repository, such as in an unpacked
/// archive.
fn commit() -> Option<String> {
    if git(&["rev-parse", "--show-prefix"])? != "crates/strata/" {
        return None;
    }
    // Rebuild when HEAD moves. Its reflog changes with every commit and checkout.
    println!(
        "cargo::rerun-if-changed={}",
        git(&["rev-parse", "--git-path", "logs/HEAD"])?
    );
    let digits = format!("--short={DIGITS}");
    git(&["rev-parse", &digits, "HEAD"])
}

fn git(args: &[&str]) -> Option<String> {
    let output = Command::new("git").args(args).output().ok()?;
    let text = String::from_utf8(output.stdout).ok()?;
    output.status.success().then(|| text.trim().to_owned())
}
