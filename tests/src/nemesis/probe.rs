//! Single operations for tests that must access a specific key at a specific moment, which the
//! random load cannot guarantee. These operations are recorded in the same history as the load.

use super::clients::{OPERATION_TIME, get_request, read_replica};
use super::{Nemesis, POLL};
use crate::load::{connect, prefix};
use crate::network::between;
use crate::{DEADLINE, eventually};
use bytes::Bytes;
use std::time::Instant;
use strata_checker::history::{Action, Outcome};
use strata_client::RegionInfo;
use tonic::transport::Endpoint;

/// Client number of these operations in the history.
const PROBE_CLIENT: u64 = 998;
/// The rate adjustment that stops a clock, in parts per million.
const FROZEN: i64 = -1_000_000;

/// A key that is initially absent and that the load does not use.
#[derive(Debug)]
pub struct Probe {
    key: Bytes,
    info: RegionInfo,
}

impl Nemesis {
    /// Creates a probe in the region that [`Nemesis::leader`] chose last.
    ///
    /// # Panics
    /// If the cluster hangs.
    pub async fn probe(&self) -> Probe {
        let client = self.cluster.client().await;
        let info = eventually("a region", || client.scheduler().region_by_id(self.region)).await;
        let number = eventually("a number", || client.scheduler().alloc_ids(1)).await;
        let name = format!("probe-{number}");
        let key = [&prefix(&info)[..], name.as_bytes()].concat().into();
        Probe { key, info }
    }

    /// Writes the probe's key and waits for the acknowledgement.
    ///
    /// # Panics
    /// If the cluster hangs, or the probe was written before.
    pub async fn write_probe(&self, probe: &Probe) {
        let mut running = self.cluster.running();
        running.retain(|id| !self.stopped.contains(id));
        let endpoints: Vec<_> = running.iter().map(|id| self.cluster.address(*id)).collect();
        let value = Bytes::from_static(b"written");
        // Record all attempts as a single put. A reader cannot tell the difference, because every
        // attempt writes the same value and nothing else writes the key.
        let action = Action::Put(value.clone());
        let id = self.recorder.invoke(PROBE_CLIENT, &probe.key, action);
        eventually("the probe to be written", || async {
            // Connect a new client for each attempt, because a new client has no cached route to a
            // stopped node.
            let client = connect(&endpoints, OPERATION_TIME, self.seed).await;
            client.put(&probe.key, value.clone()).await
        })
        .await;
        self.recorder.complete(id, Outcome::Done);
        self.tally.acknowledge(probe.key.clone(), value);
    }

    /// Sends one leader read of the probe's key to a store.
    ///
    /// # Errors
    /// If the store refuses the read or does not respond.
    ///
    /// # Panics
    /// If the store has no replica of the region.
    pub async fn read_probe(&self, probe: &Probe, store: u64) -> Result<Option<Bytes>, String> {
        let address = format!("http://{}", self.cluster.address(store));
        let endpoint = Endpoint::from_shared(address).expect("an address");
        let request = get_request(&probe.info, store, probe.key.clone(), false).expect("a replica");
        let channel = endpoint.connect_lazy();
        read_replica(
            channel,
            &self.recorder,
            PROBE_CLIENT,
            request,
            OPERATION_TIME,
        )
        .await
    }

    /// Freezes `CLOCK_BOOTTIME` on all nodes, at a moment when a randomly chosen region has a
    /// working leader. All nodes agree on that leader, and it serves reads. Returns the leader and
    /// a probe in the region.
    ///
    /// Raft's ticks follow the frozen clock, so no election starts and no lease expires until
    /// [`Nemesis::set_rate`] restarts the clock.
    ///
    /// # Panics
    /// If the cluster hangs.
    pub async fn freeze_with_leader(&mut self) -> (u64, Probe) {
        self.leader().await;
        let probe = self.probe().await;
        let until = Instant::now() + DEADLINE;
        loop {
            if let Some(leader) = self.undisputed_leader() {
                self.set_all_rates(FROZEN);
                // Check that the leader serves reads. This read also renews the leader's lease if
                // the lease expired just before the freeze.
                let serves = self.read_probe(&probe, leader).await.is_ok();
                if serves && self.undisputed_leader() == Some(leader) {
                    return (leader, probe);
                }
                // An election began before the freeze. Restart the clocks, because the election may
                // need ticks to finish.
                self.set_all_rates(0);
            }
            assert!(Instant::now() < until, "no undisputed leader serves reads");
            tokio::time::sleep(POLL).await;
        }
    }

    fn set_all_rates(&mut self, rate: i64) {
        for id in self.ids() {
            self.set_rate(id, rate);
        }
    }

    /// Returns the leader of the most recently chosen region, if all nodes agree on it.
    fn undisputed_leader(&self) -> Option<u64> {
        let mut leaders = self.ids().into_iter().map(|id| {
            let state = self.cluster.region_state(id, self.region).ok()?;
            state["leader"]["store_id"].as_u64()
        });
        let first = leaders.next()??;
        leaders.all(|leader| leader == Some(first)).then_some(first)
    }
}

/// Pauses a leader and its clock, as when its virtual machine is paused. Another node takes over,
/// and a new key (the probe) is written. The old leader then resumes, isolated from the other
/// nodes. Returns the old leader and the probe.
pub async fn pause_machine_of_leader(nemesis: &mut Nemesis) -> (u64, Probe) {
    // Freeze all clocks until the partition is in place, which prevents elections. Otherwise a
    // successor could be elected early enough for the old leader to learn about it.
    let (leader, probe) = nemesis.freeze_with_leader().await;
    nemesis.pause(leader);
    let others = nemesis.others(&[leader]);
    nemesis.cut("the leader off", &between(&[leader], &others));
    for other in others {
        nemesis.set_rate(other, 0);
    }
    nemesis.wait_for_new_leader(leader).await;
    nemesis.write_probe(&probe).await;
    nemesis.progress(300).await;
    nemesis.resume(leader);
    (leader, probe)
}
