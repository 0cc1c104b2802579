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
    let path = profile_dir().join("strata");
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
    let dir = profile_dir();
    dir.parent().expect("a target directory").to_owned()
}

/// Returns `TARGET/PROFILE`. The depth of a test binary in it changes with Cargo's version, so the
/// directory is recognized by Cargo's lock file.
fn profile_dir() -> PathBuf {
    let test = std::env::current_exe().expect("the path of this test");
    let found = test
        .ancestors()
        .find(|dir| dir.join(".cargo-lock").exists());
    found.expect("Cargo has built this test").to_owned()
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
    // A library is `build/PACKAGE/HASH/out/libNAME.rlib`, and its dep-info file `NAME.d` beside it.
    let files = children(&binary.with_file_name("build"))
        .flat_map(|package| children(&package))
        .flat_map(|unit| children(&unit.join("out")));
    let rules = files.filter_map(|file| {
        let name = file.file_name()?.to_str()?;
        let stem = name.strip_circumfix("libstrata", ".rlib")?;
        let is_linked = !stem.starts_with("_tests-") && !stem.starts_with("_mutator-");
        let rule = file.with_file_name(format!("strata{stem}.d"));
        is_linked.then(|| std::fs::read_to_string(rule).ok())?
    });
    rules.collect()
}

/// Returns the paths in `dir`, or none if it cannot be read.
fn children(dir: &Path) -> impl Iterator<Item = PathBuf> + use<> {
    let entries = dir.read_dir().into_iter().flatten().flatten();
    entries.map(|entry| entry.path())
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::time::{Duration, SystemTime};

    /// Cargo does not promise the layout of its output. After a change, no source would be compared.
    #[test]
    fn the_sources_of_libraries_are_found_in_the_output_of_this_cargo() {
        let rules = library_rules(&profile_dir().join("strata"));
        assert!(rules.contains("crates/client/src/lib.rs"), "{rules}");
    }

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
