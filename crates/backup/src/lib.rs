//! Backups. `docs/backup.md` is the runbook, and `docs/formats.md` defines the formats.
//!
//! | module | responsibility |
//! |---|---|
//! | [`archive`] | writes, reads and verifies the stream of blocks |
//! | `policy` | selects the keyspaces, users and grants of an archive |
//! | `cluster` | reads the key spaces of a live cluster |
//! | `hold` | keeps a snapshot readable |
//! | `erasures` | detects range deletions that change a snapshot |
//! | `past` | decides which earlier times can be read |
//! | `blockers` | chooses an earlier time if a lock blocks the present |
//! | `pace` | reports progress, and limits the rate |
//! | `create` | backs up a live cluster |
//! | `restore` | checks the target, splits it, writes the blocks and compares the result; or overwrites the differences |
//! | [`repository`] | backs up continuously, and extracts the archive of any time |
//! | [`salvage`] | writes an archive from the data directories of stopped nodes |
//!
//! Invariants
//! * An archive gets its trailer only if all data was read, and an archive without a trailer is
//!   rejected.
//! * A restore records a marker in the target cluster before its first write. The marker stays
//!   until the restored data has been compared with the archive and matches, or its keyspace is deleted.
//! * An archive holds no data of a deleted keyspace. A restore writes no data to a keyspace that
//!   the archive does not name, unless the archive is salvaged.
//! * An overwrite changes only keys that its archive covers, and never deletes a range.
//! * No restore writes a held lock, and no overwrite changes a lock.
//! * Memory use does not depend on the size of the data, except that restoring from a file needs a
//!   few bytes per block.

pub mod archive;
mod blockers;
mod cluster;
mod create;
mod erasures;
mod error;
mod hold;
mod pace;
mod past;
mod policy;
mod ranges;
pub mod repository;
mod restore;
pub mod salvage;
mod space;

pub use cluster::{printed_version, spaces_with_data};
pub use create::{CreateOptions, create};
pub use erasures::await_end_of_erasures;
pub use error::{Error, Result};
pub use hold::while_holding;
pub use pace::{Progress, Stage};
pub use policy::{keyspace_name, narrow};
pub use restore::{
    Abandoned, Added, Change, Differences, Input, Overwritten, RestoreOptions, Restored,
    UndoOptions, abandon, overwrite, restore, restore_users, undo,
};
pub use space::Space;
pub use strata_client::internal::selection::Selection;
pub use strata_client::txn::Time;
