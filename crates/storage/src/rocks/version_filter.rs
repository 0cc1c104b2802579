//! Lets a read of one key's versions skip the tables and memtables that have none.
//!
//! Such a read is a seek, which a filter of whole keys cannot help. The filters of write records
//! therefore also hold each key's *prefix*: the key without its timestamp.
//!
//! A table names the function that made its prefixes. RocksDB ignores the prefixes of a function
//! that it does not know, so tables with and without them can be read by every release.

use rocksdb::{Options, SliceTransform};
use strata_keys::memcomparable;

use crate::engine::Cf;

/// Tables store this name, so a different [`prefix`] would need another one.
pub(super) const NAME: &str = "strata.versions";
/// Without this option of the database, every iterator could end with its first prefix.
pub(super) const ONLY_ON_REQUEST: &str = "prefix_seek_opt_in_only=true";

fn has_filter(cf: Cf) -> bool {
    matches!(cf, Cf::Write | Cf::Write2)
}

/// Returns the first byte and the encoded key after it. No prefix begins with another one, so any
/// key that begins with a prefix has that prefix, even a malformed key.
fn prefix(key: &[u8]) -> Option<&[u8]> {
    Some(&key[..1 + memcomparable::leading_len(key.get(1..)?)?])
}

/// Configures a column family, or the writer of a table for it.
pub(super) fn configure(cf: Cf, options: &mut Options) {
    if has_filter(cf) {
        options.set_prefix_extractor(SliceTransform::create(
            NAME,
            |key| prefix(key).unwrap_or(key),
            Some(|key| prefix(key).is_some()),
        ));
    }
}

/// Returns whether a scan of `[start, end)` may use the filters, because its keys share a prefix.
pub(super) fn covers(cf: Cf, start: &[u8], end: &[u8]) -> bool {
    has_filter(cf) && prefix(start).is_some_and(|prefix| end.starts_with(prefix))
}
