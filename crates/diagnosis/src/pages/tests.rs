//! Pages of newer releases, as the command line reads them.

use serde_json::{Value, json};

use super::slow::SlowPage;
use super::status::StatusPage;
use super::why::{FindingEntry, WhyPage};
use crate::findings::Kind;

fn finding(kind: &str) -> Value {
    json!({
        "kind": kind, "store_id": null, "notice": "n", "cause": "c", "help": "h",
        "remedy": { "kind": "wait", "store_id": null, "commands": [] },
        "regions": [4], "since_ms": 5,
    })
}

#[test]
fn diagnosis_of_a_newer_version_keeps_unknown_kinds_and_fields() {
    let mut sent = json!({
        "store_id": 1, "known": true, "nodes": 3, "answering": 2, "healthy": false,
        "findings": [finding("later"), finding("disk-slow")],
        "verdicts": { "10": { "condition": "later", "reason": "r", "age_ms": 6, "new": null } },
        "new": { "list": [-1, 0.5, u64::MAX] },
    });
    sent["findings"][1]["new"] = json!(7);
    sent["findings"][1]["caused_by"] = json!("later");
    sent["findings"][1]["remedy"] =
        json!({ "kind": "later", "store_id": 2, "commands": ["a"], "new": 1 });
    let page: WhyPage = serde_json::from_value(sent.clone()).unwrap();
    assert_eq!(json!(page), sent);
    let kinds = Vec::from_iter(page.findings.iter().map(FindingEntry::known_kind));
    assert_eq!(kinds, [None, Some(Kind::DiskSlow)]);
    assert!(!page.healthy);
    assert_eq!(page.verdicts[&10].age_ms, 6);
}

#[test]
fn status_keeps_its_released_keys_and_may_lack_any() {
    let sent = json!({
        "store_id": 1, "cluster_id": null, "address": "a:1", "members": { "1": "a:1" },
        "removed": [], "store_list_version": null, "version": "0.5.0", "level": 2,
        "supported_level": 3, "admitted": true, "reverted": null, "repair": "",
        "connectivity": { "silent": [2], "cut_links": [[1, 3]], "cut_off": false },
        "regions": 4, "leaders": 5, "uptime_seconds": 6, "raft_engine": "log",
        "disk": { "capacity_bytes": 9, "available_bytes": 8, "used_bytes": 1, "reserve_bytes": 2 },
        "wall_clock": { "ahead_ms": -7, "steps": 0 },
    });
    let page: StatusPage = serde_json::from_value(sent.clone()).unwrap();
    assert_eq!(json!(page), sent);

    let other = json!({ "store_id": 1, "disk": { "used_bytes": 1 }, "new": 1 });
    let page: StatusPage = serde_json::from_value(other).unwrap();
    assert!(page.removed.is_empty());
    assert!(page.members.is_empty() && page.connectivity.is_none());
}

#[test]
fn slow_request_keeps_nulls_and_unknown_fields() {
    let sent = json!({ "store_id": 2, "threshold_ms": 100, "requests": [{
        "at_ms": 1, "duration_ms": 940.0, "store_id": 2, "region_id": 3, "call": "later",
        "outcome": "later", "key": null, "key_truncated": false, "keys": 0, "keyspace_id": null,
        "user": null, "address": "a:1", "forwarded": false, "new": 1,
        "stages": [{ "name": "later", "duration_ms": 0.5, "new": 2 }],
    }] });
    let page: SlowPage = serde_json::from_value(sent.clone()).unwrap();
    assert_eq!(json!(page), sent);
}
