//! Checks that service resumes after each of several cuts that follow each other within a minute.
//!
//! Stores remember recent cuts. If several links of one store fail repeatedly, they blame only that
//! store, so that the others stop trading their leaders. Region 1's leader may therefore stay on a
//! store that has a cut link to the blamed one. Clients must still be served, and every store but
//! the blamed one must reach the scheduler.

use std::time::Duration;

use rand::{RngExt, SeedableRng};
use rand_chacha::ChaCha8Rng;
use strata_control::Condition;

use super::fault::Injected;
use super::{LastingFault, PROBE_PAUSE, SERVICE_MAX};
use crate::cluster::Cluster;

const CUTS: u32 = 5;
/// How many times the cluster must be shown to serve requests while each link is cut.
const ROUNDS: u32 = 4;
/// The longest time between the repair of one link and the cut of the next.
const GAP_MS_MAX: u64 = 4_000;

/// Cuts and repairs one link after another. Each cut is of the same kind as `fault`.
pub(super) fn check(cluster: &mut Cluster, fault: LastingFault) -> Result<(), String> {
    let mut rng = ChaCha8Rng::seed_from_u64(fault.salt);
    let members = cluster.members();
    for number in 1..=CUTS {
        let cut = cluster.inject_lasting(LastingFault {
            hits_scheduler: rng.random(),
            salt: rng.random(),
            ..fault
        })?;
        let failed = |problem| format!("with {cut} as cut {number} in quick succession, {problem}");
        cluster.allow_recovery(&members, SERVICE_MAX);
        for _ in 0..ROUNDS {
            let mut serving = members.clone();
            serving.retain(|id| !is_common_end(cluster, *id, cut));
            cluster.probe(&serving).map_err(failed)?;
            cluster.run_for(PROBE_PAUSE);
        }
        cluster.network.heal();
        cluster.run_for(Duration::from_millis(rng.random_range(0..GAP_MS_MAX)));
    }
    Ok(())
}

/// Returns whether a store is one end of the cut, and the other end blames it for repeated cuts.
fn is_common_end(cluster: &Cluster, id: u64, cut: Injected) -> bool {
    let far_end = match cut.other {
        Some(other) if id == cut.store => other,
        Some(other) if id == other => cut.store,
        _ => return false,
    };
    let diagnosis = cluster.control_of(far_end).map(|own| own.diagnosis());
    diagnosis.is_some_and(|it| {
        it.conditions()
            .any(|found| found == (id, Condition::SlowLink))
    })
}
