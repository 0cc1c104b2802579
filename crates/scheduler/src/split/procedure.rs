//! The steps of one split, from the requested keys to the resulting regions.
//!
//! 1. Check: the keys are divided into groups, and each group is first sent to the store without
//!    new region IDs, so that the store only validates it. A bad key therefore causes no split,
//!    uses no IDs, and does not set the API v1 mode.
//! 2. Decide: transactional clients can decode only boundaries that are encoded keys. Before a
//!    split at any other key, region 1 must have set the API v1 mode to raw.
//! 3. Split: for each group of keys, new IDs are allocated and the region is split atomically. The
//!    rightmost resulting region is then split at the keys of the next group.

use std::ops::Range;
use std::time::Duration;

use bytes::Bytes;
use strata_keys::memcomparable::is_encoding;
use strata_proto::metapb::Region;
use strata_proto::stratapb::Version1Use;
use strata_raftstore::{
    Error, InvalidRequest, MAX_SPLIT_KEYS, RegionResponse, Request, RequestBody, RequestHeader,
    SplitError, split_ids,
};

use crate::boundary::FOREVER;

/// Number of IDs allocated from region 1 at a time. The block is large, so that a split rarely
/// waits for an allocation.
const ID_BLOCK: u32 = 4096;
/// Interval between checks of whether region 1 has set the API v1 mode.
const DECISION_POLL: Duration = Duration::from_millis(50);
/// Maximum number of attempts to split at one group of keys. An attempt fails if the region has
/// gained a peer since the IDs were chosen. The next attempt then uses more IDs.
const ATTEMPTS: usize = 3;

/// IDs that a store has allocated but not used yet. They are lost when the store's process exits.
#[derive(Debug, Default)]
pub struct IdBlock(Range<u64>);

/// What the driver does next for a [`Split`].
#[derive(Debug)]
pub enum SplitStep {
    /// Execute the request on the store, then call [`Split::on_response`].
    Request(Request),
    /// Allocate this many IDs from region 1 before the deadline, then call [`Split::on_ids`].
    AllocateIds(u32),
    /// Ask region 1 to set the API v1 mode to raw, and continue after this pause.
    RequestRawKeys(Duration),
    /// The split has ended. On success, the parts are in key order, and the last one keeps the
    /// region's ID.
    Done(Result<Vec<Region>, Error>),
}

/// The state machine of one split request. The driver calls `step` until the split is done.
#[derive(Debug)]
pub struct Split {
    header: RequestHeader,
    keys: Vec<Bytes>,
    keep_until_ms: u64,
    /// `checked` is the number of split keys that the store has validated so far. `done` is the
    /// number of keys at which the region has already been split.
    checked: usize,
    done: usize,
    attempt: usize,
    /// The number of IDs requested by the allocation in flight.
    allocating: u32,
    parts: Vec<Region>,
    failure: Option<Error>,
}

impl Split {
    /// Creates a split at `keys`. At most `limit` keys are allowed. The keys must have the format
    /// of region boundaries, and may be in any order. A split with more than [`MAX_SPLIT_KEYS`]
    /// keys is not atomic: it may fail after splitting at some of them.
    #[must_use]
    pub fn new(header: RequestHeader, mut keys: Vec<Bytes>, limit: usize) -> Self {
        let region_id = header.region_id;
        let cause = sort_keys(&mut keys, limit).err();
        Split {
            header,
            keys,
            keep_until_ms: FOREVER,
            checked: 0,
            done: 0,
            attempt: 1,
            allocating: 0,
            parts: Vec::new(),
            failure: cause.map(|cause| InvalidRequest::Split { region_id, cause }.into()),
        }
    }

    /// Limits how long the new boundaries are protected from automatic merges. The protection ends
    /// at `keep_until_ms`, in milliseconds since 1970. By default, it is permanent.
    #[must_use]
    pub fn kept_until(self, keep_until_ms: u64) -> Self {
        Split {
            keep_until_ms,
            ..self
        }
    }

    /// Returns the request header, which holds the region and the deadline.
    #[must_use]
    pub fn header(&self) -> &RequestHeader {
        &self.header
    }

