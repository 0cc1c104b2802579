//! Reads the state of a region's replicas from each store's `GET /debug/regions/ID`.
//!
//! The scheduler knows the replicas and the leader, but not their log indexes. If a store does not
//! respond, its row shows the reason.

use crate::args::Global;
use crate::exit::Failure;
use crate::http_get::region_page;
use crate::output;
use serde_json::{Value, json};
use std::time::Duration;
use strata_client::{RegionInfo, Scheduler};
use strata_diagnosis::pages::region::RegionPage;
use strata_diagnosis::survey::PageError;
use strata_proto::metapb::Peer;

/// Timeout for fetching a page. A running node responds much sooner.
const PAGE_TIMEOUT: Duration = Duration::from_secs(2);

/// The fields of the page that a replica's JSON includes.
const PAGE_FIELDS: [&str; 13] = [
    "term",
    "first_index",
    "applied_index",
    "committed_index",
    "last_index",
    "snapshots_sent",
    "snapshots_received",
    "snapshot_chunks_sent",
    "snapshots_under_way",
    "size_bytes",
    "log_bytes",
    "log_room_bytes",
    "log_held_for",
];

/// A replica and the state that its store reports.
pub struct Replica {
    peer: Peer,
    address: String,
    /// The store's `/debug/regions/ID` page, or the reason why it could not be fetched.
    state: Result<RegionPage, PageError>,
}

/// Queries each store of a region in turn.
///
/// # Errors
/// If the scheduler does not respond. An unresponsive store is reported in the result instead.
pub async fn query_all(
    global: &Global,
    scheduler: &Scheduler,
    region: &RegionInfo,
) -> Result<Vec<Replica>, Failure> {
    let time = PAGE_TIMEOUT.min(Duration::from_secs_f64(global.timeout));
    let mut replicas = Vec::new();
    for peer in &region.region.peers {
        let address = scheduler.store(peer.store_id).await?.address;
        // Ignore the error. A store whose name cannot be resolved is reported in the result.
        let _ = crate::connect::wait_for_resolver(global, std::slice::from_ref(&address)).await;
        let state = region_page(scheduler, &address, region.region.id, time).await;
        replicas.push(Replica {
            peer: *peer,
            address,
            state,
        });
    }
    Ok(replicas)
}

impl Replica {
    /// Returns the Raft state that the replica itself reports.
    fn raft_state(&self) -> &'static str {
        match self.state.as_ref().map(|state| &state.leader) {
            Err(_) => "unreachable",
            Ok(Some(leader)) if leader.peer_id == self.peer.id => "leader",
            Ok(Some(_)) => "follower",
            Ok(None) => "without leader",
        }
    }

    /// Returns the size of the replica's data, if its store reports it.
    pub fn size_bytes(&self) -> Option<u64> {
        self.state
            .as_ref()
            .ok()?
            .size_bytes
            .filter(|bytes| *bytes > 0)
    }

    /// Formats the replica as JSON.
    pub fn to_json(&self) -> Value {
        let mut json = json!({
            "store_id": self.peer.store_id,
            "peer_id": self.peer.id,
            "address": self.address,
            "role": output::peer_role(&self.peer),
            "state": self.raft_state(),
        });
        match &self.state {
            Ok(state) => {
                let page = json!(state);
                for name in PAGE_FIELDS {
                    json[name] = page[name].clone();
                }
            }
            Err(reason) => json["error"] = json!(reason.text),
        }
        json
    }

    fn row(&self) -> Vec<String> {
        let mut row = vec![
            self.peer.store_id.to_string(),
            self.peer.id.to_string(),
            output::peer_role(&self.peer).into(),
            self.raft_state().into(),
        ];
        match &self.state {
            Ok(state) => {
                let numbers = [
                    state.term,
                    state.first_index,
                    state.applied_index,
                    state.committed_index,
                    state.last_index,
                ];
                row.extend(numbers.map(|number| number.to_string()));
                row.push(catching_up(state));
            }
            Err(reason) => {
                row.resize(COLUMNS.len() - 1, "-".to_owned());
                row.push(format!("{}: {reason}", self.address));
            }
        }
        row
    }
}

/// Describes the snapshots that a replica is sending or receiving, and the log entries that a
/// leader is retaining for replicas on other stores.
fn catching_up(state: &RegionPage) -> String {
    let snapshots = state.snapshots_under_way.iter().map(|transfer| {
        let percent =
            u128::from(transfer.held_bytes) * 100 / u128::from(transfer.total_bytes.max(1));
        let direction = &transfer.direction;
        format!("snapshot {direction} {}: {percent} %", transfer.store_id)
    });
    let logs = state.log_held_for.iter().flatten().map(|held| {
        let mib = held.bytes >> 20;
        format!(
            "log since {} held for {}: {mib} MiB",
            held.since_index, held.store_id
        )
    });
    Vec::from_iter(snapshots.chain(logs)).join(", ")
}

