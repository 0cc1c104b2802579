//! Writes the objects of a repository in a directory.
//!
//! `object_store` creates missing directories at any point of a write. It would thus continue the log
//! under the mount point of a disk that has just vanished, and leave a hole on that disk.

use std::fs::{self, DirBuilder, File};
use std::io::{self, ErrorKind, Write};
use std::os::unix::fs::DirBuilderExt;
use std::path::Path;
use std::time::Duration;

use super::Name;

pub(super) const DIRECTORIES: [&str; 2] = ["log", "base"];
/// A temporary file of this age was left by a crash.
const ABANDONED_AGE: Duration = Duration::from_secs(3600);
/// Maximum number of temporary files of one object.
const TEMPORARY_MAX: u32 = 10_000;

/// Creates private subdirectories, and removes the temporary files `NAME#NUMBER` of crashed writes.
pub(super) fn prepare(root: &Path) -> io::Result<()> {
    for directory in DIRECTORIES {
        let path = root.join(directory);
        let absent = path.ancestors().take_while(|dir| !dir.exists()).count();
        DirBuilder::new()
            .recursive(true)
            .mode(0o700)
            .create(&path)?;
        for parent in path.ancestors().skip(1).take(absent) {
            File::open(parent)?.sync_all()?;
        }
        for file in path.read_dir()? {
            let file = file?;
            let name = format!("{directory}/{}", file.file_name().display());
            if name
                .split_once('#')
                .is_some_and(|(object, _)| Name::parse(object).is_some())
                && let Ok(modified) = file.metadata().and_then(|metadata| metadata.modified())
                && modified.elapsed().is_ok_and(|age| age > ABANDONED_AGE)
            {
                fs::remove_file(file.path())?;
            }
        }
    }
    Ok(())
}

/// Stores an object durably. Returns false if it exists and may not be overwritten.
pub(super) fn put(root: &Path, name: Name, bytes: &[u8]) -> io::Result<bool> {
    put_with(root, name, bytes, |file| {
        nix::unistd::close(file).map_err(io::Error::from)
    })
}

fn put_with(
    root: &Path,
    name: Name,
    bytes: &[u8],
    close: fn(File) -> io::Result<()>,
) -> io::Result<bool> {
    let [log, base] = DIRECTORIES.map(|name| root.join(name));
    if !base.exists() && log.exists() {
        match DirBuilder::new().mode(0o700).create(base) {
            // A concurrent write has created it.
            Err(error) if error.kind() == ErrorKind::AlreadyExists => {}
            created => created?,
        }
        File::open(root)?.sync_all()?;
    }
    let path = root.join(name.to_string());
    let parent = File::open(path.parent().unwrap_or(root))?;
    for number in 1..=TEMPORARY_MAX {
        let temporary = root.join(format!("{name}#{number}"));
        let mut file = match File::create_new(&temporary) {
            Err(error) if error.kind() == ErrorKind::AlreadyExists => continue,
            file => file?,
        };
        let written = file.write_all(bytes).and_then(|()| file.sync_all());
        // Some network file systems upload a file only when it is closed, and `drop` ignores errors.
        let written = written.and(close(file));
        let stored = written.and_then(|()| publish(name, &temporary, &path));
        // After a rename, another writer may have taken the temporary name.
        if name != Name::Cursors || stored.is_err() {
            let _ = fs::remove_file(temporary);
        }
        return stored.and_then(|is_new| parent.sync_all().map(|()| is_new));
    }
    Err(io::Error::other(format!(
        "{name} has too many temporary files"
    )))
}

fn publish(name: Name, temporary: &Path, path: &Path) -> io::Result<bool> {
    if name == Name::Cursors {
        return fs::rename(temporary, path).map(|()| true);
    }
    match fs::hard_link(temporary, path) {
        Ok(()) => Ok(true),
        Err(error) if error.kind() == ErrorKind::AlreadyExists => Ok(false),
        Err(error) => Err(io::Error::other(format!("cannot create a link: {error}"))),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::repository::Repository;

    #[test]
    fn object_is_not_stored_if_closing_it_fails() {
        let dir = tempfile::tempdir().unwrap();
        prepare(dir.path()).unwrap();
        let stored = put_with(dir.path(), Name::Entry(1), b"entry", |_| {
            Err(ErrorKind::StorageFull.into())
        });
        assert_eq!(stored.unwrap_err().kind(), ErrorKind::StorageFull);
        assert_eq!(dir.path().join("log").read_dir().unwrap().count(), 0);
    }

    #[tokio::test]
    async fn directory_that_vanishes_during_a_write_is_not_recreated() {
        let dir = tempfile::tempdir().unwrap();
        let [root, away] = ["root", "away"].map(|name| dir.path().join(name));
        let store = Repository::new(&root, &Default::default(), false)
            .unwrap()
            .store;
        store.prepare().unwrap();
        for name in (1..50).map(Name::Entry) {
            let unmount = async { fs::rename(&root, &away).unwrap() };
            let (first, ()) = futures::future::join(store.put(name, "entry".into()), unmount).await;
            assert!(!root.exists(), "{first:?}");
            fs::rename(&away, &root).unwrap();
            assert_eq!(
                store.put(name, "entry".into()).await.unwrap(),
                first.is_err()
            );
        }
    }
}
