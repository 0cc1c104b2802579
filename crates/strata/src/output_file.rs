//! An output file that appears under its name only when it is complete and synced. Until then it
//! has a unique temporary name. An existing file at the same path therefore stays intact, and
//! concurrent commands do not mix their output.
//!
//! A command locks its temporary file. An unlocked one was left by a killed command, and the next
//! command that writes to the same directory removes it.
//!
//! The output path may refer to stdout or stderr, as `/dev/stdout` does. The data is then written
//! directly to that stream, and the `output` module prints no summaries or notes there.

use std::fs::{self, File, Metadata, Permissions};
use std::io::{self, ErrorKind, Write};
use std::os::fd::AsFd;
use std::os::unix::fs::{FileTypeExt, MetadataExt, PermissionsExt, fchown};
use std::path::{Path, PathBuf};
use std::sync::Once;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use tempfile::TempPath;

use crate::output;

/// Maximum number of symbolic links to follow, as on Linux.
const LINKS_MAX: usize = 40;
const PRIVATE_MODE: u32 = 0o600;
/// The mode of a new file, before the umask.
const DEFAULT_MODE: u32 = 0o666;
/// A temporary name consists of the final name, this marker, random characters and the suffix.
const TEMPORARY_MARKER: &str = ".strata-tmp-";
const RANDOM_CHARS: usize = 6;
const TEMPORARY_SUFFIX: &str = ".part";
/// How long an empty temporary file is kept, because its command may be about to lock it.
const UNLOCKED_TIME_MAX: Duration = Duration::from_secs(60);

/// Whether each [`Stream`] is reserved for data. Messages must not be printed to a reserved stream.
static HAS_DATA: [AtomicBool; 2] = [const { AtomicBool::new(false) }; 2];

/// An output stream of the process.
#[derive(Clone, Copy)]
pub enum Stream {
    Stdout,
    Stderr,
}

impl Stream {
    fn duplicate(self) -> io::Result<File> {
        let handle = match self {
            Stream::Stdout => io::stdout().as_fd().try_clone_to_owned(),
            Stream::Stderr => io::stderr().as_fd().try_clone_to_owned(),
        };
        handle.map(File::from)
    }

    /// Returns whether this stream writes to `file`. Always returns false for a terminal or
    /// `/dev/null`, because no program reads the data back from such a device.
    fn writes_to(self, file: &Metadata) -> bool {
        let own = self.duplicate().and_then(|own| own.metadata());
        !file.file_type().is_char_device()
            && own.is_ok_and(|own| (own.dev(), own.ino()) == (file.dev(), file.ino()))
    }

    /// Returns whether `path` refers to this stream's file, pipe or socket.
    pub fn is_at(self, path: &Path) -> bool {
        fs::metadata(path).is_ok_and(|found| self.writes_to(&found))
    }

    /// Reserves the stream for data, so that no messages are printed to it. Also reserves stderr if
    /// stderr has the same destination as this stream.
    pub fn reserve(self) -> io::Result<File> {
        let file = self.duplicate()?;
        HAS_DATA[self as usize].store(true, Ordering::Relaxed);
        if Stream::Stderr.writes_to(&file.metadata()?) {
            HAS_DATA[Stream::Stderr as usize].store(true, Ordering::Relaxed);
        }
        Ok(file)
    }
}

/// Returns whether a stream is reserved for data.
pub fn has_data(stream: Stream) -> bool {
    HAS_DATA[stream as usize].load(Ordering::Relaxed)
}

fn stream_at(path: &Path) -> Option<Stream> {
    [Stream::Stdout, Stream::Stderr]
        .into_iter()
        .find(|stream| stream.is_at(path))
}

/// Replaces a small state file through `PATH.tmp`, so that a crash never leaves a part of it. The
/// caller syncs the directory.
///
/// # Errors
/// If the directory is not writable.
pub fn replace(path: &Path, text: &str) -> io::Result<()> {
    let temporary = path.with_added_extension("tmp");
    let mut file = File::create(&temporary)?;
    file.write_all(text.as_bytes())?;
    file.sync_all()?;
    fs::rename(&temporary, path)
}

/// Like [`File::create`], but if `path` refers to stdout or stderr, reserves that stream instead.
///
/// # Errors
/// The file cannot be created.
pub fn create_in_place(path: &Path) -> io::Result<File> {
    stream_at(path).map_or_else(|| File::create(path), Stream::reserve)
}

