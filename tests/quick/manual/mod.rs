//! The tutorials and the generated manual pages.

mod generated;
mod tutorials;
