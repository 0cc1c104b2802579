//! Behaviour that depends on how the tests are run: by `make soak`, in CI, or locally.

use std::io::Write;

/// Returns whether the tests run under `make soak`. Only then may a test use fresh random seeds.
pub fn is_soak() -> bool {
    std::env::var_os("STRATA_SOAK").is_some()
}

/// Returns whether this part of `make soak` runs one test at a time. Only then may a test depend on
/// the machine's speed.
pub fn runs_alone() -> bool {
    is_soak() && std::env::var("NEXTEST_TEST_THREADS").is_ok_and(|threads| threads == "1")
}

/// Reports that a check cannot run on this machine.
///
/// # Panics
/// If `CI` is set, because every check must run in CI.
pub fn skip(reason: &str) {
    assert!(
        std::env::var_os("CI").is_none(),
        "CI must not skip: {reason}"
    );
    // Write to stderr directly, because `cargo test` would capture the output of `eprintln!`.
    let thread = std::thread::current();
    let test = thread.name().unwrap_or_default();
    let _ = writeln!(std::io::stderr(), "SKIPPED: {reason} ({test})");
}
