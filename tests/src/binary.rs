//! The binary under test.

use anyhow::{Context, ensure};
use std::path::{Path, PathBuf};

/// Returns the path in `STRATA_BIN`. If that variable is unset, returns the path of the binary that
/// was built with the same Cargo profile as this test.
///
/// # Panics
/// If the built binary is missing or older than its sources. This can happen with
/// `cargo test -p strata-tests`, which does not rebuild the binary.
pub fn strata_binary() -> PathBuf {
    if let Some(path) = std::env::var_os("STRATA_BIN") {
        return path.into();
    }
    let path = ancestor(2).join("strata");
    // Read the path at run time, not compile time, because several checkouts may share one target
    // directory.
    let package = std::env::var_os("CARGO_MANIFEST_DIR").expect("run by cargo");
    if let Err(error) = check_not_older(&path, &Path::new(&package).join("..")) {
        panic!("{error:#}; run `cargo build --workspace`");
    }
    path
}

/// Returns Cargo's target directory, where tests keep their build output.
pub(crate) fn target_dir() -> PathBuf {
    ancestor(3)
}

/// Returns an ancestor directory of this test binary, whose path is `TARGET/PROFILE/deps/NAME`.
fn ancestor(levels: usize) -> PathBuf {
    let test = std::env::current_exe().expect("the path of this test");
    let directory = test.ancestors().nth(levels);
    directory.expect("a target directory").to_owned()
}

/// Checks that the binary is not older than any source in its Cargo dep-info file.
fn check_not_older(binary: &Path, repository: &Path) -> anyhow::Result<()> {
    let modified = |path: &Path| path.metadata()?.modified();
    let built = modified(binary).with_context(|| binary.display().to_string())?;
    let rule = std::fs::read_to_string(binary.with_extension("d"))
        .unwrap_or_else(|_| library_rules(binary));
    for source in rule.split_whitespace().filter(|word| word.ends_with(".rs")) {
        let is_newer = modified(&repository.join(source)).is_ok_and(|changed| changed > built);
        ensure!(!is_newer, "{} is older than {source}", binary.display());
    }
    Ok(())
}

/// Returns the concatenated dep-info files of the libraries that the binary links. They are the
/// fallback if the binary's own dep-info file is missing. `cargo build` writes that file, but
/// `cargo test` does not.
fn library_rules(binary: &Path) -> String {
    let deps = binary.with_file_name("deps");
    let rules = deps.read_dir().into_iter().flatten().filter_map(|entry| {
        let name = entry.ok()?.file_name().into_string().ok()?;
        let stem = name.strip_prefix("libstrata")?.strip_suffix(".rlib")?;
        let is_linked = !stem.starts_with("_tests-") && !stem.starts_with("_mutator-");
        is_linked.then(|| std::fs::read_to_string(deps.join(format!("strata{stem}.d"))).ok())?
    });
    rules.collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::time::{Duration, SystemTime};

    #[test]
    fn a_binary_older_than_a_source_is_refused() {
        let directory = tempfile::tempdir().unwrap();
        let root = directory.path();
        let check = || check_not_older(&root.join("strata"), root);
        let write = |name, seconds| {
            let file = std::fs::File::create(root.join(name)).unwrap();
            let time = SystemTime::UNIX_EPOCH + Duration::from_secs(seconds);
            file.set_modified(time).unwrap();
        };
        check().unwrap_err();
        std::fs::write(root.join("strata.d"), "strata: lib.rs log.rs\n").unwrap();
        write("strata", 2000);
        write("lib.rs", 1000);
        write("tests.rs", 3000);
        check().unwrap();
        write("log.rs", 3000);
        let older = check().unwrap_err();
        assert!(older.to_string().contains("log.rs"), "{older:#}");
    }
}
