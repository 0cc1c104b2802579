//! The column families of a database. Some are created only when their first key is written.
//!
//! Earlier releases cannot open a database that has a column family which they do not know. A new
//! family is therefore created only by its first write, and nothing writes to it before the cluster
//! level is high enough to support the family. Until then, a node can be rolled back to
//! an earlier release. A family that does not exist yet reads as empty.
//!
//! Invariant: a flush covers every family that holds a key (rule `atomic-flush`). To ensure this, a
//! flush blocks the creation of families from the moment it lists them until it ends.

use std::ffi::{CStr, c_char};
use std::path::Path;
use std::sync::{Arc, OnceLock};

use parking_lot::{RwLock, RwLockReadGuard};
use rocksdb::{BoundColumnFamily, DBWithThreadMode, MultiThreaded, Options};

use crate::engine::{Cf, EngineKind};

/// A database whose column families can be created while it is shared.
pub(crate) type Database = DBWithThreadMode<MultiThreaded>;

/// A column family. It must not outlive its database.
pub(crate) type Family = Arc<BoundColumnFamily<'static>>;

/// Calls a function of RocksDB's C API that the Rust bindings lack, and returns its error.
///
/// # Safety
/// `call` may set its argument only to a C string that RocksDB has allocated.
pub(super) unsafe fn with_error(call: impl FnOnce(*mut *mut c_char)) -> Result<(), String> {
    let mut text = std::ptr::null_mut();
    call(&raw mut text);
    if text.is_null() {
        return Ok(());
    }
    // SAFETY: `text` is a C string that the caller of RocksDB must free.
    unsafe {
        let error = CStr::from_ptr(text).to_string_lossy().into_owned();
        librocksdb_sys::rocksdb_free(text.cast());
        Err(error)
    }
}

/// Cached column family handles, indexed by [`Cf::position`]. They avoid RocksDB's own map, which
/// takes a lock for each access.
pub(super) struct Families {
    handles: Vec<OnceLock<Family>>,
    creation: RwLock<()>,
}

/// Returns the column families that must be listed when the database in `dir` is opened.
pub(super) fn to_open(kind: EngineKind, dir: &Path) -> impl Iterator<Item = Cf> + use<> {
    // Ignore a failure to list the families. Either the database does not exist yet, or the same
    // error is reported when it is opened.
    let existing = match kind {
        EngineKind::Kv => Database::list_cf(&Options::default(), dir).unwrap_or_default(),
        EngineKind::Raft => Vec::new(),
    };
    let all = kind.column_families().iter().copied();
    all.filter(move |cf| {
        !cf.is_created_on_demand() || existing.iter().any(|name| name == cf.name())
    })
}

impl Families {
    /// Collects the handles of an open database.
    ///
    /// # Safety
    /// The result must be dropped before `db`, and be used with no other database.
    pub(super) unsafe fn of(db: &Database, kind: EngineKind) -> Self {
        let all = kind.column_families();
        let families = Families {
            handles: all.iter().map(|_| OnceLock::new()).collect(),
            creation: RwLock::new(()),
        };
        all.iter().for_each(|cf| families.adopt(db, *cf));
        families
    }

    fn adopt(&self, db: &Database, cf: Cf) {
        if let Some(handle) = db.cf_handle(cf.name()) {
            // SAFETY: the handle points into RocksDB's heap, not into `db`. The contract of `of`
            // requires the handle to be dropped before `db`.
            let handle =
                unsafe { std::mem::transmute::<Arc<BoundColumnFamily<'_>>, Family>(handle) };
            self.handles[cf.position()].get_or_init(|| handle);
        }
    }

    /// Returns a family's handle, or `None` if it has not been created.
    pub(super) fn get(&self, cf: Cf) -> Option<&Family> {
        self.handles[cf.position()].get()
    }

    /// Returns the handles of all existing families.
    pub(super) fn existing(&self) -> impl Iterator<Item = &Family> {
        self.handles.iter().filter_map(OnceLock::get)
    }

    /// Prevents families from being created while the guard is held.
    pub(super) fn freeze(&self) -> RwLockReadGuard<'_, ()> {
        self.creation.read()
    }

    /// Creates a column family unless it exists. The new family is durable when this returns.
    pub(super) fn create(
        &self,
        db: &Database,
        cf: Cf,
        options: impl FnOnce() -> Options,
    ) -> Result<&Family, rocksdb::Error> {
        let _creation = self.creation.write();
        if self.get(cf).is_none() {
            db.create_cf(cf.name(), &options())?;
            self.adopt(db, cf);
        }
        Ok(self.get(cf).expect("it was just created"))
    }
}
