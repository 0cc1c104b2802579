//! Values that requests share by key, and that last only while some request holds them.

use std::collections::HashMap;
use std::hash::Hash;
use std::sync::{Arc, Weak};

use parking_lot::Mutex;

pub(crate) struct WeakMap<K, V>(Mutex<HashMap<K, Weak<V>>>);

impl<K, V> Default for WeakMap<K, V> {
    fn default() -> Self {
        Self(Mutex::default())
    }
}

impl<K: Hash + Eq, V> WeakMap<K, V> {
    /// Returns the value of `key` if someone still holds it, and otherwise a new one from `create`.
    pub(crate) fn get_or(&self, key: K, create: impl FnOnce() -> V) -> Arc<V> {
        let mut all = self.0.lock();
        all.get(&key).and_then(Weak::upgrade).unwrap_or_else(|| {
            let value = Arc::new(create());
            all.retain(|_, other| other.strong_count() > 0);
            all.insert(key, Arc::downgrade(&value));
            value
        })
    }
}
