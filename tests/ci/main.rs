//! The process tests that `.ci/run` adds to `make test`. Each test starts its own cluster.

mod backup;
mod cli;
mod clients;
mod compatibility;
mod disks;
mod http;
mod nemesis;
mod nodes;
mod regions;
mod security;
