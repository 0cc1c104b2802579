//! Keeps an import from giving a lock a second holder.
//!
//! The output of a scan contains the records of locks. Written back, an old record would end the current
//! hold without a word, or give the lock back to a holder that has released it.

use bytes::Bytes;

use crate::{output, text};

/// Maximum number of keys that one warning names.
const NAMED_MAX: usize = 10;

/// Names the keys that a batch has spared, if any.
pub fn warning(spared: &[Bytes]) -> Option<String> {
    let names = Vec::from_iter(spared.iter().take(NAMED_MAX).map(|key| text::escape(key)));
    let count = output::count(spared.len() as u64, "row");
    let more = if spared.len() > NAMED_MAX {
        ", ..."
    } else {
        ""
    };
    let names = names.join(", ");
    (!spared.is_empty()).then(|| format!("warning: skipped {count} of locks: {names}{more}"))
}
