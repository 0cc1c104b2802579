//! Decides whether a store with a corrupt or missing file continues to serve.
//!
//! The store reports the damage in its pulses, so its leaders move to other stores. If each of its
//! regions has a majority on other, healthy stores, it *withdraws*: it stops serving, but still
//! votes and replicates. Otherwise it serves whatever data it can still read.
//!
//! The first decision assumes that all other stores are healthy, because a restarted store has not
//! received their pulses yet. Later decisions are delayed: the store withdraws or resumes serving
//! only after the reason to do so has lasted for a while.

use std::collections::BTreeSet;
use std::time::Duration;

use parking_lot::Mutex;
use slog::{error, warn};
use strata_raftstore::{Containment, Notice, voter_sets};

use crate::context::Context;
use crate::health::Condition;
use crate::host::StoreInput;

const CHECK_INTERVAL: Duration = Duration::from_millis(100);
/// A damaged store that has stopped serving resumes if one of its regions has no majority on
/// healthy stores for this long.
const RETURN_DELAY: Duration = Duration::from_secs(1);
/// A damaged store stops serving once all its regions have had a majority on healthy stores for
/// this long.
const WITHDRAW_DELAY: Duration = Duration::from_secs(5);

/// Waits until the store is damaged, and then repeatedly decides whether it should stop serving
/// (withdraw). Each decision is saved in `decision` and sent to the store.
pub(crate) async fn contain_damage(context: &Context, decision: &Mutex<Containment>) {
    let host = &*context.host;
    let damage = loop {
        match host.damage() {
            Some(damage) => break damage,
            None => host.sleep(CHECK_INTERVAL).await,
        }
    };
    error!(context.logger, "a file of the data engine is corrupt or missing"; "reason" => damage);
    context.health.measure(|health, _| health.damaged = true);
    let mut is_withdrawn = others_suffice(context, |_| true);
    // Cache the last inputs and result of `others_suffice`, because it visits every region.
    let (mut checked, mut is_enough) = (None, false);
    loop {
        let (containment, delay) = match is_withdrawn {
            true => (Containment::Withdrawn, RETURN_DELAY),
            false => (Containment::Serving, WITHDRAW_DELAY),
        };
        *decision.lock() = containment;
        host.send(StoreInput::Notice(Notice::Containment(containment)));
        match is_withdrawn {
            true => warn!(
                context.logger,
                "this damaged store stops serving, because other stores can serve its regions"
            ),
            false => warn!(
                context.logger,
                "this damaged store serves what it can read, because its regions need it"
            ),
        }
        let mut confirmed_at = context.now();
        while context.now() < confirmed_at + delay {
            host.sleep(CHECK_INTERVAL).await;
            // A store counts as healthy only if it can vote, and has no cut link. The two
            // stores at the ends of a cut link may be unable to elect each other.
            let mut reachable = context.health.reachable();
            reachable.retain(|id, _| context.health.impairment(*id) <= Condition::Lagging);
            let healthy = BTreeSet::from_iter(reachable.into_keys());
            let inputs = (host.local_regions().generation, healthy);
            if checked.as_ref() != Some(&inputs) {
                is_enough = others_suffice(context, |id| inputs.1.contains(&id));
                checked = Some(inputs);
            }
            if is_enough == is_withdrawn {
                confirmed_at = context.now();
            }
        }
        is_withdrawn = !is_withdrawn;
    }
}

/// Returns whether every region of this store has a majority on other healthy stores.
fn others_suffice(context: &Context, is_healthy: impl Fn(u64) -> bool) -> bool {
    let counts = |store_id| store_id != context.cluster.store_id && is_healthy(store_id);
    let regions = context.host.local_regions();
    let mut sets = regions.iter().flat_map(|local| voter_sets(&local.region));
    sets.all(|voters| 2 * voters.clone().filter(|id| counts(*id)).count() > voters.count())
}
