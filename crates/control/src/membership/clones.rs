//! Keeps a *clone* out of the cluster: a second process of a running store, which was started on a
//! copy of its data directory.
//!
//! Before a store accepts a new process of a member, it queries the member's known address. If
//! another process responds with the same incarnation, the new one is refused. A process at a new
//! address is also refused while any store is connected to its predecessor, which may be slow, or
//! unreachable only from here. A node that has moved gets in once those connections have ended.
//!
//! If the store list names the other process, the clone *detaches*: until it exits, it avoids the
//! addresses that it found in its data directory. It therefore cannot take over while the original
//! restarts, or request a repair. It keeps running, because it may belong to a copy of a whole
//! cluster, whose nodes then find each other through their command lines.

use std::time::Duration;

use futures::future::{join, join_all};
use strata_planted_faults::planted;
use strata_proto::stratapb::{
    JoinRequest, JoinResponse, RegionReports, StoreHello, StoreIdent, StoreProcess, StoreReply,
    Testimony,
};

use super::{Cluster, Dialer};
use crate::calls::{self, SystemCall};
use crate::host::{Host, within};

/// Returns the boot number in a handshake, or 0 if its sender runs an earlier version.
#[must_use]
pub fn boot_of(testimony: &Option<Testimony>) -> u64 {
    testimony.as_ref().map_or(0, |testimony| testimony.boot)
}

/// Checks that no process of the store `ident` runs at `former`, the address that the data directory
/// has recorded for it. A node at `own` that cannot open its store does so before it requests a
/// repair, because a copy of a running store is often damaged.
///
/// # Errors
/// The node is a clone.
pub async fn check_not_running(
    dialer: &impl Dialer,
    ident: &StoreIdent,
    (former, own): (&str, &str),
    time: Duration,
) -> Result<(), String> {
    let query = JoinRequest {
        is_restart: true,
        is_query: true,
        ..JoinRequest::default()
    };
    match within(dialer, dialer.now() + time, dialer.join(former, query)).await {
        Some(Ok(found))
            if is_from(
                &found,
                (ident.cluster_id, ident.store_id, ident.incarnation),
            ) && !found.is_copy =>
        {
            Err(clone_refusal(ident.store_id, former, own))
        }
        _ => Ok(()),
    }
}

/// Compares the cluster ID, store ID and incarnation of a response's sender.
fn is_from(response: &JoinResponse, expected: (u64, u64, u64)) -> bool {
    let sender = response.ident.as_ref();
    sender
        .is_some_and(|sender| (sender.cluster_id, sender.store_id, sender.incarnation) == expected)
}

fn clone_refusal(store_id: u64, original: &str, clone: &str) -> String {
    format!(
        "store {store_id} is already running at {original}, so the process at {clone} is a clone on \
         a copy of its data directory; stop the clone"
    )
}

impl Cluster {
    /// Returns the refusal of a handshake between a clone and its original's cluster, waiting at
    /// most `time` for other stores. Must precede [`Cluster::on_hello`], which records the sender,
    /// and which refuses an unknown store unless this call has found a confirmation.
    pub async fn screen_hello(
        &self,
        host: &dyn Host,
        hello: &StoreHello,
        time: Duration,
    ) -> Option<StoreReply> {
        if (hello.cluster_id, hello.to_store_id) != (self.cluster_id, self.store_id) {
            return None;
        }
        if self.is_newcomer(hello.store_id, hello.incarnation) {
            self.confirm(host, hello, time).await;
            return None;
        }
        let sender = StoreProcess {
            store_id: hello.store_id,
            address: hello.address.clone(),
            boot: boot_of(&hello.testimony),
        };
        self.screen(host, &sender, hello.incarnation, time).await
    }

