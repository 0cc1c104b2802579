//! Tests with limits on elapsed time. They need an idle machine, and run one at a time.

mod aged;
mod connections;
mod overload;
mod why;