/// Who may read the file.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Access {
    /// Only the file's owner may read it.
    Private,
    /// The new file keeps the permissions of the file that it replaces.
    Kept,
}

/// A file that is being written. Dropping it before `finish` removes the partial output.
pub struct OutputFile {
    /// The handle to write to.
    pub file: File,
    /// The temporary path and the final path. `None` for a stream, a device or a pipe, because
    /// these are written directly.
    rename: Option<(TempPath, PathBuf)>,
}

impl OutputFile {
    /// Starts writing `path`, or the file that it links to.
    pub fn create(path: &Path, access: Access) -> io::Result<Self> {
        if let Some(stream) = stream_at(path) {
            let file = stream.reserve()?;
            return Ok(OutputFile { file, rename: None });
        }
        let existing = fs::metadata(path).ok();
        if existing.as_ref().is_some_and(|found| !found.is_file()) {
            // Write directly to a device or pipe. If the path is a directory, `open` fails.
            let file = File::options().write(true).open(path)?;
            return Ok(OutputFile { file, rename: None });
        }
        let path = follow_links(path)?;
        remove_abandoned(directory_of(&path));
        let kept = existing.as_ref().filter(|_| access == Access::Kept);
        let mode = if access == Access::Kept && kept.is_none() {
            DEFAULT_MODE
        } else {
            PRIVATE_MODE
        };
        let mut prefix = path.file_name().unwrap_or_default().to_owned();
        prefix.push(TEMPORARY_MARKER);
        let mut builder = tempfile::Builder::new();
        builder
            .prefix(&prefix)
            .rand_bytes(RANDOM_CHARS)
            .suffix(TEMPORARY_SUFFIX)
            .permissions(Permissions::from_mode(mode));
        let (file, temporary) = builder.tempfile_in(directory_of(&path))?.into_parts();
        // In a directory such as /tmp, anyone could have created the old file.
        let is_shared = fs::metadata(directory_of(&path))?.mode() & 0o002 != 0;
        if let Some(old) = existing.as_ref().filter(|_| !is_shared) {
            // Only root may give a file away, but its owner may still be able to keep the group.
            let _ = fchown(&file, Some(old.uid()), Some(old.gid()))
                .or_else(|_| fchown(&file, None, Some(old.gid())));
        }
        if let Some(kept) = kept {
            file.set_permissions(kept.permissions())?;
        }
        // The lock lasts until the file is closed. Some file systems support none.
        let _ = file.try_lock();
        Ok(OutputFile {
            file,
            rename: Some((temporary, path)),
        })
    }

    /// Returns whether dropping the file takes back everything that was written.
    pub fn is_temporary(&self) -> bool {
        self.rename.is_some()
    }

    /// Syncs the file and renames it to its final name.
    pub fn finish(self) -> io::Result<()> {
        let Some((temporary, path)) = self.rename else {
            return Ok(());
        };
        self.file.sync_all()?;
        temporary.persist(&path)?;
        sync_directory_of(&path)
    }
}

/// Removes the temporary files of killed commands, whatever their final names, because a nightly
/// job often uses a new name each time. Errors are ignored: they only leave a file behind.
fn remove_abandoned(directory: &Path) {
    let is_temporary = |name: &str| {
        name.strip_suffix(TEMPORARY_SUFFIX)
            .and_then(|stem| stem.rsplit_once(TEMPORARY_MARKER))
            .is_some_and(|(_, random)| random.len() == RANDOM_CHARS)
    };
    let was_locked = |found: Metadata| {
        let age = found.modified().ok().and_then(|at| at.elapsed().ok());
        found.is_file() && (found.len() > 0 || age > Some(UNLOCKED_TIME_MAX))
    };
    let is_unlocked = |file: File| file.try_lock_shared().is_ok();
    for entry in fs::read_dir(directory).into_iter().flatten().flatten() {
        if is_temporary(&entry.file_name().to_string_lossy())
            && entry.metadata().is_ok_and(was_locked)
            && File::open(entry.path()).is_ok_and(is_unlocked)
        {
            let _ = fs::remove_file(entry.path());
        }
    }
}

/// Resolves symbolic links. Unlike [`fs::canonicalize`], it also follows a link to a file that does
/// not exist yet.
fn follow_links(path: &Path) -> io::Result<PathBuf> {
    let mut path = path.to_owned();
    for _ in 0..LINKS_MAX {
        match fs::read_link(&path) {
            Ok(target) => path = directory_of(&path).join(target),
            Err(_) => return Ok(path),
        }
    }
    Err(nix::errno::Errno::ELOOP.into())
}

