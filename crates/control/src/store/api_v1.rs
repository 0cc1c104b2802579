//! Sets the API v1 mode, which permanently determines whether API v1 keys are raw or transactional.

use std::sync::Arc;
use std::time::Duration;

use strata_proto::stratapb::Version1Use;
use strata_raftstore::TRANSACTION_LEVEL;

use crate::calls::CallError;
use crate::context::Context;

/// How often to check whether region 1 has decided.
const DECISION_POLL: Duration = Duration::from_millis(10);

/// How often the raw data is measured.
const MEASURE_INTERVAL: Duration = Duration::from_secs(2);

/// Requests the mode from region 1, and waits until this store learns the decision.
pub(crate) async fn set_api_v1(
    Context { host, cluster, .. }: &Context,
    wanted: Version1Use,
    deadline: Duration,
) -> Result<(), CallError> {
    if wanted == Version1Use::Undecided {
        return Err(CallError::invalid(
            "API v1 can only be set to raw or transactional",
        ));
    }
    loop {
        let is_upgraded = cluster.level_in_use().get() >= TRANSACTION_LEVEL;
        match cluster.decisions().v1() {
            decided if decided == wanted => return Ok(()),
            Version1Use::Raw => {
                return Err(CallError::invalid(
                    "API v1 is already raw, which is permanent: use API v2 or another cluster for transactions",
                ));
            }
            Version1Use::Transactional => {
                return Err(CallError::invalid(
                    "API v1 is already transactional, which is permanent",
                ));
            }
            // Request the mode only once the whole cluster is upgraded. The mode is permanent, so
            // it must not be set while nodes can still be downgraded.
            Version1Use::Undecided if is_upgraded => cluster.request_v1(wanted),
            Version1Use::Undecided => {}
        }
        if host.now() + DECISION_POLL * 2 >= deadline {
            return Err(CallError::unavailable(match is_upgraded {
                true => "region 1 has not decided yet, and may still do so: see `strata status`",
                false => "not all nodes run this version yet: finish the upgrade first",
            }));
        }
        host.sleep(DECISION_POLL).await;
    }
}

/// Estimates the size of the cluster's raw API v1 data. If the cluster has such data, a stray
/// transaction must not set the API v1 mode to transactional.
///
/// The estimate uses the sizes of all stores. This store's own size is only a lower bound, because
/// the store may have just joined.
pub(crate) fn raw_v1_bytes(context: &Context) -> u64 {
    let (stores, known) = (context.cluster.addresses(), context.cluster.decisions());
    let listed = known.stores.as_ref().map(|list| list.replicas);
    let replicas = listed.unwrap_or(context.options.scheduling.bootstrap_replicas);
    let own = context.host.raw_v1_bytes();
    let total = own.saturating_add(context.health.others_raw_v1_bytes());
    own.max(total / u64::from(replicas).min(stores.len() as u64).max(1))
}

/// Measures this store's raw API v1 data for the other stores, until the mode is decided.
pub(crate) async fn measure_raw_data(context: &Arc<Context>) {
    while context.cluster.decisions().v1() == Version1Use::Undecided {
        let shared = context.clone();
        let measure = move || {
            let bytes = shared.host.raw_v1_bytes();
            shared.health.measure(|_, own| own.raw_v1_bytes = bytes);
        };
        context.host.run_blocking(Box::new(measure)).await;
        context.host.sleep(MEASURE_INTERVAL).await;
    }
}
