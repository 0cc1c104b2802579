//! Full disks, damaged files, compactions and data that exceeds the caches.

mod disk_full;
mod level0;
mod open_files;
mod raft_engine;
mod real_data;
mod repair;
mod replicas;
mod slow_fetch;
mod small_disk;
mod snapshot_install_cut;
