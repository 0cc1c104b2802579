//! The verdict that a store has forgotten something that it acknowledged, as when it runs on an
//! older copy of its data directory. Such a store must take no further part in Raft.

use std::sync::{Arc, OnceLock};

/// Whether the store is reverted. Its shards and its control plane share this value, because either
/// may find the evidence, and all must stop at once. The control plane persists it.
#[derive(Clone, Debug, Default)]
pub struct Reverted(Arc<OnceLock<String>>);

impl Reverted {
    /// Marks the store as reverted. Only the first evidence is kept.
    pub fn mark(&self, evidence: String) {
        self.0.get_or_init(|| evidence);
    }

    /// Returns the evidence, if the store is reverted.
    #[must_use]
    pub fn evidence(&self) -> Option<&str> {
        self.0.get().map(String::as_str)
    }
}
