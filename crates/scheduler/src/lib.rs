//! The scheduler: IDs, timestamps, stores and the region directory, all replicated by region 1.
//!
//! * Replicated state: [`SchedulerMachine`] executes
//!   [`SystemRequest`](strata_proto::stratapb::SystemRequest)s in log order. They allocate IDs,
//!   raise the timestamp high-water mark, and record stores and regions.
//! * In-memory state: on the leader of region 1, [`LeaderState`] keeps the stores' reports and
//!   decides which changes to replicate, and [`TimestampOracle`] allocates timestamps. A new leader
//!   starts both from scratch.
//! * Lookups: [`RegionDirectory`] finds regions by key or ID. [`LeaderState::leader`] returns the
//!   leader to send a client to, or `None` if the client has to wait.
//! * Stores: the leader updates the store list as stores join, drain, fall silent and are removed.
//! * Scheduling: in `schedule`, policies turn a view of the cluster into operators. Each store's
//!   [`Agent`] receives their steps in the responses to its reports.
//! * Splits: each store decides when to split the regions that it leads ([`AutoSplits`]), and runs
//!   the splits itself ([`Split`]).
//! * Merges: `schedule` merges small neighbouring regions, unless the boundary between them is
//!   protected (`boundary`).
//!
//! Layers, from the bottom up. A module imports only from lower layers.
//! 1. `boundary`, `census`, `command`, `directory`, `level`, `links`, `loads`, `lookup` and
//!    `cluster_id`.
//! 2. `records`, `update`, `oracle`, `agent` and `split`.
//! 3. `gc`, `eras`, `clock_record`, `erasures`, `restore`, `reports` and `stores`.
//! 4. `machine`, `store_files` and then `cluster_state`.
//! 5. `schedule`.
//! 6. `leader_state`.
//!
//! Invariants
//! * The directory starts as the bootstrap layout, so it covers the key space before the first
//!   report, and no report leaves a gap. It never contains region 1.
//! * The logic is driven by its caller, which passes in the current time. Nothing blocks.
//!
//! The client-facing RPCs, and forwarding them to the leader, are in the `server` crate.

mod agent;
mod backups;
mod boundary;
mod census;
mod clock_record;
mod cluster_id;
mod cluster_state;
mod command;
mod directory;
mod eras;
mod erasures;
mod gc;
mod leader_state;
mod level;
mod links;
mod loads;
mod lookup;
mod machine;
mod oracle;
mod records;
mod reports;
mod restore;
mod schedule;
mod slew;
mod split;
mod store_files;
mod stores;
mod update;

pub use agent::{Action, Agent};
pub use backups::BACKUPS_MAX;
pub use boundary::keep_until_ms;
pub use clock_record::read_clock_record;
pub use cluster_id::client_cluster_id;
pub use command::{
    CommandError, Response, allocate_ids, decide_v1_mode, put_store, read_response, replace_access,
    replace_http_api, report_regions, reserve_timestamps,
};
pub use directory::{RegionDirectory, ReportRefused, ReportVerdict};
pub use eras::{era_at, list_eras};
pub use erasures::{begin_erasures, read_erasures, read_erasures_since, record_erasure};
pub use gc::{read_gc_state, update_gc};
pub use leader_state::{
    ChangeRefused, ForgetRefused, Integrity, LeaderState, REMOVED_STORES_MAX, Replacement,
    ReportOutcome, UpdateOutcome,
};
pub use level::{decisions, is_removed_store, level_of, record_of, set_level};
pub use links::is_near;
pub use lookup::{choose_leader, substitute_leader};
pub use machine::SchedulerMachine;
pub use oracle::{OracleError, TimestampOracle, TimestampRound, TimestampStep};
pub use records::{FIRST_ID, SYSTEM_REGION_ID, SystemState, read_access, read_http_api};
pub use reports::{Absence, Reports, StoreReport};
pub use restore::{RESTORES_MAX, is_undo, overlap, undo_hash, update_restores};
pub use schedule::{
    EndedOperator, Handicaps, MoveProgress, OperatorOutcome, Relapses, Settings, spread_leaders,
};
pub use split::{AutoSplits, BusyRegion, IdBlock, Split, SplitStep};
pub use store_files::blocks_replacement;
pub use stores::{PLACEMENT_LABELS, check_labels, find_record};
pub use update::Update;

#[cfg(test)]
mod tests;
