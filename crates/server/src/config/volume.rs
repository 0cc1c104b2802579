//! Settings for small disks.
//!
//! The default reserve of 512 MiB may exceed the size of a small disk, and all writes would then be
//! rejected. The default memtable and log sizes also assume a large disk. On a disk below a
//! threshold size, all these settings therefore shrink in proportion to the disk. The smaller
//! reserve still covers one flush of all memtables. Settings that differ from their default are not
//! changed.

use std::time::Duration;

use crate::config::{Config, Size};

/// Disks of at least this size use the defaults.
const LARGE_DISK: u64 = 4 << 30;
/// Each scaled size is a nonzero multiple of this number of bytes.
const STEP: u64 = 64 << 10;
/// Minimum interval between measurements of the free space.
const CHECK_INTERVAL_MIN: Duration = Duration::from_millis(10);
/// Minimum interval between searches for expired data.
const EXPIRY_INTERVAL_MIN: Duration = Duration::from_secs(1);
/// The disk reserve is increased so that it can hold a flush of the configured memtables, but only
/// up to `1 / RESERVE_PART_MAX` of the disk.
const RESERVE_PART_MAX: u64 = 2;

/// Scales the settings to a disk of `disk_bytes`. Returns whether the disk is too small for the
/// defaults.
pub fn fit(config: &mut Config, disk_bytes: u64) -> bool {
    if disk_bytes >= LARGE_DISK {
        return false;
    }
    let defaults = Config::default();
    let shrink = |value: &mut Size, default: Size, least: u64| {
        if *value == default {
            let shrunk = u128::from(default.0) * u128::from(disk_bytes) / u128::from(LARGE_DISK);
            let steps = u64::try_from(shrunk).unwrap_or(default.0) / STEP;
            value.0 = (steps * STEP).max(least);
        }
    };
    let (storage, usual) = (&mut config.storage, &defaults.storage);
    shrink(
        &mut storage.write_buffer_size,
        usual.write_buffer_size,
        STEP,
    );
    shrink(
        &mut storage.write_buffers_size_max,
        usual.write_buffers_size_max,
        1 << 20,
    );
    shrink(
        &mut storage.raft_write_buffer_size,
        usual.raft_write_buffer_size,
        STEP,
    );
    shrink(&mut storage.flush_log_size, usual.flush_log_size, 1 << 20);
    shrink(&mut storage.log_file_size, usual.log_file_size, STEP);
    let (raft, usual) = (&mut config.raft, &defaults.raft);
    shrink(
        &mut raft.log_gc_size_limit,
        usual.log_gc_size_limit,
        1 << 20,
    );
    // Shorten the intervals too, because fast writers could fill a small disk before the next space
    // check or expiry round.
    let shorten = |value: &mut Duration, default: Duration, least: Duration| {
        if *value == default {
            *value = default
                .mul_f64(disk_bytes as f64 / LARGE_DISK as f64)
                .max(least);
        }
    };
    let (store, usual) = (&mut config.store, &defaults.store);
    shorten(
        &mut store.space_check_interval,
        usual.space_check_interval,
        CHECK_INTERVAL_MIN,
    );
    shorten(
        &mut store.expiry_interval,
        usual.expiry_interval,
        EXPIRY_INTERVAL_MIN,
    );
    let reserve = &mut config.store.reserve_space;
    if *reserve == defaults.store.reserve_space {
        shrink(reserve, defaults.store.reserve_space, STEP);
        let memtables = storage.write_buffers_size_max.0;
        reserve.0 = reserve.0.max(memtables).min(disk_bytes / RESERVE_PART_MAX);
    }
    true
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn large_disk_keeps_the_defaults() {
        let mut config = Config::default();
        assert!(!fit(&mut config, LARGE_DISK));
        assert_eq!(config, Config::default());
    }

    #[test]
    fn settings_shrink_with_the_disk_and_stay_consistent() {
        for mib in [16, 64, 100, 400, 1000, 4095] {
            let mut config = Config::default();
            assert!(fit(&mut config, mib << 20));
            config.check().unwrap();
            let reserve = config.store.reserve_space.0;
            assert!(reserve <= mib << 19, "{mib} MiB: {reserve}");
            assert!(
                config.storage.write_buffers_size_max.0 <= reserve,
                "{mib} MiB"
            );
        }
        let mut config = Config::default();
        fit(&mut config, 64 << 20);
        let sizes = [
            config.store.reserve_space,
            config.storage.write_buffers_size_max,
            config.storage.write_buffer_size,
            config.storage.log_file_size,
        ];
        assert_eq!(sizes.map(|size| size.0 >> 10), [8 << 10, 2 << 10, 384, 128]);
    }

    #[test]
    fn explicit_settings_are_not_scaled() {
        let mut config = Config::default();
        config.set("storage.log-file-size", "1MiB").unwrap();
        config
            .set("storage.write-buffers-size-max", "40MiB")
            .unwrap();
        fit(&mut config, 100 << 20);
        assert_eq!(config.storage.log_file_size.0, 1 << 20);
        assert_eq!(
            config.store.reserve_space.0,
            40 << 20,
            "covers the memtables"
        );
        config.set("store.reserve-space", "1GiB").unwrap();
        fit(&mut config, 100 << 20);
        assert_eq!(config.store.reserve_space.0, 1 << 30);
    }
}
