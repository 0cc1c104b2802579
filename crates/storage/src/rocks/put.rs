//! Adds a value to a RocksDB batch without joining its parts first.

use std::ffi::{c_char, c_int};

use librocksdb_sys::{rocksdb_writebatch_putv_cf, rocksdb_writebatch_t};
use rocksdb::{AsColumnFamilyRef as _, WriteBatch};

use super::families::Family;
use crate::batch::PutValue;

const _: () = assert!(size_of::<WriteBatch>() == size_of::<*mut rocksdb_writebatch_t>());

pub(crate) fn put_value(batch: &mut WriteBatch, family: &Family, key: &[u8], value: &PutValue) {
    let parts = match value {
        PutValue::Whole(value) => return batch.put_cf(family, key, value),
        PutValue::Scattered(value) => value.slices(),
    };
    let (starts, lengths): (Vec<_>, Vec<_>) = parts
        .map(|part| (part.as_ptr().cast::<c_char>(), part.len()))
        .unzip();
    // SAFETY: in the pinned version of the bindings, a batch's only field is its private pointer.
    // The slices outlive the call, which copies them.
    unsafe {
        rocksdb_writebatch_putv_cf(
            *std::ptr::from_mut(batch).cast::<*mut rocksdb_writebatch_t>(),
            family.inner(),
            1,
            &key.as_ptr().cast(),
            &key.len(),
            starts.len() as c_int,
            starts.as_ptr(),
            lengths.as_ptr(),
        );
    }
}
