//! The interface between the system region and the scheduler's state machine, which that region
//! replicates.
//!
//! The state machine receives each command in log order, together with a view of the system
//! region's records that reflects all earlier commands. It returns the command's writes. Every
//! replica runs the state machine, so it must be a pure function of the view and the request.
//!
//! The state machine's keys have no engine prefix. This module adds the system region's prefix when
//! it accesses the engine, and strips it from the keys that it returns.

use std::ops::ControlFlow;

use bytes::Bytes;
use strata_storage::{Cf, Direction, EngineError, ReadView, Visitor, keys};

/// The system region's records cannot be read, or a command requires a newer version. The state
/// machine fails, and the store stops.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("the system region: {0}")]
pub struct SystemViewError(pub String);

/// The system region's records at one point in time.
pub trait SystemView: Send + Sync {
    /// Returns the value of a key, if it exists.
    ///
    /// # Errors
    /// The engine failed.
    fn get(&self, key: &[u8]) -> Result<Option<Bytes>, SystemViewError>;

    /// Visits the pairs in `[start, end)` until `visit` breaks. An empty `end` is unbounded. The
    /// order is ascending, or descending if `reverse` is set.
    ///
    /// # Errors
    /// The engine failed.
    fn scan(
        &self,
        start: &[u8],
        end: &[u8],
        reverse: bool,
        visit: Visitor<'_>,
    ) -> Result<(), SystemViewError>;
}

impl std::fmt::Debug for dyn SystemView {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("SystemView")
    }
}

/// The deterministic state machine that is replicated through the log of region 1.
pub trait SystemStateMachine: Send + Sync + 'static {
    /// Executes one command and returns the response for its sender. If the request cannot be
    /// decoded, the state machine must write nothing, and may return any response.
    ///
    /// # Errors
    /// The view failed, or only a newer version knows the command. The process stops, because
    /// continuing would make the replicas diverge.
    fn apply(
        &self,
        view: &dyn SystemView,
        request: &[u8],
        writes: &mut SystemWrites,
    ) -> Result<Bytes, SystemViewError>;
}

/// The writes of one state machine command, in order.
#[derive(Debug, Default)]
pub struct SystemWrites {
    operations: Vec<(Bytes, Option<Bytes>)>,
}

impl SystemWrites {
    /// Writes a record.
    pub fn put(&mut self, key: impl Into<Bytes>, value: impl Into<Bytes>) {
        self.operations.push((key.into(), Some(value.into())));
    }

    /// Deletes a record, if it exists.
    pub fn delete(&mut self, key: impl Into<Bytes>) {
        self.operations.push((key.into(), None));
    }

    /// Returns the keys with their new values (`None` for a deletion), in the order in which they
    /// were written.
    pub fn operations(&self) -> &[(Bytes, Option<Bytes>)] {
        &self.operations
    }
}

impl From<EngineError> for SystemViewError {
    fn from(error: EngineError) -> Self {
        SystemViewError(format!("it cannot be read: {error}"))
    }
}

/// The system region's records in an engine snapshot.
pub(crate) struct SnapshotSystemView<V> {
    pub view: V,
}

impl<V: ReadView + Send + Sync> SystemView for SnapshotSystemView<V> {
    fn get(&self, key: &[u8]) -> Result<Option<Bytes>, SystemViewError> {
        Ok(self.view.get(Cf::Raft, &keys::system(key))?)
    }

    fn scan(
        &self,
        start: &[u8],
        end: &[u8],
        reverse: bool,
        visit: Visitor<'_>,
    ) -> Result<(), SystemViewError> {
        let (lower, upper) = system_bounds(start, end);
        let direction = if reverse {
            Direction::Backward
        } else {
            Direction::Forward
        };
        self.view.scan(
            Cf::Raft,
            &lower,
            Some(&upper),
            direction,
            &mut |key, value| match keys::parse_system(key) {
                Some(suffix) => visit(suffix, value),
                None => ControlFlow::Continue(()),
            },
        )?;
        Ok(())
    }
}

/// Returns the engine key range for `[start, end)` in the system region. An empty `end` is
/// unbounded.
pub(crate) fn system_bounds(start: &[u8], end: &[u8]) -> (Vec<u8>, Vec<u8>) {
    let upper = if end.is_empty() {
        keys::system_range().1
    } else {
        keys::system(end)
    };
    (keys::system(start), upper)
}
