//! Records that an engine is damaged, which means that one of its files is missing or has failed
//! its checksum (rule `damage-is-recorded`).
//!
//! The record is the file `DAMAGED` in the engine's directory. It survives restarts, and is removed
//! when the engine is replaced. Earlier releases and RocksDB ignore it. Only the first damaged file
//! is recorded, because the remedy is the same for any number of files.

use std::fs::File;
use std::io::{self, Read as _, Write as _};
use std::path::{Path, PathBuf};
use std::sync::{Arc, OnceLock};

const RECORD_FILE: &str = "DAMAGED";
/// Maximum length of a description, in characters.
const DESCRIPTION_CHARS_MAX: usize = 1024;
/// The description that is used if a crash or a full disk has left the `DAMAGED` file empty.
const UNKNOWN: &str = "the name of the file was not recorded";

/// An engine's damage record, shared by all clones of this value. A record created by `default()`
/// is kept only in memory.
#[derive(Clone, Debug, Default)]
pub struct Damage {
    description: Arc<OnceLock<String>>,
    dir: Option<Arc<PathBuf>>,
}

impl Damage {
    /// Loads the record of the engine in `dir`, which need not be open.
    #[must_use]
    pub fn load(dir: &Path) -> Self {
        let (file, description) = (dir.join(RECORD_FILE), OnceLock::new());
        if file.is_file() {
            // The file's existence alone marks the engine as damaged. If reading the file fails,
            // only the description is lost.
            let mut bytes = Vec::new();
            let bytes_max = (DESCRIPTION_CHARS_MAX * size_of::<char>()) as u64;
            let _ = File::open(file).and_then(|file| file.take(bytes_max).read_to_end(&mut bytes));
            description.get_or_init(|| one_line(&String::from_utf8_lossy(&bytes)));
        }
        Damage {
            description: Arc::new(description),
            dir: Some(Arc::new(dir.to_owned())),
        }
    }

    /// Returns an empty damage record, ignoring any `DAMAGED` file in `dir`. The first call of
    /// `record` overwrites that file.
    pub(crate) fn replacing(dir: &Path) -> Self {
        Damage {
            description: Arc::default(),
            dir: Some(Arc::new(dir.to_owned())),
        }
    }

    /// Deletes the record in `dir`. A failure is harmless, because the next startup then just
    /// verifies the engine again.
    pub(crate) fn delete(dir: &Path) {
        let _ = std::fs::remove_file(dir.join(RECORD_FILE));
    }

    /// Records damage, unless the engine already has a damage record. The description should name
    /// the damaged file. The record is written immediately, so it survives a process crash. It
    /// survives a power cut only after a background thread has synced it.
    pub fn record(&self, description: impl AsRef<str>) {
        let description = one_line(description.as_ref());
        if self.description.set(description.clone()).is_ok()
            && let Some(dir) = &self.dir
        {
            // If the write fails, this process still has the record in memory, and the next process
            // detects the damage again.
            let _ = write(dir, &description);
        }
    }

    /// Returns the description of the recorded damage, without accessing the disk.
    #[must_use]
    pub fn get(&self) -> Option<String> {
        self.description.get().cloned()
    }
}

fn one_line(text: &str) -> String {
    let line: String = text.trim().chars().take(DESCRIPTION_CHARS_MAX).collect();
    match line.is_empty() {
        true => UNKNOWN.to_owned(),
        false => line.replace(char::is_control, " "),
    }
}

fn write(dir: &Path, description: &str) -> io::Result<()> {
    let mut file = File::create(dir.join(RECORD_FILE))?;
    let (written, dir) = (writeln!(file, "{description}"), File::open(dir)?);
    // Sync on a separate thread, because the caller may be a network thread, which must not wait
    // for a failing disk.
    let sync = move || file.sync_all().and(dir.sync_all());
    let thread = std::thread::Builder::new().name("damage-record".to_owned());
    thread.spawn(sync).and(written)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn first_recorded_damage_survives_a_restart() {
        let dir = tempfile::tempdir().unwrap();
        let damage = Damage::load(dir.path());
        assert_eq!(damage.get(), None);
        assert_eq!(std::fs::read_dir(dir.path()).unwrap().count(), 0);
        damage.clone().record("first\nfile");
        damage.record("second file");
        assert_eq!(damage.get().unwrap(), "first file");
        assert_eq!(Damage::load(dir.path()).get().unwrap(), "first file");
    }

    #[test]
    fn empty_record_counts_as_damage() {
        let dir = tempfile::tempdir().unwrap();
        File::create(dir.path().join(RECORD_FILE)).unwrap();
        assert_eq!(Damage::load(dir.path()).get().unwrap(), UNKNOWN);
    }
}
