//! What every store does in the background, whether or not it leads region 1.

mod api_v1;
mod checksums;
mod damage;
mod disk;
mod evacuation;
mod hand_over;
mod log_sync;
mod monitor;
mod read_probe;
pub(crate) mod rebuild;
mod reporter;
mod reports;
mod runs;
mod splitter;
mod throttle;
mod wall_clocks;

pub(crate) use api_v1::{measure_raw_data, raw_v1_bytes, set_api_v1};
pub(crate) use checksums::Checksums;
pub(crate) use damage::contain_damage;
pub use disk::space_floor;
pub(crate) use disk::{DiskCondition, watch_space};
pub(crate) use evacuation::evacuate;
pub(crate) use hand_over::hand_over_leaders;
pub(crate) use log_sync::{PendingSync, probe_idle_disk, watch_log_syncs};
pub(crate) use monitor::watch_health;
pub(crate) use read_probe::probe_reads;
pub use rebuild::DamagedStore;
pub(crate) use reporter::Reporter;
pub use reports::StoreReports;
pub(crate) use runs::{record_runs, save_runs};
pub(crate) use splitter::{Splitter, sample_load};
pub(crate) use throttle::throttle_writes;
pub(crate) use wall_clocks::WallClocks;
