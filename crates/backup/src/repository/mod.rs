//! Continuous backups. A *repository* holds a log of changes, and *bases*, which are full copies.
//!
//! | module | responsibility |
//! |---|---|
//! | `format` | names and encodes objects |
//! | `store`, `patient` | access a directory or an S3 bucket, and wait out its outages |
//! | `status` | finds the end of the log, and the restorable times |
//! | `follow` | appends rounds of changes, takes bases, and applies the retention |
//! | `release` | ends a backup in its cluster |
//! | `sort`, `replay` | merge a base with the log |
//! | `history`, `extract` | write the archive of one time, for the ordinary restore |
//! | `verify` | reads all objects, and compares consecutive bases |
//!
//! Invariants
//! * Entries and bases are created conditionally, and never changed. A follower that loses stops.
//! * An entry lists a base only once it is stored. A base is deleted only after an entry omits it.
//! * A follower changes only the repository that has its last entry.
//! * The entries that apply to one base come from one history of the cluster.
//! * The cursors and the service safe point never pass the published entries.

/// Evaluates to whether a test has planted this fault, as `strata-planted-faults` does for the simulator.
macro_rules! planted {
    ($fault:ident) => {{
        #[cfg(test)]
        let is_planted = crate::repository::tests::Fault::$fault.is_planted();
        #[cfg(not(test))]
        let is_planted = false;
        is_planted
    }};
}

mod dates;
mod directory;
mod extract;
mod follow;
mod format;
mod history;
mod name;
mod patient;
mod release;
mod replay;
mod sort;
mod status;
mod store;
#[cfg(test)]
mod tests;
mod verify;

use bytes::Bytes;

use crate::{Error, Result};
use dates::{between, millis};
pub use dates::{date, first_date};
pub use extract::{ExtractOptions, Extracted};
pub use follow::{FollowOptions, follow};
pub use format::Uncertain;
use format::{Base, Entry, Object};
pub use name::{Name, Problem};
pub use release::{release, release_id};
pub use status::Status;
use store::Store;

/// A repository, which may not exist yet.
pub struct Repository {
    store: Box<dyn Store>,
    /// The absolute path or the URL, which has no secrets.
    location: String,
}

impl Repository {
    async fn get(&self, name: Name) -> Result<Bytes> {
        self.store
            .get(name)
            .await?
            .ok_or(Error::Damaged(name, Problem::Missing))
    }

    async fn read(&self, name: Name, seed: u64) -> Result<(Object, u64)> {
        Object::open(name, seed, self.get(name).await?)
    }

    async fn read_entry(&self, number: u64) -> Result<Entry> {
        let bytes = self.get(Name::Entry(number)).await?;
        let (object, checksum) = Object::open(Name::Entry(number), 0, bytes.clone())?;
        Ok(Entry::new(number, checksum, bytes.len(), object))
    }

    async fn read_part(&self, base: &Base, index: u64) -> Result<(Name, Vec<Bytes>)> {
        let name = Name::Part(base.number, index);
        Ok((name, self.read(name, base.entry_checksum).await?.0.pages))
    }

    /// Creates an object. The call may be repeated with the same bytes.
    async fn create(&self, name: Name, bytes: &Bytes) -> Result<()> {
        if self.store.put(name, bytes.clone()).await? {
            return Ok(());
        }
        // The object may stem from an attempt whose response was lost.
        match self.store.get(name).await? {
            Some(found) if found == bytes => Ok(()),
            Some(_) => Err(Error::Displaced),
            None => Err(Error::Repository(format!(
                "another write of object {name} is in flight"
            ))),
        }
    }
}
