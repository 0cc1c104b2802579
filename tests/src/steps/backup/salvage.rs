//! Runs a salvage.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::time::SystemTime;

use super::*;

/// Returns every file under a directory, with its content and modification time.
pub fn files(directory: &Path) -> BTreeMap<PathBuf, (Vec<u8>, SystemTime)> {
    let mut found = BTreeMap::new();
    for entry in std::fs::read_dir(directory).unwrap() {
        let path = entry.unwrap().path();
        if path.is_dir() {
            found.extend(files(&path));
        } else {
            let modified = path.metadata().unwrap().modified().unwrap();
            found.insert(path.clone(), (std::fs::read(&path).unwrap(), modified));
        }
    }
    found
}

pub fn salvage(file: &Path, directories: &[&Path]) -> Finished {
    let args = [
        "backup",
        "salvage",
        text(file),
        "--scratch-dir",
        text(file.parent().unwrap()),
        "--data-dir",
    ];
    strata(
        &Vec::from_iter(
            args.into_iter()
                .chain(directories.iter().map(|path| text(path))),
        ),
        b"",
    )
}
