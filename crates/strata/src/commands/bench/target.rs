//! The interface between the load generator and the system under load.
//!
//! A comparison with another system is fair only if both get the same load, and are measured in the
//! same way. The generator therefore reaches each of them only through [`Target`].

use super::kind::Kind;
use super::plan::Plan;
use bytes::Bytes;
use strata_client::Scheduler;

/// The result of a call to any target. A benchmark only counts and prints the errors.
pub type CallResult<T> = Result<T, Box<dyn std::error::Error + Send + Sync>>;

/// A client of the system under load. Clones share connections.
pub trait Target: Clone + Send + Sync + 'static {
    /// Writes the keys that a load will read.
    fn load(
        &self,
        pairs: impl Iterator<Item = (Bytes, Bytes)>,
    ) -> impl Future<Output = CallResult<()>>;

    /// Sends one measured call for the chosen keys, and returns whether the response is correct.
    fn call(
        &self,
        kind: Kind,
        plan: &Plan,
        chosen: &[u64],
    ) -> impl Future<Output = CallResult<bool>> + Send;

    /// Makes all writes so far visible to later gets.
    fn settle(&mut self) -> impl Future<Output = CallResult<()>> {
        async { Ok(()) }
    }

    /// Reads one key, as of the last [`Self::settle`] or later.
    fn get(&self, key: &Bytes) -> impl Future<Output = CallResult<Option<Bytes>>>;

    /// Returns the scheduler, if the system has regions.
    fn scheduler(&self) -> Option<&Scheduler> {
        None
    }
}
