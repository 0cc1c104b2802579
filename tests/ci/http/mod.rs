//! The HTTP API and the status page.

mod api;
mod browser;
mod memory;
mod outage;
