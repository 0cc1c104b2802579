//! Ids, timestamps, stores and the region directory: what region 1 replicates.
//!
//! Replicated   [`SchedulerMachine`] executes [`SystemRequest`](strata_proto::stratapb::SystemRequest)s in
//!              log order: runs of ids, the timestamp mark, stores, regions whose range or peers changed.
//! In memory    The leader of region 1 keeps the reports of stores and decides which changes are
//!              replicated, [`LeaderState`], and gives out timestamps, [`TimestampOracle`]. A new leader starts
//!              both from scratch.
//! Lookups      [`RegionDirectory`] finds regions by key or id; [`LeaderState::leader`] returns the leader for a client,
//!              or none if the client has to wait.
//! Stores       `stores` keeps the store list: joins, drains, silence and removal.
//! Schedule     In `schedule`, policies turn a view of the cluster into operators, whose steps reach each
//!              store's [`Agent`] in the responses to its reports.
//! Split        Each store decides when to split the regions that it leads ([`AutoSplits`]), and how ([`Split`]).
//!
//! Invariants
//! * The directory begins as the bootstrap layout, so that it covers the key space before
//!   the first report, and every report leaves it so. Region 1 is never in it.
//! * All logic is stepped: clocks are passed in, nothing here waits.
//!
//! Elsewhere: the calls that clients make, and forwarding to the leader (crate `server`).

mod agent;
mod cluster_id;
mod command;
mod directory;
mod gc;
mod leader_state;
mod level;
mod loads;
mod lookup;
mod machine;
mod oracle;
mod records;
mod reports;
mod restore;
mod schedule;
mod split;
mod stores;

pub use agent::{Action, Agent};
pub use cluster_id::client_cluster_id;
pub use command::{
    CommandError, Response, allocate_ids, decide_version1, put_store, read_response, report_region,
    report_regions, reserve_timestamps,
};
pub use directory::{RegionDirectory, ReportRefused, ReportVerdict};
pub use gc::{read_gc_state, update_gc};
pub use leader_state::{LeaderState, ReportOutcome, Update, UpdateOutcome};
pub use level::{decisions, is_left_out, level_of, record_of, set_level};
pub use lookup::{choose_leader, substitute_leader};
pub use machine::SchedulerMachine;
pub use oracle::{OracleError, TimestampOracle, TimestampRound, TimestampStep};
pub use records::{FIRST_ID, SYSTEM_REGION_ID, SystemState};
pub use reports::{Reports, StoreReport};
pub use restore::update_restore;
pub use schedule::{MoveProgress, Settings, spread_leaders};
pub use split::{AutoSplits, BusyRegion, IdBlock, Split, SplitStep};
pub use stores::{
    ChangeRefused, LEFT_OUT_MAX, LeaveOutRefused, PLACEMENT_LABELS, check_labels, find_record,
};

#[cfg(test)]
mod fuzz_tests;
