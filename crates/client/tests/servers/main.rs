//! The client against servers of these tests. One program has them all, as most of its code is that of the
//! calls.

mod clock;
mod lying;
mod scripted;
