//! Stalls a node's reads of large SST files in its data engine, and records which threads issue the
//! reads.

use std::path::PathBuf;

use tempfile::TempDir;

/// Controls the preloaded library `read_shim.c`. All methods panic if its files cannot be accessed.
#[derive(Debug)]
pub struct ReadShim {
    library: PathBuf,
    log: PathBuf,
    stall: PathBuf,
    _directory: TempDir,
}

impl ReadShim {
    /// Compiles the library if necessary.
    pub fn build() -> Self {
        let directory = tempfile::tempdir().expect("a directory for the shim");
        Self {
            library: crate::shim::compile("read-shim", include_str!("read_shim.c")),
            log: directory.path().join("log"),
            stall: directory.path().join("stall"),
            _directory: directory,
        }
    }

    /// Returns the environment variables that load the library into a node.
    pub fn environment(&self) -> [(String, String); 3] {
        [
            ("LD_PRELOAD", &self.library),
            ("STRATA_READ_LOG", &self.log),
            ("STRATA_READ_STALL", &self.stall),
        ]
        .map(|(name, path)| (name.to_owned(), path.display().to_string()))
    }

    /// Like `environment`, but `stall` then blocks the data engine's compactions, and nothing else.
    pub fn compaction_environment(&self) -> [(String, String); 2] {
        self.stalling("STRATA_COMPACTION_STALL")
    }

    /// Like `environment`, but `stall` then blocks the fetches of old log entries, and nothing else.
    pub fn fetch_environment(&self) -> [(String, String); 2] {
        self.stalling("STRATA_FETCH_STALL")
    }

    fn stalling(&self, variable: &str) -> [(String, String); 2] {
        [("LD_PRELOAD", &self.library), (variable, &self.stall)]
            .map(|(name, path)| (name.to_owned(), path.display().to_string()))
    }

    /// Returns an environment in which the kernel refuses `cachestat` or `preadv2`, and nothing stalls.
    pub fn refusing_environment(&self, call: &str) -> [(String, String); 2] {
        [
            ("LD_PRELOAD".to_owned(), self.library.display().to_string()),
            ("STRATA_REFUSED_CALL".to_owned(), call.to_owned()),
        ]
    }

    /// Blocks the engine's further reads, and clears the record of earlier reads.
    pub fn stall(&self) {
        for file in [&self.log, &self.stall] {
            std::fs::write(file, "").expect("the shim's file is written");
        }
    }

    /// Also blocks the reads with which the node probes its disk.
    pub fn stall_disk(&self) {
        std::fs::write(&self.stall, "disk").expect("the shim's file is written");
    }

    /// Makes each read of a fetch take 200 ms. It needs `fetch_environment`.
    pub fn slow_fetches(&self) {
        std::fs::write(&self.stall, "slow").expect("the shim's file is written");
    }

    /// Lets reads continue.
    pub fn release(&self) {
        std::fs::remove_file(&self.stall).expect("reads are stalled");
    }

    /// Waits until `count` reads have begun since the last call of `stall`. Counts only reads by
    /// threads whose names begin with `prefix`.
    pub async fn wait_for_reads(&self, prefix: &str, count: usize) {
        crate::eventually_sync(&format!("{count} reads by {prefix}"), || {
            let log = std::fs::read_to_string(&self.log).expect("the shim's log is read");
            let reads = log.lines().filter(|name| name.starts_with(prefix)).count();
            (reads >= count).then_some(()).ok_or(log)
        })
        .await;
    }
}
