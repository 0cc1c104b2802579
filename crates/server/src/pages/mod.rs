//! The JSON pages on regions and slow requests, which a node writes and the command line reads.
//!
//! The two may have different versions, so these types follow the rules of [`strata_diagnosis::pages`].

pub mod region;
pub mod slow;

#[cfg(test)]
mod tests;