const COLUMNS: [&str; 10] = [
    "store",
    "peer",
    "role",
    "state",
    "term",
    "first",
    "applied",
    "committed",
    "last",
    "",
];

/// Formats the replicas as a human-readable table.
pub fn table(replicas: &[Replica]) -> String {
    let rows: Vec<_> = replicas.iter().map(Replica::row).collect();
    output::table(&COLUMNS, &rows)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::http_get::parse;

    fn parsed(page: Value) -> Result<RegionPage, PageError> {
        parse(&page.to_string())
    }

    #[test]
    fn json_has_null_for_missing_sizes_and_keeps_unknown_fields() {
        let printed = |page: Value| {
            let replica = Replica {
                peer: Peer::default(),
                address: String::new(),
                state: parsed(page),
            };
            replica.to_json()
        };
        let page = json!(RegionPage::default());
        assert!(PAGE_FIELDS.iter().all(|name| page.get(name).is_some()));
        let older = printed(json!({ "term": 6 }));
        for name in ["size_bytes", "log_bytes", "log_room_bytes", "log_held_for"] {
            assert_eq!(older.get(name), Some(&Value::Null), "{name}");
        }
        let sent = json!({
            "new": 1,
            "log_held_for": [{ "peer_id": 1, "store_id": 2, "since_index": 3, "bytes": 4, "new": 5 }],
            "snapshots_under_way": [
                { "direction": "via", "store_id": 1, "held_bytes": 2, "total_bytes": 3, "new": 4 },
            ],
        });
        let newer = printed(sent.clone());
        for name in ["log_held_for", "snapshots_under_way"] {
            assert_eq!(newer[name], sent[name]);
        }
    }

    #[test]
    fn replica_row_shows_the_state_that_its_store_reports() {
        let peer = Peer {
            id: 7,
            store_id: 2,
            ..Default::default()
        };
        let state = |leader: Value| Replica {
            peer,
            address: "a:1".into(),
            state: parsed(json!({ "leader": leader, "term": 6, "last_index": 9 })),
        };
        assert_eq!(state(json!({ "peer_id": 7 })).raft_state(), "leader");
        assert_eq!(state(json!({ "peer_id": 8 })).raft_state(), "follower");
        assert_eq!(state(Value::Null).raft_state(), "without leader");
        assert_eq!(state(Value::Null).to_json()["last_index"], 9);
        let sending = Replica {
            peer,
            address: "a:1".into(),
            state: parsed(json!({ "snapshots_sent": 2, "snapshots_under_way": [
                { "direction": "to", "store_id": 3, "held_bytes": 45, "total_bytes": 90 },
                { "direction": "from", "store_id": 1, "held_bytes": 0, "total_bytes": 0 },
            ] })),
        };
        assert_eq!(sending.to_json()["snapshots_sent"], 2);
        assert!(table(&[sending]).contains("snapshot to 3: 50 %, snapshot from 1: 0 %"));
        let holding = Replica {
            peer,
            address: "a:1".into(),
            state: parsed(json!({ "log_bytes": 5 << 20, "log_held_for": [
                { "store_id": 3, "since_index": 45, "bytes": 4 << 20 },
            ] })),
        };
        assert_eq!(holding.to_json()["log_held_for"][0]["since_index"], 45);
        assert!(table(&[holding]).contains("log since 45 held for 3: 4 MiB"));
        let silent = Replica {
            peer,
            address: "a:1".into(),
            state: Err(strata_diagnosis::survey::Obstacle::Other.because("refused")),
        };
        assert_eq!(silent.to_json()["error"], "refused");
        assert_eq!(silent.row().len(), COLUMNS.len());
        assert!(table(&[silent]).contains("a:1: refused"));
    }

    #[test]
    fn fuzz_store_debug_pages() {
        let page = json!({
            "leader": { "peer_id": 7, "store_id": 2 }, "term": 6, "first_index": 6,
            "applied_index": 9, "committed_index": 9, "last_index": 9,
            "snapshots_under_way": [
                { "direction": "to", "store_id": 3, "held_bytes": u64::MAX, "total_bytes": 1 },
            ],
            "log_held_for": [{ "store_id": 3, "since_index": 7, "bytes": u64::MAX }],
        });
        let page = page.to_string();
        let mut shown = 0;
        strata_mutator::run("pages of stores", 5_000, |mutator| {
            let replica = Replica {
                peer: Peer {
                    id: mutator.near(7),
                    role: mutator.number() as i32,
                    ..Default::default()
                },
                address: mutator.text(&["a:1"]),
                state: parse(&mutator.damaged_text(&page)),
            };
            shown += u64::from(replica.state.is_ok());
            assert!(replica.to_json().is_object());
            assert_eq!(table(&[replica]).lines().count(), 2);
        });
        if strata_mutator::is_whole_run() {
            assert!(shown > 200, "{shown} pages could be read");
        }
    }
}
