//! Allocates the connection slots of a port, so that clients cannot lock out other nodes, probes or
//! management commands.
//!
//! A new connection does not show who has opened it, so it is always accepted, as a *guest*. It
//! becomes a *client* if it is authenticated and fewer than `server.max-connections` are, and a
//! *node* when it makes a node's call. A guest cannot read or write keys. When the slots run out, a
//! guest is evicted: one that has tried to use keys, or else the oldest.
//!
//! Invariants
//! * Clients and nodes are never evicted, and always leave some slots to guests.
//! * A slot is free only after its socket is closed, so evictions cannot exhaust the file
//!   descriptors.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::{Notify, OwnedSemaphorePermit, Semaphore};
use tokio::time::Instant;

use super::unread::Unread;

/// Maximum number of guests that have made a request without a certificate or a valid token. The
/// limit exists because each of them can make the node render and buffer `/metrics`.
const PAGE_READERS_MAX: usize = 64;
/// Maximum number of pages that a connection may request at once in that way.
const OPEN_PAGES_MAX: usize = 8;
/// Guests and nodes each get one additional slot for this many slots of clients, within the bounds
/// below. Together, they fit in the descriptors that `file_limit` sets aside.
const CLIENTS_PER_RESERVED: u32 = 8;
const RESERVED_MIN: u32 = 24;
const RESERVED_MAX: u32 = 192;
/// A shortage is reported once clients hold this share of their slots.
const SHORTAGE_PERCENT: usize = 90;
/// A shortage is still reported for this long after it has refused a client. The node closes leaked
/// connections that stay silent, so a leak has pauses, and the client's user may ask during one.
const REFUSAL_MEMORY: Duration = Duration::from_secs(30);
/// Describing a shortage reads the whole table, so a refusal does that at most this often.
const REFUSAL_INTERVAL: Duration = Duration::from_secs(1);

/// The connection slots of a port.
pub struct Slots {
    clients_max: u32,
    reserved: u32,
    /// The slots of clients and guests.
    shared: Arc<Semaphore>,
    for_nodes: Arc<Semaphore>,
    table: Mutex<Table>,
}

/// The connections, numbered in order of arrival. Nodes and evicted guests are not listed.
#[derive(Default)]
struct Table {
    next_number: u64,
    /// The address and user of each client.
    clients: BTreeMap<u64, (IpAddr, String)>,
    /// The signal that evicts each guest.
    guests: BTreeMap<u64, Arc<Notify>>,
    /// The guests that have tried to use keys.
    refused: BTreeSet<u64>,
    /// The guests that have made a request without a certificate or a valid token.
    page_readers: BTreeSet<u64>,
    /// When a client was last refused, and who held the slots then.
    last_refusal: Option<(Instant, String)>,
}

impl Table {
    fn remove_guest(&mut self, number: u64) -> Option<Arc<Notify>> {
        self.refused.remove(&number);
        self.page_readers.remove(&number);
        self.guests.remove(&number)
    }

    fn evict(&mut self, number: Option<u64>) {
        if let Some(eviction) = number.and_then(|number| self.remove_guest(number)) {
            eviction.notify_one();
        }
    }

    /// If clients hold nearly all of their slots, describes the client that holds the most. `verb`
    /// is "are" or "were".
    fn shortage(&self, clients_max: u32, verb: &str) -> Option<String> {
        let used = self.clients.len();
        if used * 100 < clients_max as usize * SHORTAGE_PERCENT {
            return None;
        }
        let mut counts = BTreeMap::<_, usize>::new();
        for client in self.clients.values() {
            *counts.entry(client).or_default() += 1;
        }
        let ((address, user), count) = counts.into_iter().max_by_key(|(_, count)| *count)?;
        let client = match user.as_str() {
            "" => address.to_string(),
            user => format!("user {user:?} at {address}"),
        };
        Some(format!(
            "{used} of {clients_max} client connections {verb} open, {count} of them from {client}"
        ))
    }
}

/// One connection's slot. It must live as long as the socket.
pub(crate) struct Slot {
    slots: Arc<Slots>,
    number: u64,
    remote: IpAddr,
    eviction: Arc<Notify>,
    permit: Mutex<OwnedSemaphorePermit>,
    unread: OnceLock<Unread>,
    /// Each unsent page for an unidentified caller holds a reference.
    open_pages: Arc<()>,
    /// These flags change under the table's lock, and let requests avoid it.
    is_client: AtomicBool,
    is_node: AtomicBool,
}

impl Slots {
    /// Creates the slots for `clients_max` connections of clients, and for the other kinds.
    pub fn new(clients_max: u64) -> Arc<Self> {
        let clients_max = clients_max.min(u64::from(u32::MAX - RESERVED_MAX)) as u32;
        let reserved = (clients_max / CLIENTS_PER_RESERVED).clamp(RESERVED_MIN, RESERVED_MAX);
        Arc::new(Slots {
            clients_max,
            reserved,
            shared: Arc::new(Semaphore::new((clients_max + reserved) as usize)),
            for_nodes: Arc::new(Semaphore::new(reserved as usize)),
            table: Mutex::default(),
        })
    }

