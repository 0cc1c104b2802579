//! Invalid requests, files and environments get a clear error, and lose nothing.

mod disk_full;
mod environment;
mod import;
mod requests;
mod startup;
