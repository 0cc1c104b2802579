//! The stores of the cluster.
//!
//! ```text
//!        first report      drain            no replica left
//! joining ----------> up <-------> draining ---------------> removed
//!                          cancel                  forget --^
//! ```
//! PD calls these four states `Preparing`, `Serving`, `Removing` and `Removed`. In any state, a
//! store may also be *lost*, which means that it was silent for too long, or that another store has
//! joined at its address.
//!
//! At first, each store has its own replicated record. Once all have one, the store list is
//! created from these records and replaces them.
//!
//! Invariants
//! * At most one change of the list is in flight. It applies only to the list version that it was
//!   checked against.
//! * A joining store has no replica. A removed store stays removed.

use std::collections::BTreeMap;
use std::time::Duration;

use strata_proto::metapb::{NodeState, Store, StoreLabel, StoreState};
use strata_proto::stratapb::{StoreCondition, StoreList, StoreRecord};

use crate::command::Response;
use crate::level::is_removed_store;
use crate::update::Update;

/// The labels that define the failure domains across which replicas are spread, widest first.
pub const PLACEMENT_LABELS: [&str; 2] = [ZONE, HOST];
pub(crate) const ZONE: &str = "zone";
pub(crate) const HOST: &str = "host";
const LABEL_BYTES_MAX: usize = 63;

/// Checks the labels that a user gives a store.
///
/// # Errors
/// Returns a one-line description of the first invalid label.
pub fn check_labels(labels: &[StoreLabel]) -> Result<(), String> {
    for (index, StoreLabel { key, value }) in labels.iter().enumerate() {
        let is_plain = |byte: u8| byte.is_ascii_alphanumeric() || b"-_.".contains(&byte);
        if !PLACEMENT_LABELS.contains(&key.as_str()) {
            return Err(format!("unknown label {key:?}: expected zone or host"));
        }
        if labels[..index].iter().any(|other| other.key == *key) {
            return Err(format!("the label {key} is given twice"));
        }
        if !(1..=LABEL_BYTES_MAX).contains(&value.len()) || !value.bytes().all(is_plain) {
            return Err(format!(
                "the label {key} must be 1 to {LABEL_BYTES_MAX} letters, digits, '-', '_' or '.'"
            ));
        }
    }
    Ok(())
}

pub(crate) fn label<'a>(store: &'a Store, key: &str) -> Option<&'a str> {
    let found = store.labels.iter().find(|label| label.key == key);
    found.map(|label| label.value.as_str())
}

/// Finds a store and its record in a list.
#[must_use]
pub fn find_record(list: &StoreList, store_id: u64) -> Option<(&Store, &StoreRecord)> {
    entries(list).find(|(store, _)| store.id == store_id)
}

pub(crate) fn entries(list: &StoreList) -> impl Iterator<Item = (&Store, &StoreRecord)> {
    list.records
        .iter()
        .filter_map(|record| Some((record.store.as_ref()?, record)))
}

pub(crate) fn set_state(list: &mut StoreList, store_id: u64, state: NodeState) {
    let stores = list.records.iter_mut().flat_map(|record| &mut record.store);
    for store in stores.filter(|store| store.id == store_id) {
        assert!(
            !is_removed_store(store) || state == NodeState::Removed,
            "removed store {store_id} would become {state:?}"
        );
        store.set_node_state(state);
        store.set_state(match state {
            NodeState::Preparing | NodeState::Serving => StoreState::Up,
            NodeState::Removing => StoreState::Offline,
            NodeState::Removed => StoreState::Tombstone,
        });
    }
}

/// The replicated store records, and the change to the store list that is in flight, if any.
#[derive(Debug, Default)]
pub(crate) struct Stores {
    by_id: BTreeMap<u64, Store>,
    list: Option<StoreList>,
    /// The proposed store list. Writing the list is retried until the outcome is known.
    pub(crate) proposed: Option<StoreList>,
    is_writing: bool,
    /// How long each store had been silent, as recorded by earlier leaders of region 1.
    pub(crate) inherited_silence: BTreeMap<u64, Duration>,
}

