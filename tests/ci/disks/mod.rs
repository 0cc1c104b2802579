//! Power cuts, slow and full disks, and damaged files.

mod damage;
mod full_disk;
mod hand_over;
mod level0;
mod lost_files;
mod refusing_kernel;
mod repair;
mod slow_disk;
mod syncs;
