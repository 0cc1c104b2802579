//! The state machine of region 1 in simulated clusters: the scheduler's, extended by records that clients
//! write and read. Their history shows whether region 1 is linearizable.
//!
//! A client's request consists of a zero byte, with which no command of the scheduler begins, the length of
//! the key in one byte, the key, and the value. The response is the previous value.

use bytes::Bytes;
use strata_proto::metapb::Region;
use strata_raftstore::{SystemStateMachine, SystemView, SystemViewError, SystemWrites};
use strata_scheduler::SchedulerMachine;

/// First byte of a client's request: no field of a protobuf message has the number 0.
const RECORD: u8 = 0;

/// The scheduler's state machine with records for clients.
#[derive(Clone, Debug)]
pub struct SystemMachine {
    scheduler: SchedulerMachine,
}

impl SystemMachine {
    /// The state machine of a cluster with this layout.
    #[must_use]
    pub fn new(layout: Vec<Region>) -> Self {
        SystemMachine {
            scheduler: SchedulerMachine::new(layout),
        }
    }

    /// The request that puts `value` under `key`, which must not be one of the scheduler's.
    ///
    /// # Panics
    /// If the key is longer than 255 bytes.
    #[must_use]
    pub fn put(key: &[u8], value: &[u8]) -> Bytes {
        let length = u8::try_from(key.len()).expect("keys of records are short");
        [&[RECORD, length], key, value].concat().into()
    }
}

impl SystemStateMachine for SystemMachine {
    fn apply(
        &self,
        view: &dyn SystemView,
        request: &[u8],
        writes: &mut SystemWrites,
    ) -> Result<Bytes, SystemViewError> {
        let Some([RECORD, length, rest @ ..]) = Some(request) else {
            return self.scheduler.apply(view, request, writes);
        };
        let Some((key, value)) = rest.split_at_checked(usize::from(*length)) else {
            return Ok(Bytes::new());
        };
        let before = view.get(key)?.unwrap_or_default();
        writes.put(key.to_vec(), value.to_vec());
        Ok(before)
    }
}
