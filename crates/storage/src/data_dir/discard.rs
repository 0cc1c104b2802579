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
    // If the file is missing or corrupt, this may be a running member, which must not be stopped.
    if files::read_ident(path)?.is_none_or(|ident| ident.admitted) {
        return Ok(false);
    }
    // The identity file may lag behind the engine, which has the authoritative record of the
    // admission. Opening the engine also locks the directory, so that no node starts on it until
    // the files are gone.
    let dir = DataDirReader::open(path, &EngineOptions::default())?;
    let ident = dir.ident();
    // A store that has joined a running cluster is admitted as soon as it starts, so only a
    // bootstrap node can be discarded.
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
