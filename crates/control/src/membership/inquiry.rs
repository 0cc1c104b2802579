//! Asks other stores about a process that this store has not accepted before.
//!
//! A handshake contains only what a process says about itself. A clone says the same as its
//! original, and a node that has joined a copy of the cluster claims to be a member. Before its
//! `verdict`, a store therefore makes an *inquiry*. It asks whether another process of that store
//! is still running, or, if it does not know the store, whether a member lists it.

use std::collections::BTreeSet;
use std::time::Duration;

use futures::future::join_all;
use strata_planted_faults::planted;
use strata_proto::stratapb::{JoinResponse, StoreHello, StoreReply};

use super::clones::is_from;
use super::verdict::{HandshakePeer, is_unknown};
use super::{Cluster, boot_of};
use crate::calls;
use crate::host::{Caller, call_within};

impl Cluster {
    /// Inquires about the sender of a handshake, for at most `time`. Pass the result to
    /// [`Cluster::on_hello`].
    pub async fn inquire_hello(
        &self,
        host: &dyn Caller,
        hello: &StoreHello,
        time: Duration,
    ) -> Vec<JoinResponse> {
        match self.check_hello(hello) {
            Ok(()) => self.inquire(host, hello.into(), time).await,
            Err(_) => Vec::new(),
        }
    }

    /// Inquires about the process that has responded at `dialed`, unless that is its known address.
    /// Pass the result to [`Cluster::open_link`].
    pub async fn inquire_reply(
        &self,
        host: &dyn Caller,
        (dialed, reply): (&str, &StoreReply),
        time: Duration,
    ) -> Vec<JoinResponse> {
        match self.address(reply.store_id).as_deref() == Some(dialed) {
            true => Vec::new(),
            false => self.inquire(host, reply.into(), time).await,
        }
    }

    async fn inquire(
        &self,
        host: &dyn Caller,
        peer: HandshakePeer<'_>,
        time: Duration,
    ) -> Vec<JoinResponse> {
        let is_unknown = is_unknown(&self.decisions(), &self.others(), &peer);
        if [0, self.book.accepted_boot(peer.id)].contains(&boot_of(peer.testimony))
            || !is_unknown && planted!(CloneAccepted)
        {
            return Vec::new();
        }
        // About an unknown store, this store also asks itself. If it leads region 1, the scheduler
        // there lists a new store before this store's copy of the list does.
        let mut asked = BTreeSet::from([if is_unknown { self.store_id } else { peer.id }]);
        if is_unknown || self.address(peer.id).as_deref() != Some(peer.address) {
            asked.extend(self.connected().iter().map(|other| other.store_id));
        }
        let mut request = self.query();
        request.is_query = !is_unknown;
        let request = &request;
        let ask = |id| async move {
            let call = calls::Join(request.clone());
            let heard = call_within(host, id, call, time).await.ok()?;
            // A node of any cluster may now listen at an address that was asked. A response
            // therefore counts only if it is from the peer's own data directory, or from a process
            // that has passed a handshake.
            let is_original =
                !is_unknown && is_from(&heard, (self.cluster_id, peer.id, peer.incarnation));
            (is_original || self.is_accepted(heard.process.as_ref()?.boot)).then_some(heard)
        };
        let heard = join_all(asked.into_iter().map(ask)).await;
        let own = self.on_restart(request);
        heard.into_iter().flatten().chain([own]).collect()
    }
}
