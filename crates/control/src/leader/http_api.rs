//! Enables and disables the HTTP API. Stores receive the switch with the cluster's decisions.

use std::sync::Arc;
use std::time::Duration;

use slog::info;
use strata_proto::stratapb::{HttpApiResponse, HttpApiSwitch};
use strata_scheduler::{read_http_api, replace_http_api};

use super::Leader;
use crate::calls::CallError;

/// How often the leader checks whether a proposed version has committed.
const COMMIT_POLL: Duration = Duration::from_millis(500);

/// What the leader knows of the switch.
pub(super) struct Switch {
    committed: HttpApiSwitch,
    /// The highest version proposed in this term.
    proposed: u64,
}

impl Switch {
    pub(super) fn new(committed: HttpApiSwitch) -> Self {
        Switch {
            committed,
            proposed: 0,
        }
    }
}

impl Leader {
    /// Returns the switch, unless it was never set.
    pub(super) fn http_api_switch(&self) -> Option<HttpApiSwitch> {
        Some(self.http_api.lock().committed).filter(|switch| switch.version > 0)
    }

    pub(super) async fn http_api(
        self: &Arc<Self>,
        enable: Option<bool>,
        deadline: Duration,
    ) -> Result<HttpApiResponse, CallError> {
        let known = self.read_switch(deadline).await?;
        let Some(enabled) = enable else {
            // Until the switch is first set, it is as the cluster began.
            let initial = self.context.cluster.decisions().http_api;
            let current = initial.filter(|_| known.version == 0).unwrap_or(known);
            return Ok(HttpApiResponse {
                enabled: current.enabled,
                unconfirmed: Vec::new(),
            });
        };
        // Write even an unchanged value, to supersede a write whose outcome is unknown.
        let version = known.version + 1;
        self.follow_switch(version);
        self.write(replace_http_api(HttpApiSwitch { version, enabled }))
            .await?;
        info!(self.context.logger, "cluster configuration changed"; "http_api" => enabled);
        self.read_switch(deadline).await?;
        let stores = self.sync_stores(deadline).await;
        let failed = stores.iter().filter(|store| !store.error.is_empty());
        Ok(HttpApiResponse {
            enabled,
            unconfirmed: failed.map(|store| store.store_id).collect(),
        })
    }

    /// Reads the switch linearizably, and updates the copy that stores receive.
    async fn read_switch(&self, deadline: Duration) -> Result<HttpApiSwitch, CallError> {
        let view = self.read(deadline).await?;
        let stored = read_http_api(&*view)?;
        let mut known = self.http_api.lock();
        if stored.version > known.committed.version {
            known.committed = stored;
        }
        Ok(known.committed)
    }

    /// Reads the switch until `version` has committed or the term ends, because a write can commit
    /// after its call has ended.
    fn follow_switch(self: &Arc<Self>, version: u64) {
        if std::mem::replace(&mut self.http_api.lock().proposed, version) == version {
            return;
        }
        let host = self.context.host.clone();
        let weak = Arc::downgrade(self);
        self.context.host.spawn(Box::pin(async move {
            loop {
                host.sleep(COMMIT_POLL).await;
                let Some(leader) = weak.upgrade() else {
                    return;
                };
                let read = leader.read_switch(host.now() + super::LOAD_TIME).await;
                if read.is_ok_and(|switch| switch.version >= version)
                    || !leader.is_in_current_term()
                {
                    return;
                }
            }
        }));
    }
}
