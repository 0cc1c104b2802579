//! Tests how many rows a scan asks for.

use super::*;
use crate::Scan;

fn rows(count: u16, value_bytes: usize) -> Reply {
    let pair = |number: u16| kvrpcpb::KvPair {
        key: format!("a{number:04}").into(),
        value: vec![0; value_bytes].into(),
        ..Default::default()
    };
    reply!(Scan ScanResponse, pairs: (0..count).map(pair).collect())
}

#[tokio::test(start_paused = true)]
async fn first_page_is_larger_only_after_many_small_values() {
    // For each scan: whether it reads only keys, its replies, and the row limits of its requests.
    let scans = [
        (true, vec![rows(200, 0)], vec![256]),
        (false, vec![rows(1, 100)], vec![256]),
        (false, vec![rows(200, 100)], vec![256]),
        (false, vec![rows(700, 100)], vec![800]),
        (
            false,
            vec![Err(Failure::TooLarge), rows(200, 8 << 10)],
            vec![1024, 256],
        ),
        (false, vec![rows(1, 100)], vec![256]),
    ];
    let (client, script) = scripted(Vec::new());
    let snapshot = client.snapshot(Timestamp::from_version(START));
    for (keys_only, replies, expected) in scans {
        script.replies.lock().extend(replies);
        let scan = Scan {
            keys_only,
            ..Scan::prefix("a")
        };
        snapshot.scan(scan).await.unwrap();
        let requests = std::mem::take(&mut *script.requests.lock());
        let limits = requests.into_iter().map(|request| match request {
            Request::Scan(scan) => scan.limit,
            other => panic!("unexpected request {other:?}"),
        });
        assert_eq!(Vec::from_iter(limits), expected);
    }
}