    /// Returns a guest's slot for a new connection. May wait for an evicted connection to close.
    pub(crate) async fn take(self: &Arc<Self>, remote: IpAddr) -> Arc<Slot> {
        if self.shared.available_permits() == 0 {
            let mut table = self.table.lock();
            let victim = table
                .refused
                .first()
                .or(table.guests.keys().next())
                .copied();
            table.evict(victim);
        }
        let permit = self.shared.clone().acquire_owned().await;
        let eviction = Arc::new(Notify::new());
        let mut table = self.table.lock();
        let number = table.next_number;
        table.next_number += 1;
        table.guests.insert(number, eviction.clone());
        Arc::new(Slot {
            slots: self.clone(),
            number,
            remote,
            eviction,
            permit: Mutex::new(permit.expect("the semaphore is never closed")),
            unread: OnceLock::new(),
            open_pages: Arc::default(),
            is_client: AtomicBool::new(false),
            is_node: AtomicBool::new(false),
        })
    }

    /// Describes who holds the clients' slots, if few are left, or if a client was refused recently.
    pub fn shortage(&self) -> Option<String> {
        let table = self.table.lock();
        table.shortage(self.clients_max, "are").or_else(|| {
            let (at, shortage) = table.last_refusal.as_ref()?;
            let seconds = at.elapsed().as_secs();
            (at.elapsed() < REFUSAL_MEMORY)
                .then(|| format!("a client was refused {seconds} s ago, when {shortage}"))
        })
    }

    /// Waits until all connections are closed.
    pub(crate) async fn all_free(&self) {
        let _ = self
            .shared
            .acquire_many(self.clients_max + self.reserved)
            .await;
        let _ = self.for_nodes.acquire_many(self.reserved).await;
    }
}

impl Slot {
    pub(crate) fn is_guest(&self) -> bool {
        !self.is_client.load(Ordering::Relaxed) && !self.is_node.load(Ordering::Relaxed)
    }

    /// Turns a guest into a client, if the limit allows.
    pub(crate) fn promote_to_client(&self, user: &str) {
        let mut table = self.slots.table.lock();
        if table.clients.len() < self.slots.clients_max as usize
            && table.remove_guest(self.number).is_some()
        {
            table
                .clients
                .insert(self.number, (self.remote, user.to_owned()));
            self.is_client.store(true, Ordering::Relaxed);
        }
    }

    /// Moves the connection to a slot for nodes, if one is free.
    pub(crate) fn promote_to_node(&self) {
        if self.is_node.load(Ordering::Relaxed) {
            return;
        }
        if let Ok(permit) = self.slots.for_nodes.clone().try_acquire_owned() {
            let mut table = self.slots.table.lock();
            table.clients.remove(&self.number);
            table.remove_guest(self.number);
            self.is_node.store(true, Ordering::Relaxed);
            *self.permit.lock() = permit;
        }
    }

    /// Turns a client into a guest, and has it evicted before the other guests.
    pub(crate) fn demote(&self) {
        let mut table = self.slots.table.lock();
        if table.clients.remove(&self.number).is_some() {
            self.is_client.store(false, Ordering::Relaxed);
            table.guests.insert(self.number, self.eviction.clone());
        }
        if table.guests.contains_key(&self.number) {
            table.refused.insert(self.number);
        }
    }

    /// Records that the guest cannot use keys, because clients hold all of their slots.
    pub(crate) fn refuse(&self) {
        self.demote();
        let (mut table, now) = (self.slots.table.lock(), Instant::now());
        if (table.last_refusal.as_ref()).is_none_or(|(at, _)| now >= *at + REFUSAL_INTERVAL)
            && let Some(shortage) = table.shortage(self.slots.clients_max, "were")
        {
            table.last_refusal = Some((now, shortage));
        }
    }

    /// Records that the connection has made a request without a certificate or a valid token.
    pub(crate) fn count_as_page_reader(&self) {
        let mut table = self.slots.table.lock();
        if table.guests.contains_key(&self.number) && !table.page_readers.contains(&self.number) {
            if table.page_readers.len() >= PAGE_READERS_MAX {
                let oldest = table.page_readers.first().copied();
                table.evict(oldest);
            }
            table.page_readers.insert(self.number);
        }
    }

    /// Counts a page for an unidentified caller until the result is dropped, if the limit allows.
    pub(super) fn begin_open_page(&self) -> Option<Arc<()>> {
        Some(self.open_pages.clone()).filter(|pages| Arc::strong_count(pages) <= OPEN_PAGES_MAX + 1)
    }

    /// Returns the watcher that closes the connection if its client stops reading.
    pub(super) fn unread(&self) -> &Unread {
        self.unread
            .get_or_init(|| Unread::start(self.eviction.clone()))
    }

