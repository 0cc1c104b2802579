//! A small disk for one node, which a test can fill and enlarge.
//!
//! The disk is a tmpfs in its own mount namespace. A sleeping process keeps the namespace alive, so
//! the files survive a restart of the node. The node enters the namespace with `nsenter`, and the
//! test reaches the files through `/proc/PID/root` of the sleeping process. The disk is invisible
//! to the rest of the machine, and disappears when that process exits.

use crate::process::kill_with_thread;
use std::io::{ErrorKind, Read, Write};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};

/// Write sizes for the filler file: large writes first, then small writes for the remainder.
const STEPS: [usize; 2] = [1 << 20, 4096];
const FILLER: &str = "filler";

/// A disk of a few MiB, mounted for one node.
#[derive(Debug)]
pub struct SmallDisk {
    holder: Child,
    at: PathBuf,
}

impl SmallDisk {
    /// Returns whether this user can mount a disk. If not, reports that the test is skipped.
    pub fn is_available() -> bool {
        let mounted = unshare("mount -t tmpfs none /tmp").output();
        let is_available = mounted.is_ok_and(|output| output.status.success());
        if !is_available {
            crate::skip("a small disk needs root or user namespaces");
        }
        is_available
    }

    /// Mounts an empty disk of `bytes` bytes on a directory, which is created if it is missing. The
    /// calling thread must outlive the disk.
    ///
    /// # Panics
    /// If this user cannot create mount namespaces.
    pub fn mount(at: &Path, bytes: u64) -> Self {
        std::fs::create_dir_all(at).expect("a directory to mount on");
        let script = format!(
            "mount -t tmpfs -o size={bytes},mode=700 none '{}' && echo mounted && exec sleep infinity",
            at.display()
        );
        let mut command = unshare(&script);
        command.stdin(Stdio::null()).stdout(Stdio::piped());
        kill_with_thread(&mut command);
        let mut holder = command.spawn().expect("unshare starts");
        let mut first_line = [0; 8];
        let stdout = holder.stdout.as_mut().expect("stdout is a pipe");
        stdout
            .read_exact(&mut first_line)
            .expect("a disk is mounted (this needs root or user namespaces)");
        assert_eq!(&first_line, b"mounted\n");
        Self {
            holder,
            at: at.to_owned(),
        }
    }

    /// Returns the wrapper command that runs a process in this disk's mount namespace.
    pub fn enter(&self) -> Vec<String> {
        let namespace = format!("--mount=/proc/{}/ns/mnt", self.holder.id());
        let mut args = vec!["nsenter".into(), namespace];
        if !is_root() {
            args.push(format!("--user=/proc/{}/ns/user", self.holder.id()));
            args.push("--preserve-credentials".into());
        }
        args
    }

    /// Returns the path at which the test can access the disk's files.
    pub fn path(&self) -> PathBuf {
        let root = PathBuf::from(format!("/proc/{}/root", self.holder.id()));
        let inside = self.at.strip_prefix("/").expect("an absolute path");
        root.join(inside)
    }

    /// Copies the files of a directory to the disk.
    ///
    /// # Panics
    /// If the files cannot be copied.
    pub fn copy_from(&self, dir: &Path) {
        let from = dir.join(".");
        let status = Command::new("cp")
            .arg("-a")
            .arg(from)
            .arg(self.path())
            .status();
        assert!(status.expect("cp runs").success(), "the files fit");
    }

    /// Resizes the disk.
    ///
    /// # Panics
    /// If the remount fails.
    pub fn resize(&self, bytes: u64) {
        let args = self.enter();
        let status = Command::new(&args[0])
            .args(&args[1..])
            .args(["mount", "--options-mode=ignore", "-o"])
            .arg(format!("remount,size={bytes}"))
            .arg(&self.at)
            .status();
        assert!(
            status.expect("nsenter runs").success(),
            "the size is changed"
        );
    }

    /// Frees the space that [`SmallDisk::fill_leaving`] took.
    ///
    /// # Panics
    /// If the filler cannot be removed.
    pub fn empty(&self) {
        match std::fs::remove_file(self.path().join(FILLER)) {
            Err(error) if error.kind() != ErrorKind::NotFound => panic!("{error}"),
            _ => {}
        }
    }

    /// Fills the disk until about `bytes` bytes are free.
    ///
    /// # Panics
    /// If the filler cannot be written.
    pub fn fill_leaving(&self, bytes: u64) {
        let path = self.path().join(FILLER);
        let mut file = std::fs::File::create(&path).expect("the filler is created");
        if bytes > 0 {
            // Stop writing as soon as only `bytes` are free. The disk must not become completely
            // full even briefly, because a running node would exit.
            loop {
                // Recheck the free space before each write, because the node allocates space
                // concurrently.
                let disk = nix::sys::statvfs::fstatvfs(&file).expect("the free space is known");
                let excess = (disk.blocks_available() * disk.fragment_size()).saturating_sub(bytes);
                match file.write(&vec![0; STEPS[0].min(excess as usize)]) {
                    Ok(0) => break,
                    Ok(_) => {}
                    Err(error) if error.kind() == ErrorKind::StorageFull => break,
                    Err(error) => panic!("{}: {error}", path.display()),
                }
            }
            return;
        }
        for step in STEPS {
            let block = vec![0; step];
            loop {
                match file.write(&block) {
                    Ok(0) => break,
                    Ok(_) => {}
                    Err(error) if error.kind() == ErrorKind::StorageFull => break,
                    Err(error) => panic!("{}: {error}", path.display()),
                }
            }
        }
    }
}

fn is_root() -> bool {
    // SAFETY: the call has no preconditions.
    unsafe { libc::geteuid() == 0 }
}

/// Returns a command that runs a script in a new mount namespace.
fn unshare(script: &str) -> Command {
    let mut command = Command::new("unshare");
    if !is_root() {
        command.arg("--map-root-user");
    }
    command.args(["--mount", "sh", "-c", script]);
    command
}

impl Drop for SmallDisk {
    fn drop(&mut self) {
        // Ignore errors, because the process may already have exited.
        let _ = self.holder.kill();
        let _ = self.holder.wait();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn small_disk_can_be_filled_and_enlarged() {
        if !SmallDisk::is_available() {
            return;
        }
        let dir = tempfile::tempdir().unwrap();
        let disk = SmallDisk::mount(dir.path(), 1 << 20);
        disk.fill_leaving(64 << 10);
        let file = disk.path().join("file");
        let error = std::fs::write(&file, vec![1; 256 << 10]).unwrap_err();
        assert_eq!(error.kind(), ErrorKind::StorageFull);
        disk.resize(2 << 20);
        std::fs::write(&file, vec![1; 256 << 10]).unwrap();
        disk.fill_leaving(0);
        disk.empty();
        disk.empty();
        std::fs::write(&file, vec![1; 1 << 20]).unwrap();
        assert_eq!(dir.path().read_dir().unwrap().count(), 0);
    }
}
