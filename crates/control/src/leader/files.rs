//! Informs the scheduler of damaged stores, and runs the verifications that it needs before regions
//! drop replicas.

use std::sync::Arc;

use slog::info;

use super::Leader;

impl Leader {
    pub(super) fn check_files(self: &Arc<Self>) {
        let context = &self.context;
        let mut healths = context.health.reachable();
        healths.insert(context.cluster.store_id, context.health.own());
        let mut state = self.state.lock();
        for (id, health) in healths {
            state.on_health(id, health.damaged);
        }
        let due = state.take_verifications(context.now());
        drop(state);
        for id in due {
            info!(context.logger, "verifying a store before replicas are removed"; "verifying" => id);
            let (leader, host) = (Arc::downgrade(self), context.host.clone());
            context.host.spawn(Box::pin(async move {
                let found = host.verify_store(id).await;
                let failure = found.unwrap_or_else(|error| Some(error.to_string()));
                if let Some(leader) = leader.upgrade() {
                    (leader.state.lock()).on_verified(host.now(), id, failure.map_or(Ok(()), Err));
                }
            }));
        }
    }
}
