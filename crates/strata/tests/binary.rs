//! Starts the binary. Cargo builds a package's binary for tests only if the package has an integration
//! test, so the process tests in the workspace's `tests/` depend on this file.

use std::process::Command;

#[test]
fn binary_prints_the_version_of_its_package() {
    let done = Command::new(env!("CARGO_BIN_EXE_strata"))
        .arg("--version")
        .output()
        .expect("the binary runs");
    let printed = String::from_utf8_lossy(&done.stdout);
    assert!(done.status.success(), "{done:?}");
    assert!(printed.contains(env!("CARGO_PKG_VERSION")), "{printed}");
}
