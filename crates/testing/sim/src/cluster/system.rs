//! The state machine of region 1 in simulated clusters. It extends the scheduler's state machine
//! with records that clients write and read. The history of those operations shows whether region 1
//! is linearizable.
//!
//! A client's request consists of a zero byte, a one-byte key length, the key and the value. No
//! scheduler command starts with a zero byte. The response is the previous value.

use bytes::Bytes;
use strata_proto::metapb::Region;
use strata_raftstore::{SystemStateMachine, SystemView, SystemViewError, SystemWrites};
use strata_scheduler::SchedulerMachine;

/// First byte of a client's request. No scheduler command starts with this byte, because commands
/// are protobuf messages, and protobuf has no field number 0.
const RECORD: u8 = 0;

/// The scheduler's state machine with records for clients.
#[derive(Clone, Debug)]
pub struct SystemMachine {
    scheduler: SchedulerMachine,
}

impl SystemMachine {
    /// Creates the state machine for a cluster with this layout.
    #[must_use]
    pub fn new(layout: Vec<Region>) -> Self {
        SystemMachine {
            scheduler: SchedulerMachine::new(layout),
        }
    }

    /// Builds a request that puts `value` under `key`. The key must not be used by the scheduler.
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
