//! How the peer of the old region handles a split: it stops serving the ranges of the new regions.

use strata_proto::pdpb::RegionHeartbeatRequest;
use strata_storage::Engine;
use strata_storage::bootstrap::BOOTSTRAP_TERM;

use crate::message::apply::SplitApplied;
use crate::message::store::StoreRequest;
use crate::peer::Peer;
use crate::peer::context::StepContext;

impl<E: Engine> Peer<E> {
    /// Handles an applied split. From now on, this peer serves only the last part of the range.
    pub(crate) fn on_split(&mut self, context: &mut StepContext<'_>, split: SplitApplied) {
        let leads = self.leads();
        let (old, new) = (&self.region, &split.region);
        assert!(
            new.start_key >= old.start_key && new.end_key == old.end_key,
            "region {}: a split left it {:?} to {:?} of {:?} to {:?}",
            new.id,
            new.start_key,
            new.end_key,
            old.start_key,
            old.end_key
        );
        context.metrics.splits.increment();
        let created = split.created.iter();
        self.split_off = created.map(|(region, _)| (**region).clone()).collect();
        self.set_region(split.region.clone());
        self.size.forget();
        // Discard any snapshot from before the split, because it contains data of the new regions.
        self.raft.storage_mut().drop_generated();
        context.out.store.push(StoreRequest::Split {
            region: split.region,
            created: split.created.clone(),
            campaign: leads,
        });
        if leads {
            self.report_if_leader(context);
            // The new regions have no leader yet, but this store is about to lead them. Report this
            // store's peers as the leaders, so that the scheduler sends clients here.
            let reports = split
                .created
                .iter()
                .map(|(region, peer)| RegionHeartbeatRequest {
                    region: Some((**region).clone()),
                    leader: Some(*peer),
                    term: BOOTSTRAP_TERM,
                    // Report all followers as pending, so that the scheduler does not promote a
                    // learner. The followers' progress in the new region is not known yet.
                    pending_peers: region
                        .peers
                        .iter()
                        .filter(|other| other.id != peer.id)
                        .copied()
                        .collect(),
                    ..RegionHeartbeatRequest::default()
                });
            context.out.reports.extend(reports);
        }
        self.recheck_reads(context);
        for pending in self.writes.take() {
            self.on_request(context, pending);
        }
    }
}
