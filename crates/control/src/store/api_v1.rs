//! Lets an operator decide whether API v1 keys are raw or transactional.

use std::time::Duration;

use strata_proto::stratapb::Version1Use;
use strata_raftstore::TRANSACTION_LEVEL;
use tokio::time::{Instant, sleep};
use tonic::Status;

use crate::cluster::decisions::Decisions;

/// How often to check whether region 1 has decided.
const DECISION_POLL: Duration = Duration::from_millis(10);

/// Requests the mode from region 1, and waits until this store learns the decision.
pub(super) async fn set(
    decisions: &Decisions,
    wanted: Version1Use,
    deadline: Instant,
) -> Result<(), Status> {
    if wanted == Version1Use::Undecided {
        return Err(Status::invalid_argument(
            "API v1 can only be set to raw or transactional",
        ));
    }
    loop {
        let is_upgraded = decisions.in_use().get() >= TRANSACTION_LEVEL;
        match decisions.known().v1() {
            decided if decided == wanted => return Ok(()),
            Version1Use::Raw => {
                return Err(Status::invalid_argument(
                    "API v1 is already raw, which is permanent: use API v2 or another cluster for transactions",
                ));
            }
            Version1Use::Transactional => {
                return Err(Status::invalid_argument(
                    "API v1 is already transactional, which is permanent",
                ));
            }
            // The mode is permanent, so request it only after the upgrade, when the nodes can no
            // longer be rolled back.
            Version1Use::Undecided if is_upgraded => decisions.request_v1(wanted),
            Version1Use::Undecided => {}
        }
        if Instant::now() + DECISION_POLL * 2 >= deadline {
            return Err(Status::unavailable(match is_upgraded {
                true => "region 1 has not decided yet, and may still do so: see `strata status`",
                false => "not all nodes run this version yet: finish the upgrade first",
            }));
        }
        sleep(DECISION_POLL).await;
    }
}