fn directory_of(path: &Path) -> &Path {
    path.parent()
        .filter(|parent| *parent != Path::new(""))
        .unwrap_or(Path::new("."))
}

/// Syncs a file's directory to make the file's name durable.
///
/// A directory cannot be synced if it is writable but not readable, or if its file system does not
/// support that. These cases are not errors, because the file itself is complete. A warning is
/// printed the first time that one occurs.
pub fn sync_directory_of(path: &Path) -> io::Result<()> {
    static WARNING: Once = Once::new();
    let directory = directory_of(path);
    match File::open(directory).and_then(|opened| opened.sync_all()) {
        Err(error)
            if matches!(
                error.kind(),
                ErrorKind::PermissionDenied | ErrorKind::InvalidInput | ErrorKind::Unsupported
            ) =>
        {
            WARNING.call_once(|| {
                output::note(&format!(
                    "warning: cannot sync the directory {}: {error}; run `sync` so that the file survives a power cut",
                    directory.display()
                ));
            });
            Ok(())
        }
        synced => synced,
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::{chown, symlink};
    use std::process::Command;

    use super::*;

    fn begin(path: &Path, access: Access, text: &str) -> OutputFile {
        let mut output = OutputFile::create(path, access).unwrap();
        output.file.write_all(text.as_bytes()).unwrap();
        output
    }

    #[test]
    fn concurrent_outputs_to_one_path_do_not_interfere() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("rows");
        let [long, short, abandoned] =
            ["a long text", "short", "cut"].map(|text| begin(&path, Access::Kept, text));
        assert!(!path.exists());
        long.finish().unwrap();
        assert_eq!(fs::read(&path).unwrap(), b"a long text");
        short.finish().unwrap();
        drop(abandoned);
        assert_eq!(fs::read(&path).unwrap(), b"short");
        assert_eq!(fs::read_dir(&directory).unwrap().count(), 1);
    }

    #[test]
    fn output_through_a_symlink_gets_the_requested_permissions() {
        let directory = tempfile::tempdir().unwrap();
        let [link, target, circle] =
            ["link", "target", "circle"].map(|name| directory.path().join(name));
        symlink("target", &link).unwrap();
        begin(&link, Access::Kept, "new").finish().unwrap();
        for (access, mode) in [(Access::Kept, 0o662), (Access::Private, 0o600)] {
            fs::set_permissions(&target, Permissions::from_mode(0o662)).unwrap();
            begin(&link, access, "replaced").finish().unwrap();
            assert_eq!(
                fs::metadata(&target).unwrap().permissions().mode() & 0o777,
                mode
            );
        }
        assert!(link.is_symlink() && fs::read(&target).unwrap() == b"replaced");
        symlink("circle", &circle).unwrap();
        assert!(OutputFile::create(&circle, Access::Kept).is_err());
    }

    #[test]
    fn replaced_file_keeps_its_owner_and_group_unless_the_directory_is_shared() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("rows");
        let owners = || {
            fs::metadata(&path)
                .map(|found| (found.uid(), found.gid()))
                .unwrap()
        };
        fs::write(&path, "old").unwrap();
        let own = owners();
        if chown(&path, Some(own.0 + 1), Some(own.1 + 2)).is_err() {
            // An ordinary user can only choose another of their groups.
            let groups = Command::new("id").arg("-G").output().unwrap().stdout;
            let groups = String::from_utf8(groups).unwrap();
            let other = groups
                .split_whitespace()
                .map(|id| id.parse::<u32>().unwrap())
                .find(|id| *id != own.1);
            let _ = chown(&path, None, other);
        }
        let old = owners();
        if old == own {
            assert!(std::env::var_os("CI").is_none(), "CI must run as root");
            let _ = writeln!(io::stderr(), "SKIPPED: chown needs root or a second group");
            return;
        }
        for (mode, access, expected) in [
            (0o700, Access::Kept, old),
            (0o700, Access::Private, old),
            (0o1777, Access::Private, own),
        ] {
            fs::set_permissions(&directory, Permissions::from_mode(mode)).unwrap();
            begin(&path, access, "new").finish().unwrap();
            assert_eq!(owners(), expected, "directory mode {mode:o}");
        }
    }
}
