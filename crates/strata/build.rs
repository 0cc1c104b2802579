//! Records the optimization level, and the commit for `strata --version` and for the version that a
//! node reports.

use std::process::Command;

/// Length of the abbreviated commit hash.
const DIGITS: usize = 10;

fn main() {
    println!("cargo::rerun-if-changed=build.rs");
    let level = std::env::var("OPT_LEVEL").expect("cargo names the optimization level");
    println!("cargo::rustc-env=BUILD_OPT_LEVEL={level}");
    // The Makefile passes the commit straight to `main.rs`, because each run of this script
    // recompiles the whole package.
    if std::env::var_os("BUILD_COMMIT").is_none()
        && let Some(commit) = commit()
    {
        println!("cargo::rerun-if-env-changed=BUILD_COMMIT");
        println!("cargo::rustc-env=BUILD_COMMIT={commit}");
    }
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
