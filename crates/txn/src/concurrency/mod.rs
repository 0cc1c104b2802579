//! A store's in-memory tables that order concurrent requests. Nothing here is replicated.

mod claims;
mod demands;
mod in_flight;
mod latches;
mod waiters;

pub(crate) use claims::{Claims, HEAD_START};
pub(crate) use demands::Demands;
pub(crate) use in_flight::{Entered, InFlight, KeySet};
pub(crate) use latches::{Latch, Latches, Scope};
pub(crate) use waiters::{Ticket, Turn, Waiters, Wanted};