impl Stores {
    pub(crate) fn new(by_id: BTreeMap<u64, Store>, list: Option<StoreList>) -> Self {
        let silence = |(store, record): (&Store, &StoreRecord)| {
            (store.id, Duration::from_millis(record.silent_ms))
        };
        let mut stores = Stores {
            by_id,
            inherited_silence: list.iter().flat_map(entries).map(silence).collect(),
            ..Stores::default()
        };
        stores.adopt(list);
        stores
    }

    pub(crate) fn by_id(&self) -> &BTreeMap<u64, Store> {
        &self.by_id
    }

    /// Iterates in ID order over the stores that have not been removed.
    pub(crate) fn members(&self) -> impl Iterator<Item = &Store> + Clone {
        self.by_id.values().filter(|store| !is_removed_store(store))
    }

    pub(crate) fn list(&self) -> Option<&StoreList> {
        self.list.as_ref()
    }

    /// Returns whether the store list exists or has been proposed. A proposed list is treated as
    /// existing, because its write may already have succeeded.
    pub(crate) fn has_list(&self) -> bool {
        self.list.is_some() || self.proposed.is_some()
    }

    /// Saves a store's individual record. Such records are replicated only until the first store list.
    pub(crate) fn put(&mut self, store: Store) {
        assert!(
            !self.has_list(),
            "store {} was written despite the store list {:?}",
            store.id,
            self.list
        );
        self.by_id.insert(store.id, store);
    }

    /// Returns whether to accept a store's reports. They are rejected if the store was removed, or
    /// if they come from a different data directory than the one registered for this store ID.
    pub(crate) fn accepts(&self, store_id: u64, condition: Option<StoreCondition>) -> bool {
        let incarnation = condition.unwrap_or_default().incarnation;
        let is_same = |list| {
            find_record(list, store_id)
                .is_some_and(|(_, record)| [0, incarnation].contains(&record.incarnation))
        };
        !self.by_id.get(&store_id).is_some_and(is_removed_store) && self.list().is_none_or(is_same)
    }

    /// Returns a copy of the list to modify. Returns `None` if there is no list, or if another
    /// change is in flight.
    pub(crate) fn editable(&self) -> Option<StoreList> {
        self.list().filter(|_| self.proposed.is_none()).cloned()
    }

    /// Proposes `list` as the next version of the store list. Returns `None` if nothing has
    /// changed.
    pub(crate) fn propose(&mut self, mut list: StoreList) -> Option<Update> {
        assert_eq!(self.proposed, None, "{list:?} is a second change");
        if let Some(known) = self.list() {
            assert_eq!(
                list.version, known.version,
                "the change was checked against another version of the store list"
            );
            assert_eq!(
                list.client_cluster_id, known.client_cluster_id,
                "the cluster ID that clients see would change"
            );
        }
        if self.list() != Some(&list) {
            list.version += 1;
            self.proposed = Some(list);
        }
        self.next_write()
    }

    pub(crate) fn next_write(&mut self) -> Option<Update> {
        let list = self.proposed.clone().filter(|_| !self.is_writing)?;
        self.is_writing = true;
        Some(Update::Stores(list))
    }

    pub(crate) fn on_response(&mut self, response: Option<Response>) {
        assert!(
            self.is_writing,
            "no store list was being written; proposed: {:?}",
            self.proposed
        );
        self.is_writing = false;
        if let Some(response) = response {
            self.proposed = None;
            self.adopt(response.stores);
        }
    }

    fn adopt(&mut self, list: Option<StoreList>) {
        let Some(list) = list else { return };
        let known = self.list().map_or(0, |known| known.version);
        assert!(
            list.version >= known,
            "the store list went from version {known} to {}",
            list.version
        );
        self.by_id = entries(&list)
            .map(|(store, _)| (store.id, store.clone()))
            .collect();
        self.list = Some(list);
    }
}