    /// Returns the next step. `region` and `v1` are the store's current view of the region and the
    /// API v1 mode.
    pub fn step(
        &mut self,
        now: Duration,
        region: &Region,
        v1: Version1Use,
        ids: &mut IdBlock,
    ) -> SplitStep {
        if let Some(error) = &self.failure {
            return SplitStep::Done(Err(error.clone()));
        }
        if self.checked < self.keys.len() {
            return self.request(self.checked, 0..0);
        }
        if self.done == self.keys.len() {
            return SplitStep::Done(Ok(std::mem::take(&mut self.parts)));
        }
        if v1 != Version1Use::Raw && self.keys[self.done..].iter().any(|key| !is_encoding(key)) {
            return self.await_raw_keys(now, v1);
        }
        let count = split_ids(region, self.group(self.done).len());
        if ids.0.end - ids.0.start < count {
            self.allocating = ID_BLOCK.max(u32::try_from(count).unwrap_or(u32::MAX));
            return SplitStep::AllocateIds(self.allocating);
        }
        ids.0.start += count;
        self.request(self.done, ids.0.start - count..ids.0.start)
    }

    /// Handles an allocation: `first` is the first allocated ID, or `None` if the allocation
    /// failed.
    pub fn on_ids(&mut self, first: Option<u64>, ids: &mut IdBlock) {
        let count = u64::from(self.allocating);
        match first.and_then(|first| Some(first..first.checked_add(count)?)) {
            Some(block) => ids.0 = block,
            None => self.failure = Some(busy("region 1 cannot allocate IDs for new regions")),
        }
    }

    /// Handles the result of the last request.
    pub fn on_response(&mut self, result: Result<RegionResponse, Error>) {
        let is_check = self.checked < self.keys.len();
        match result {
            Err(error) if lacks_ids(&error) && is_check => {
                self.checked += self.group(self.checked).len();
            }
            Err(error) if lacks_ids(&error) && self.attempt < ATTEMPTS => self.attempt += 1,
            Err(error) => self.failure = Some(error),
            Ok(RegionResponse::Regions(parts)) if !is_check => {
                self.parts.pop();
                self.parts.extend(parts);
                self.done += self.group(self.done).len();
                (self.attempt, self.header.epoch) = (1, None);
            }
            Ok(other) => panic!(
                "region {}: {other:?} is the response to a split of which {} keys are checked",
                self.header.region_id, self.checked
            ),
        }
    }

    fn group(&self, first: usize) -> &[Bytes] {
        &self.keys[first..self.keys.len().min(first + MAX_SPLIT_KEYS)]
    }

    fn request(&self, first: usize, ids: Range<u64>) -> SplitStep {
        let keys = self.group(first).to_vec();
        SplitStep::Request(Request {
            header: self.header.clone(),
            body: RequestBody::Split {
                keys,
                ids,
                keep_until_ms: self.keep_until_ms,
            },
        })
    }

    fn await_raw_keys(&self, now: Duration, v1: Version1Use) -> SplitStep {
        let error = if v1 == Version1Use::Transactional {
            let (region_id, cause) = (self.header.region_id, SplitError::Transactional);
            InvalidRequest::Split { region_id, cause }.into()
        } else if now + DECISION_POLL >= self.header.deadline {
            busy("region 1 has not decided yet that API v1 keys are raw")
        } else {
            return SplitStep::RequestRawKeys(DECISION_POLL);
        };
        SplitStep::Done(Err(error))
    }
}

fn busy(reason: &'static str) -> Error {
    Error::ServerIsBusy {
        reason,
        backoff_ms: 500,
    }
}

/// Sorts the keys, and checks their count and uniqueness. The store cannot check this, because it
/// sees only one group of keys at a time.
fn sort_keys(keys: &mut [Bytes], limit: usize) -> Result<(), SplitError> {
    match keys.len() {
        0 => return Err(SplitError::NoKey),
        keys if keys > limit => return Err(SplitError::TooMany { keys, limit }),
        _ => keys.sort(),
    }
    match keys.windows(2).find(|pair| pair[0] == pair[1]) {
        Some(pair) => Err(SplitError::NotAscending {
            key: pair[0].clone(),
        }),
        None => Ok(()),
    }
}

fn lacks_ids(error: &Error) -> bool {
    matches!(
        error,
        Error::Invalid(InvalidRequest::Split {
            cause: SplitError::Ids,
            ..
        })
    )
}

