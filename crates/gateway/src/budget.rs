//! Limits the memory of bodies, responses and watch buffers.
//!
//! No reservation waits: callers that hold some memory and wait for more could block each other.

use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};

use bytes::Bytes;

use crate::problem::{Code, Problem, Result};

/// A buffer's first allocation, which fits most responses.
const CAPACITY_MIN: usize = 256;
/// A buffer grows a quarter beyond its need, but at most this much.
const SPARE_BYTES_MAX: usize = 1 << 20;
const EXHAUSTED: &str =
    "the memory of the HTTP API is in use: try again, or raise server.memory-limit";

/// An amount of memory.
pub(crate) struct MemoryBudget {
    pub(crate) limit: usize,
    used: AtomicUsize,
    /// The budget of which this one is a part.
    whole: Option<Arc<MemoryBudget>>,
}

impl MemoryBudget {
    pub(crate) fn new(limit: usize) -> Arc<Self> {
        Arc::new(Self {
            limit,
            used: AtomicUsize::new(0),
            whole: None,
        })
    }

    /// Returns a budget that may take up to `limit` of this one.
    pub(crate) fn part(self: &Arc<Self>, limit: usize) -> Arc<Self> {
        Arc::new(Self {
            limit,
            used: AtomicUsize::new(0),
            whole: Some(self.clone()),
        })
    }

    pub(crate) fn used(&self) -> usize {
        self.used.load(Relaxed)
    }

    pub(crate) fn free(&self) -> usize {
        let own = self.limit - self.used();
        self.whole
            .as_ref()
            .map_or(own, |whole| own.min(whole.free()))
    }

    /// Returns an empty reservation.
    pub(crate) fn reservation(self: &Arc<Self>) -> Reservation {
        Reservation {
            budget: self.clone(),
            bytes: 0,
        }
    }

    pub(crate) fn buffer(self: &Arc<Self>) -> Buffer {
        Buffer {
            data: Vec::new(),
            reservation: self.reservation(),
        }
    }

    fn take(&self, bytes: usize) -> bool {
        let add = |used: usize| used.checked_add(bytes).filter(|sum| *sum <= self.limit);
        if self.used.try_update(Relaxed, Relaxed, add).is_err() {
            return false;
        }
        let fits = self.whole.as_ref().is_none_or(|whole| whole.take(bytes));
        if !fits {
            self.used.fetch_sub(bytes, Relaxed);
        }
        fits
    }

    fn release(&self, bytes: usize) {
        let used = self.used.fetch_sub(bytes, Relaxed);
        assert!(bytes <= used, "{bytes} of {used} bytes are released");
        if let Some(whole) = &self.whole {
            whole.release(bytes);
        }
    }
}

pub(crate) fn exhausted() -> Problem {
    Code::Unavailable.because(EXHAUSTED)
}

pub(crate) fn is_exhaustion(problem: &Problem) -> bool {
    problem.detail == EXHAUSTED
}

/// A share of a budget, until it is dropped.
pub(crate) struct Reservation {
    budget: Arc<MemoryBudget>,
    bytes: usize,
}

impl Reservation {
    pub(crate) fn resize(&mut self, bytes: usize) -> Result<()> {
        if bytes <= self.bytes {
            self.budget.release(self.bytes - bytes);
        } else if bytes > self.budget.limit {
            return Err(Code::TooLarge.because(
                "the data exceeds the memory of the HTTP API: raise server.memory-limit",
            ));
        } else if !self.budget.take(bytes - self.bytes) {
            return Err(exhausted());
        }
        self.bytes = bytes;
        Ok(())
    }
}

impl Drop for Reservation {
    fn drop(&mut self) {
        self.budget.release(self.bytes);
    }
}

/// Bytes whose allocation counts against a budget.
pub(crate) struct Buffer {
    data: Vec<u8>,
    reservation: Reservation,
}

impl Buffer {
    pub(crate) fn len(&self) -> usize {
        self.data.len()
    }

    pub(crate) fn push(&mut self, bytes: &[u8]) -> Result<()> {
        let needed = self.len() + bytes.len();
        if needed > self.data.capacity() {
            let ample = (needed + SPARE_BYTES_MAX.min(needed / 4)).max(CAPACITY_MIN);
            let capacity = ample.min(self.reservation.budget.limit).max(needed);
            self.reservation.resize(capacity)?;
            self.data.reserve_exact(capacity - self.len());
        }
        self.data.extend_from_slice(bytes);
        Ok(())
    }

    /// Returns the bytes. They count until their last slice is dropped, for example by a socket.
    pub(crate) fn freeze(self) -> Bytes {
        Bytes::from_owner(self)
    }
}

impl AsRef<[u8]> for Buffer {
    fn as_ref(&self) -> &[u8] {
        &self.data
    }
}

impl io::Write for Buffer {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.push(bytes).map_err(io::Error::other)?;
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn part_is_limited_by_itself_and_by_the_whole() {
        let whole = MemoryBudget::new(100);
        let half = whole.part(50);
        let mut inner = half.reservation();
        assert!(inner.resize(51).is_err());
        inner.resize(20).unwrap();
        let mut outer = whole.reservation();
        outer.resize(70).unwrap();
        assert!(inner.resize(31).is_err());
        assert_eq!([half.used(), whole.used()], [20, 90]);
        drop(inner);
        assert_eq!([half.used(), whole.used()], [0, 70]);
    }

    #[test]
    fn buffer_counts_until_its_last_slice_is_dropped() {
        let budget = MemoryBudget::new(2000);
        let mut buffer = budget.buffer();
        buffer.push(&[0; 1000]).unwrap();
        assert!(buffer.push(&[0; 1001]).is_err());
        let slice = buffer.freeze().slice(..1);
        assert!(budget.used() >= 1000);
        drop(slice);
        assert_eq!(budget.used(), 0);
    }
}
