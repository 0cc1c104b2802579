//! Empties a data directory whose store was never admitted to a cluster.
//!
//! Such a store has never voted or acknowledged an entry, so it holds nothing that anyone needs.

use std::fs;
use std::io::ErrorKind;
use std::path::Path;

use super::files::{self, FORMAT_FILE, SPARE_FORMAT_FILE, file_error};
use super::members::MEMBERS_FILE;
use super::rebuild::STORE_ENTRIES;
use super::{DataDirError, DataDirReader};
use crate::rocks::EngineOptions;

/// Deletes the files of the store in `path`. Returns false, and changes nothing, if it was ever admitted.
///
/// # Errors
/// A [`DataDirError`]. It is `InUse` only if the running store has not been admitted so far.
pub fn discard_unadmitted(path: &Path) -> Result<bool, DataDirError> {
    if files::read_format(path)?.is_none() && path.is_dir() {
        return Ok(true);
    }
    // The caller stops a running node if this function finds its directory in use. That must not
    // happen to a member of a cluster, so check the identity file before opening the engine. If
    // that file is missing or corrupt, the store may be a member, and is left alone.
    if files::read_ident(path)?.is_none_or(|ident| ident.admitted) {
        return Ok(false);
    }
    // The identity file may lag behind the engine, which has the authoritative record of the
    // admission. Opening the engine also locks the directory, so that no node starts on it until
    // the files are gone.
    let dir = DataDirReader::open(path, &EngineOptions::default())?;
    let ident = dir.ident();
    // This function may delete only a store that was never admitted, which means that it was never
    // allowed to vote. Only a store of `--initial-cluster` has to wait for that permission. One
    // that was started with `--join` gets it as soon as it starts, so its files are always kept.
    if ident.admitted || !ident.initial_stores.contains(&ident.store_id) {
        return Ok(false);
    }
    for name in STORE_ENTRIES
        .into_iter()
        .chain([MEMBERS_FILE, SPARE_FORMAT_FILE, FORMAT_FILE])
    {
        let entry = path.join(name);
        // An engine's directory may be a mount point, so only its contents are deleted.
        let deleted = match fs::read_dir(&entry) {
            Ok(mut inner) => inner.try_for_each(|file| remove(&file?.path())),
            Err(_) => remove(&entry),
        };
        deleted.map_err(|error| file_error(&entry, "delete", &error))?;
    }
    Ok(true)
}

fn remove(path: &Path) -> std::io::Result<()> {
    match fs::remove_file(path) {
        Err(error) if error.kind() == ErrorKind::IsADirectory => fs::remove_dir_all(path),
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(()),
        result => result,
    }
}
