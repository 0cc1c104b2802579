//! Frees the disk space of expired and deleted values.
//!
//! RocksDB compacts only the ranges that are written to. If keys are written in ascending order, it
//! does not even rewrite their tables, but only moves them between levels. This module therefore
//! triggers compactions itself. It never deletes a file directly, because that could resurrect
//! older values in lower levels.
//!
//! [`survey`] runs continuously. It samples each table once, and again after a range deletion that
//! overlaps the table. [`full_disk`] runs only while the disk is nearly full. It reads whole
//! tables, so it also finds garbage that sampling misses. Both consider only the space in tables,
//! and leave blob files to [`blobs`]. [`reshape`] rewrites tables whose form, rather than their
//! garbage, is the problem.

mod blobs;
mod full_disk;
mod level0;
mod postpone;
mod reshape;
mod sample;
mod survey;
mod tables;

pub(super) use full_disk::SkippedGroups;
pub(super) use survey::Surveys;

/// A compaction is triggered only if it is expected to free more than `1 / GARBAGE_PART` of its
/// input. This bounds write amplification.
const GARBAGE_PART: u64 = 4;
