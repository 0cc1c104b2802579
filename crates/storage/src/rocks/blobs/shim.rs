//! Safe wrappers of the functions in `shim.cc`.

use std::ffi::{CString, c_char, c_int, c_void};
use std::os::unix::ffi::OsStringExt as _;

use librocksdb_sys::{rocksdb_column_family_handle_t, rocksdb_options_t, rocksdb_t};
use rocksdb::{AsColumnFamilyRef as _, AsRawPtr as _, Options};

use super::FAMILIES;
use super::layout::{BlobFile, BlobTable, Layout};
use crate::engine::Cf;
use crate::rocks::engine::Inner;
use crate::rocks::families::with_error;

unsafe extern "C" {
    fn strata_fail_stalled_writes(options: *mut rocksdb_options_t);
    fn strata_blobs_configure(options: *mut rocksdb_options_t);
    fn strata_blobs_list(
        db: *mut rocksdb_t,
        family: *mut rocksdb_column_family_handle_t,
        out: *mut c_void,
        on_file: unsafe extern "C" fn(*mut c_void, u64, u64, u64),
        on_table: unsafe extern "C" fn(*mut c_void, u64, c_int, u64, u64),
    );
    fn strata_blobs_marks(
        path: *const c_char,
        out: *mut c_void,
        on_marks: unsafe extern "C" fn(*mut c_void, *const u8, usize),
    );
    fn strata_blobs_find_inline(
        path: *const c_char,
        keys: *const *const u8,
        lengths: *const usize,
        count: usize,
        bytes_min: u64,
    ) -> usize;
    safe fn strata_blobs_is_rewriting() -> bool;
    fn strata_blobs_rewrite(
        db: *mut rocksdb_t,
        family: *mut rocksdb_column_family_handle_t,
        path: *const c_char,
        level: c_int,
        files: *const u64,
        count: usize,
        error: *mut *mut c_char,
    ) -> u64;
}

/// Makes stalled writes fail after a background error that stops writes, instead of waiting for
/// free space. Listeners that clear errors must already be set.
pub(crate) fn fail_stalled_writes(database: &mut Options) {
    // SAFETY: the options are valid, and not shared.
    unsafe { strata_fail_stalled_writes(database.as_raw_ptr()) }
}

/// Makes a column family record marks, and keeps its compactions from reading blobs.
pub(super) fn configure(family: &mut Options) {
    // SAFETY: the options are valid, and not shared.
    unsafe { strata_blobs_configure(family.as_raw_ptr()) }
}

/// Returns whether this thread is inside [`Inner::rewrite`].
pub(crate) fn is_rewriting() -> bool {
    strata_blobs_is_rewriting()
}

unsafe extern "C" fn on_file(out: *mut c_void, number: u64, bytes: u64, garbage_bytes: u64) {
    // SAFETY: `out` is the layout that `list_blobs` lends.
    let layout = unsafe { &mut *out.cast::<Layout>() };
    layout.files.push(BlobFile {
        number,
        bytes,
        garbage_bytes,
    });
}

unsafe extern "C" fn on_table(
    out: *mut c_void,
    number: u64,
    level: c_int,
    bytes: u64,
    oldest_file: u64,
) {
    // SAFETY: `out` is the layout that `list_blobs` lends.
    let layout = unsafe { &mut *out.cast::<Layout>() };
    layout.tables.push(BlobTable {
        number,
        level,
        bytes,
        oldest_file,
        marks: Default::default(),
    });
}

unsafe extern "C" fn on_marks(out: *mut c_void, marks: *const u8, length: usize) {
    // SAFETY: `out` is the vector that `read_marks` lends, and `marks` points to `length` bytes.
    unsafe { *out.cast::<Vec<u8>>() = std::slice::from_raw_parts(marks, length).to_vec() }
}

impl Inner {
    /// Lists a column family's blob files and the tables that refer to them, without their marks.
    pub(super) fn list_blobs(&self, cf: Cf) -> Layout {
        let mut layout = Layout::default();
        if let Ok(Some(family)) = self.existing(cf) {
            let out = (&raw mut layout).cast();
            // SAFETY: the family belongs to the open database, and the callbacks expect a layout.
            unsafe {
                strata_blobs_list(self.db.as_raw_ptr(), family.inner(), out, on_file, on_table)
            }
        }
        layout
    }

    /// Returns a table's encoded marks, or nothing if the table cannot be read.
    pub(super) fn read_marks(&self, table: &BlobTable) -> Vec<u8> {
        let mut marks = Vec::new();
        // SAFETY: the path outlives the call, and the callback expects a vector.
        unsafe {
            strata_blobs_marks(
                self.path_of(table).as_ptr(),
                (&raw mut marks).cast(),
                on_marks,
            )
        }
        marks
    }

    /// Counts the `keys` shortly after which a table holds a value that is large enough for a blob, even a
    /// deleted or overwritten one.
    pub(in crate::rocks) fn find_large_inline(&self, cf: Cf, name: &str, keys: &[&[u8]]) -> usize {
        let Some(bytes_min) = self
            .settings
            .0
            .blob_bytes_min
            .filter(|_| FAMILIES.contains(&cf))
        else {
            return 0;
        };
        let (starts, lengths): (Vec<_>, Vec<_>) =
            keys.iter().map(|key| (key.as_ptr(), key.len())).unzip();
        // SAFETY: both vectors describe `keys`, and all arguments outlive the call.
        unsafe {
            strata_blobs_find_inline(
                self.path_named(name).as_ptr(),
                starts.as_ptr(),
                lengths.as_ptr(),
                keys.len(),
                bytes_min,
            )
        }
    }

    /// Compacts one table within its level, and moves its blobs out of `files`, which is sorted. If
    /// `files` is empty, reads all its blobs instead. Either way, drops the expired values that it
    /// reads. Fails if another compaction has taken the table.
    pub(in crate::rocks) fn rewrite(
        &self,
        cf: Cf,
        table: &BlobTable,
        files: &[u64],
    ) -> Result<(), String> {
        let family = self.handle(cf).map_err(|error| error.to_string())?;
        // SAFETY: the family belongs to the open database, and the arguments outlive the call.
        unsafe {
            with_error(|error| {
                let bytes = strata_blobs_rewrite(
                    self.db.as_raw_ptr(),
                    family.inner(),
                    self.path_of(table).as_ptr(),
                    table.level,
                    files.as_ptr(),
                    files.len(),
                    error,
                );
                self.detector.written.add_reclamation(bytes);
            })
        }
    }

    fn path_of(&self, table: &BlobTable) -> CString {
        self.path_named(&format!("{:06}.sst", table.number))
    }

    fn path_named(&self, name: &str) -> CString {
        let path = self.db.path().join(name.trim_start_matches('/'));
        CString::new(path.into_os_string().into_vec()).expect("RocksDB has opened this directory")
    }
}
