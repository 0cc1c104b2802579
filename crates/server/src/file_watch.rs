//! Stops the store when one of its open logs or manifests is lost (rule
//! `lost-file-stops-the-store`).
//!
//! The node records the damage, saves what it has in memory, and restarts. The checks at startup
//! then decide whether the store may still vote, and the usual repair follows.

use std::io;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use parking_lot::Mutex;
use slog::{Logger, crit, error};
use strata_storage::{Damage, DiskEngine, LostFile, OpenFiles};
use tokio::task::spawn_blocking;
use tokio::time::{sleep, timeout};

const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// How long the store may keep running while its engines are flushed.
const FLUSH_TIME: Duration = Duration::from_secs(3);

/// Watches the open files of a store's engines.
pub struct FileWatch {
    engines: Mutex<Vec<OpenFiles>>,
    lost: OnceLock<LostFile>,
    damage: Damage,
    logger: Logger,
}

impl FileWatch {
    /// Begins to watch the engines' directories.
    pub fn new(engines: &[DiskEngine], damage: Damage, logger: Logger) -> io::Result<Arc<Self>> {
        // Flush the Raft engine first. A shutdown flushes only the data engine.
        let mut engines = engines.to_vec();
        engines.sort_by_key(|engine| engine.as_kv().is_some());
        let engines = engines.into_iter().map(OpenFiles::watch);
        Ok(Arc::new(FileWatch {
            engines: Mutex::new(engines.collect::<io::Result<_>>()?),
            lost: OnceLock::new(),
            damage,
            logger,
        }))
    }

    /// Checks the files, and records any loss as damage. Blocks on the disk.
    pub(crate) fn check(&self) {
        let lost = Vec::from_iter(self.engines.lock().iter_mut().filter_map(OpenFiles::check));
        if let Some(dir) = lost.iter().find(|lost| matches!(lost, LostFile::Dir(_))) {
            // An orderly stop would flush into whatever is now at the path.
            crit!(self.logger, "fatal store error, exiting"; "reason" => %dir);
            std::process::abort();
        }
        if let Some(file) = lost.first()
            && self.lost.set(file.clone()).is_ok()
        {
            error!(self.logger, "the store is damaged: flushing its engines and stopping it"; "reason" => %file);
            self.damage.record(file.to_string());
        }
    }

    /// Completes when a file is lost.
    pub async fn await_loss(self: &Arc<Self>) {
        while self.lost.get().is_none() {
            sleep(CHECK_INTERVAL).await;
            let this = self.clone();
            let _ = spawn_blocking(move || this.check()).await;
        }
    }

    /// Flushes the engines if a file is lost, even if that happened since the last check.
    pub async fn before_stop(self: &Arc<Self>) {
        let this = self.clone();
        let flush = move || {
            this.check();
            this.rescue(OpenFiles::flush);
        };
        let _ = timeout(FLUSH_TIME, spawn_blocking(flush)).await;
    }

    /// Restores lost manifests. Blocks on the disk.
    pub fn after_stop(&self) {
        self.rescue(OpenFiles::restore_manifest);
    }

    fn rescue<E: std::fmt::Display>(&self, step: fn(&OpenFiles) -> Result<(), E>) {
        if self.lost.get().is_none() {
            return;
        }
        for error in self
            .engines
            .lock()
            .iter()
            .filter_map(|engine| step(engine).err())
        {
            error!(self.logger, "cannot save an engine's data"; "reason" => %error);
        }
    }
}