#[cfg(test)]
mod tests {
    use strata_keys::memcomparable::encode;
    use strata_proto::metapb::Peer;

    use super::*;

    const NOW: Duration = Duration::from_secs(1);

    /// Drives a split of a region with three peers. Returns the steps and the outcome.
    fn drive(
        keys: Vec<Bytes>,
        v1: Version1Use,
        first_id: Option<u64>,
    ) -> (Vec<String>, Result<Vec<Region>, Error>) {
        let header = RequestHeader {
            deadline: NOW + DECISION_POLL * 2,
            ..RequestHeader::default()
        };
        let region = Region {
            peers: vec![Peer::default(); 3],
            ..Region::default()
        };
        let refusal = |cause| {
            let region_id = region.id;
            Err(InvalidRequest::Split { region_id, cause }.into())
        };
        let (mut split, mut block) = (Split::new(header, keys, 100), IdBlock::default());
        let (mut now, mut steps) = (NOW, Vec::new());
        loop {
            match split.step(now, &region, v1, &mut block) {
                SplitStep::Request(request) => {
                    let RequestBody::Split { keys, ids, .. } = request.body else {
                        panic!("{request:?}");
                    };
                    steps.push(format!("{} keys {ids:?}", keys.len()));
                    split.on_response(match keys.iter().find(|key| *key == "outside") {
                        Some(key) => refusal(SplitError::NotInside { key: key.clone() }),
                        None if ids.is_empty() => refusal(SplitError::Ids),
                        None => Ok(RegionResponse::Regions(vec![
                            region.clone();
                            keys.len() + 1
                        ])),
                    });
                }
                SplitStep::AllocateIds(_) => {
                    steps.push("allocate".to_owned());
                    split.on_ids(first_id, &mut block);
                }
                SplitStep::RequestRawKeys(pause) => {
                    steps.push("request raw".to_owned());
                    now += pause;
                }
                SplitStep::Done(result) => return (steps, result),
            }
        }
    }

    fn encoded(count: u8) -> Vec<Bytes> {
        (0..count).rev().map(|n| encode(&[n]).into()).collect()
    }

    #[test]
    fn split_validates_all_keys_before_allocating_ids() {
        let (steps, parts) = drive(encoded(20), Version1Use::Undecided, Some(100));
        let checks = ["16 keys 0..0", "4 keys 0..0"];
        assert_eq!(steps[..2], checks);
        assert_eq!(
            steps[2..],
            ["allocate", "16 keys 100..164", "4 keys 164..180"]
        );
        assert_eq!(parts.unwrap().len(), 21);
    }

    #[test]
    fn bad_input_invalid_key_in_a_later_group_prevents_the_whole_split() {
        let keys = [encoded(16), vec!["outside".into()]].concat();
        let (steps, result) = drive(keys, Version1Use::Undecided, Some(100));
        assert_eq!(steps, ["16 keys 0..0", "1 keys 0..0"]);
        assert!(matches!(result, Err(Error::Invalid(_))), "{result:?}");
        for keys in [Vec::new(), encoded(101), vec!["a".into(); 2]] {
            let (steps, result) = drive(keys, Version1Use::Raw, Some(100));
            assert!(steps.is_empty() && result.is_err(), "{steps:?}");
        }
    }

    #[test]
    fn split_at_an_unencoded_key_requires_the_raw_api_v1_mode() {
        let drive = |v1| drive(vec!["plain".into()], v1, Some(100));
        let (steps, result) = drive(Version1Use::Undecided);
        assert_eq!(steps[1..], ["request raw"]);
        assert!(matches!(result, Err(Error::ServerIsBusy { .. })));
        let (steps, result) = drive(Version1Use::Transactional);
        assert!(steps.len() == 1 && matches!(result, Err(Error::Invalid(_))));
        assert_eq!(drive(Version1Use::Raw).1.unwrap().len(), 2);
    }

    #[test]
    fn failed_allocation_ends_the_split() {
        for first_id in [None, Some(u64::MAX)] {
            let (steps, result) = drive(encoded(1), Version1Use::Raw, first_id);
            assert_eq!(steps[1..], ["allocate"]);
            assert!(matches!(result, Err(Error::ServerIsBusy { .. })));
        }
    }
}
