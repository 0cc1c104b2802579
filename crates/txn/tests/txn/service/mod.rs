//! What the service adds to the commands: their order, waiting, admission and garbage collection.

mod admission;
mod collection;
mod granted;
mod lock_waits;
mod many_regions;
mod ordering;
#[cfg(feature = "planted-faults")]
mod planted;
mod ranges;
mod rounds;
mod settling;
mod sweep;
mod timestamps;
mod work;
