//! Power cuts, slow disks and damaged files.

mod damage;
mod level0;
mod lost_files;
mod refusing_kernel;
mod repair;
mod slow_disk;
mod syncs;
