//! Lets a client revoke a write whose response was lost.
//!
//! A client repeats such a write, and reports success once the repetition is acknowledged. But the first
//! attempt may still be in a proxy, or in the socket of a frozen node. If it were executed later, it
//! would destroy newer values, although its call has long ended.
//!
//! Each attempt therefore carries a *stamp*, which consists of the leader's term and a number. A leader
//! refuses the stamps of other terms, and numbers below the highest that it has seen. After a lost
//! attempt, the client raises its number, so the repetition revokes that attempt:
//!
//! * If the lost attempt has arrived first, it precedes the repetition in the log.
//! * If it arrives later in the same term, its number is too low.
//! * No later leader accepts it, because of its term. Nor does a region that has been split or merged
//!   since, because of its epoch.
//!
//! The number is only in the leader's memory, because a restart ends the term. A refusal names the current
//! stamp, which is how clients learn it. Requests without a stamp, such as those of TiKV's clients, are
//! never refused here.

use strata_proto::errorpb::WriteStamp;
use strata_storage::Engine;

use crate::error::Error;
use crate::peer::Peer;

/// One request raises the number by at most this much, and is refused if it asks for more. After the
/// largest number, no client could revoke anything.
const STEP_MAX: u64 = 1 << 16;

impl<E: Engine> Peer<E> {
    /// Checks a request's stamp on the leader, and revokes all lower ones.
    pub(super) fn check_stamp(&mut self, stamp: WriteStamp) -> Result<(), Error> {
        let first = WriteStamp {
            term: self.term,
            number: 0,
        };
        let current = self.stamp.max(first);
        if stamp.term != self.term || stamp < current {
            return Err(Error::StaleStamp { current });
        }
        self.stamp = stamp.min(WriteStamp {
            number: current.number + STEP_MAX,
            ..current
        });
        match self.stamp == stamp {
            true => Ok(()),
            false => Err(Error::StaleStamp {
                current: self.stamp,
            }),
        }
    }
}
