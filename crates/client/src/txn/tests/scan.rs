//! Tests how many rows a scan asks for.

use super::*;
use crate::Scan;

/// Returns a reply with one row, which ends a scan.
fn row(value_bytes: usize) -> Reply {
    let pair = kvrpcpb::KvPair {
        key: "a".into(),
        value: vec![0; value_bytes].into(),
        ..Default::default()
    };
    reply!(Scan ScanResponse, pairs: vec![pair])
}

#[tokio::test(start_paused = true)]
async fn first_page_is_larger_only_after_small_values() {
    // For each scan: whether it reads only keys, its replies, and the row limits of its requests.
    let scans = [
        (true, vec![row(0)], vec![256]),
        (false, vec![row(100)], vec![256]),
        (false, vec![row(100)], vec![1024]),
        (
            false,
            vec![Err(Failure::TooLarge), row(1 << 20)],
            vec![1024, 256],
        ),
        (false, vec![row(100)], vec![256]),
    ];
    let (client, script) = scripted(Vec::new());
    let snapshot = client.snapshot(Timestamp::from_version(START));
    for (keys_only, replies, expected) in scans {
        script.replies.lock().extend(replies);
        let scan = Scan {
            keys_only,
            ..Scan::prefix("a")
        };
        assert_eq!(snapshot.scan(scan).await.unwrap().len(), 1);
        let requests = std::mem::take(&mut *script.requests.lock());
        let limits = requests.into_iter().map(|request| match request {
            Request::Scan(scan) => scan.limit,
            other => panic!("unexpected request {other:?}"),
        });
        assert_eq!(Vec::from_iter(limits), expected);
    }
}