    pub(super) fn is_stalled(&self) -> bool {
        self.unread.get().is_some_and(Unread::is_stalled)
    }

    /// Returns a future that completes if the connection is evicted or has stalled. It does not hold
    /// the slot.
    pub(crate) fn evicted(&self) -> impl Future<Output = ()> + use<> {
        let eviction = self.eviction.clone();
        async move { eviction.notified().await }
    }
}

impl Drop for Slot {
    fn drop(&mut self) {
        let mut table = self.slots.table.lock();
        table.clients.remove(&self.number);
        table.remove_guest(self.number);
    }
}

#[cfg(test)]
mod tests {
    use std::net::Ipv4Addr;
    use std::pin::pin;

    use futures::FutureExt;

    use super::*;

    const REMOTE: IpAddr = IpAddr::V4(Ipv4Addr::LOCALHOST);

    fn take(slots: &Arc<Slots>) -> Arc<Slot> {
        slots.take(REMOTE).now_or_never().expect("a free slot")
    }

    fn is_evicted(slot: &Arc<Slot>) -> bool {
        slot.evicted().now_or_never().is_some()
    }

    #[test]
    fn refused_guests_are_evicted_first_and_then_the_oldest() {
        let slots = Slots::new(1);
        let [client, node] = [(); 2].map(|()| take(&slots));
        client.promote_to_client("");
        node.promote_to_node();
        let mut guests = Vec::from_iter((0..RESERVED_MIN).map(|_| take(&slots)));
        guests[5].demote();
        for victim in [5, 0, 0] {
            let mut taking = pin!(slots.take(REMOTE));
            assert!(taking.as_mut().now_or_never().is_none(), "not closed yet");
            assert!(is_evicted(&guests.remove(victim)));
            guests.push(taking.now_or_never().unwrap());
        }
        assert!(!guests.iter().chain([&client, &node]).any(is_evicted));
        drop((guests, client));
        assert!(slots.all_free().now_or_never().is_none());
        drop(node);
        assert!(slots.all_free().now_or_never().is_some());
    }

    #[test]
    fn guest_becomes_a_client_only_below_the_limit() {
        let slots = Slots::new(3);
        let [other, first, second, late] = ["other", "shop", "shop", "late"].map(|user| {
            let slot = take(&slots);
            slot.promote_to_client(user);
            slot
        });
        assert!(late.is_guest() && !second.is_guest());
        let expected =
            r#"3 of 3 client connections are open, 2 of them from user "shop" at 127.0.0.1"#;
        assert_eq!(slots.shortage().unwrap(), expected);
        first.demote();
        late.promote_to_client("late");
        assert!(first.is_guest() && !late.is_guest());
        other.promote_to_node();
        assert_eq!(slots.shortage(), None);
    }

    #[tokio::test(start_paused = true)]
    async fn shortage_outlasts_its_connections_only_if_it_has_refused_a_client() {
        let slots = Slots::new(1);
        let client = || {
            let slot = take(&slots);
            slot.promote_to_client("");
            slot
        };
        drop(client());
        assert_eq!(slots.shortage(), None);
        let (leaked, refused) = (client(), client());
        refused.refuse();
        drop((leaked, refused));
        tokio::time::advance(REFUSAL_MEMORY - REFUSAL_INTERVAL).await;
        assert_eq!(
            slots.shortage().unwrap(),
            "a client was refused 29 s ago, when 1 of 1 client connections were open, 1 of them from 127.0.0.1"
        );
        tokio::time::advance(REFUSAL_INTERVAL).await;
        assert_eq!(slots.shortage(), None);
    }

    #[tokio::test]
    async fn unidentified_caller_gets_few_pages_until_it_has_read_them() {
        use http_body_util::BodyExt;
        let slot = take(&Slots::new(1));
        let mut unsent = Vec::new();
        while let Some(counted) = slot.begin_open_page() {
            unsent.push(
                super::super::unread::holding("page".into(), counted)
                    .frame()
                    .await,
            );
        }
        assert_eq!(unsent.len(), OPEN_PAGES_MAX);
        unsent.pop();
        assert!(slot.begin_open_page().is_some());
    }

    #[test]
    fn connections_without_a_certificate_have_a_separate_limit() {
        let slots = Slots::new(1000);
        let handshaking = take(&slots);
        let reader = || {
            let slot = take(&slots);
            slot.count_as_page_reader();
            slot
        };
        let mut readers: Vec<_> = (0..PAGE_READERS_MAX).map(|_| reader()).collect();
        readers.pop();
        readers.push(reader());
        assert!(!readers.iter().any(is_evicted), "closed ones do not count");
        readers.push(reader());
        assert!(is_evicted(&readers[0]));
        assert!(!readers[1..].iter().any(is_evicted) && !is_evicted(&handshaking));
        drop((readers, handshaking));
        let table = slots.table.lock();
        assert!(table.guests.is_empty() && table.page_readers.is_empty());
    }
}