    /// Like [`Cluster::screen_hello`], for the response from the address `dialed`. Returns the
    /// reason to close the stream.
    pub async fn screen_reply(
        &self,
        host: &dyn Host,
        (dialed, reply): (&str, &StoreReply),
        time: Duration,
    ) -> Option<String> {
        if reply.testimony.is_none() || self.address(reply.store_id).as_deref() == Some(dialed) {
            return None;
        }
        let sender = StoreProcess {
            store_id: reply.store_id,
            address: reply.address.clone(),
            boot: boot_of(&reply.testimony),
        };
        let refused = self.screen(host, &sender, reply.incarnation, time).await;
        refused.map(|reply| reply.refusal)
    }

    /// Returns the reason to ignore a copy's reports, which would change its original's record.
    pub(crate) async fn screen_reports(
        &self,
        host: &dyn Host,
        reports: &RegionReports,
        time: Duration,
    ) -> Option<String> {
        let sender = StoreProcess {
            store_id: reports.store_id,
            address: reports.store.as_ref()?.address.clone(),
            boot: reports.boot,
        };
        let incarnation = reports.condition.as_ref()?.incarnation;
        let is_doubtful = self.strangers.was_refused(sender.boot)
            || (self.address(sender.store_id)).is_some_and(|known| known != sender.address);
        if is_doubtful && self.judges_members() && !self.is_accepted(sender.boot) {
            return Some(format!(
                "the process at {} has passed no handshake",
                sender.address
            ));
        }
        let refused = self.screen(host, &sender, incarnation, time).await;
        refused.map(|reply| reply.refusal)
    }

    async fn screen(
        &self,
        host: &dyn Host,
        new: &StoreProcess,
        incarnation: u64,
        time: Duration,
    ) -> Option<StoreReply> {
        let (id, own) = (new.store_id, &self.process.store.address);
        let refuse = |refusal, original: Option<String>| StoreReply {
            refusal,
            address: own.clone(),
            original: original.unwrap_or_default(),
            ..StoreReply::default()
        };
        if self.book.avoids(&new.address) {
            let reason = format!("the process at {own} is a clone of store {}", self.store_id);
            return Some(refuse(reason, None));
        }
        // The handshake itself refuses another data directory, with better advice.
        let listed = self.decisions.listed_incarnation(id);
        if id == self.store_id
            || listed.is_some_and(|listed| listed != incarnation)
            || [0, self.book.accepted_boot(id)].contains(&new.boot)
            || planted!(CloneAccepted)
        {
            return None;
        }
        let has_moved = self.address(id)? != new.address;
        let ask = |store_id| async move {
            let sent = host.call(store_id, calls::Join(self.query()).into(), time);
            let reply = within(host, host.now() + time, sent).await?.ok()?;
            Some(calls::Join::response(reply))
        };
        let mut witnesses = Vec::from_iter(self.connected().iter().map(|other| other.store_id));
        witnesses.retain(|other| has_moved && *other != id);
        let (found, seen) = join(ask(id), join_all(witnesses.into_iter().map(ask))).await;
        if let Some(found) =
            found.filter(|found| is_from(found, (self.cluster_id, id, incarnation)))
        {
            let original = found.process?;
            let reason = clone_refusal(id, &original.address, &new.address);
            let listed = self
                .book
                .listed_address(id)
                .filter(|at| *at == original.address);
            return (original.boot != new.boot && !found.is_copy)
                .then(|| refuse(self.strangers.refuse(new, reason), listed));
        }
        let seen = seen.into_iter().flatten().flat_map(|other| other.connected);
        let rival = seen.chain(self.connected()).find(|other| {
            other.store_id == id && other.boot != new.boot && other.address != new.address
        })?;
        let reason = format!(
            "store {id} is still connected at {}, so the process at {} must wait; stop it if it is \
             a clone",
            rival.address, new.address
        );
        Some(refuse(self.strangers.refuse(new, reason), None))
    }

    /// Returns the reason to close a stream with the process `boot` of a store, if there is one.
    /// Open streams must check this periodically.
    pub fn stream_refusal(&self, store_id: u64, level: u64, boot: u64) -> Option<String> {
        self.refusal(store_id, level).or_else(|| {
            let is_current =
                self.book.accepted_boot(store_id) == boot && self.address(store_id).is_some();
            (!is_current).then(|| format!("this store or store {store_id} has another process"))
        })
    }
}
