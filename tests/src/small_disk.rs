//! A small disk for one node, which a test can fill and enlarge.
//!
//! It is a tmpfs in a mount namespace that a waiting process holds, so that its files survive a restart of
//! the node. The node enters the namespace with `nsenter`; the test reaches the files through the waiting
//! process. The rest of the machine does not see it, and it ends with the waiting process.

use crate::process::end_with_thread;
use std::io::{ErrorKind, Read, Write};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};

/// Bytes of one write to the filler: large ones first, small ones for the rest.
const STEPS: [usize; 2] = [1 << 20, 4096];
const FILLER: &str = "filler";

/// A disk of a few MiB, mounted for one node.
#[derive(Debug)]
pub struct SmallDisk {
    holder: Child,
    at: PathBuf,
}

impl SmallDisk {
    /// Mounts an empty disk of `bytes` bytes on a folder, which is created if it is missing.
    /// Must be called on a thread that outlives the disk.
    ///
    /// # Panics
    /// When the system has no mount namespaces for this user.
    pub fn mount(at: &Path, bytes: u64) -> Self {
        std::fs::create_dir_all(at).expect("a folder to mount on");
        let script = format!(
            "mount -t tmpfs -o size={bytes},mode=700 none '{}' && echo mounted && exec sleep infinity",
            at.display()
        );
        let mut command = Command::new("unshare");
        if !is_root() {
            command.arg("--map-root-user");
        }
        command
            .args(["--mount", "sh", "-c", &script])
            .stdin(Stdio::null())
            .stdout(Stdio::piped());
        end_with_thread(&mut command);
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

    /// Words in front of a command by which it sees this disk.
    pub fn enter(&self) -> Vec<String> {
        let namespace = format!("--mount=/proc/{}/ns/mnt", self.holder.id());
        let mut words = vec!["nsenter".into(), namespace];
        if !is_root() {
            words.push(format!("--user=/proc/{}/ns/user", self.holder.id()));
            words.push("--preserve-credentials".into());
        }
        words
    }

    /// Where the test finds the disk's files.
    pub fn path(&self) -> PathBuf {
        let root = PathBuf::from(format!("/proc/{}/root", self.holder.id()));
        let inside = self.at.strip_prefix("/").expect("an absolute path");
        root.join(inside)
    }

    /// Copies the files of a folder to the disk.
    ///
    /// # Panics
    /// When they cannot be copied.
    pub fn copy_from(&self, dir: &Path) {
        let from = dir.join(".");
        let status = Command::new("cp")
            .arg("-a")
            .arg(from)
            .arg(self.path())
            .status();
        assert!(status.expect("cp runs").success(), "the files fit");
    }

    /// Gives the disk another size.
    ///
    /// # Panics
    /// When the system refuses.
    pub fn resize(&self, bytes: u64) {
        let words = self.enter();
        let status = Command::new(&words[0])
            .args(&words[1..])
            .args(["mount", "--options-mode=ignore", "-o"])
            .arg(format!("remount,size={bytes}"))
            .arg(&self.at)
            .status();
        assert!(
            status.expect("nsenter runs").success(),
            "the size is changed"
        );
    }

    /// Frees the space that [`SmallDisk::fill_but`] took.
    ///
    /// # Panics
    /// When the filler cannot be removed.
    pub fn empty(&self) {
        match std::fs::remove_file(self.path().join(FILLER)) {
            Err(error) if error.kind() != ErrorKind::NotFound => panic!("{error}"),
            _ => {}
        }
    }

    /// Fills the disk up to about `bytes` free bytes.
    ///
    /// # Panics
    /// When the filler cannot be written.
    pub fn fill_but(&self, bytes: u64) {
        let path = self.path().join(FILLER);
        let mut file = std::fs::File::create(&path).expect("the filler is made");
        if bytes > 0 {
            // Never completely, even for a moment: that would end a node that is writing.
            loop {
                // In steps, because the node allocates space meanwhile.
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

impl Drop for SmallDisk {
    fn drop(&mut self) {
        // A process that ended already is not an error here.
        let _ = self.holder.kill();
        let _ = self.holder.wait();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn small_disk_is_full_and_grows() {
        let dir = tempfile::tempdir().unwrap();
        let disk = SmallDisk::mount(dir.path(), 1 << 20);
        disk.fill_but(64 << 10);
        let file = disk.path().join("file");
        let error = std::fs::write(&file, vec![1; 256 << 10]).unwrap_err();
        assert_eq!(error.kind(), ErrorKind::StorageFull);
        disk.resize(2 << 20);
        std::fs::write(&file, vec![1; 256 << 10]).unwrap();
        disk.fill_but(0);
        disk.empty();
        disk.empty();
        std::fs::write(&file, vec![1; 1 << 20]).unwrap();
        assert_eq!(dir.path().read_dir().unwrap().count(), 0);
    }
}
