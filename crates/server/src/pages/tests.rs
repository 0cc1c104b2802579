//! Pages of older and newer releases, as the command line reads them.

use serde_json::json;

use super::slow::SlowPage;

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
