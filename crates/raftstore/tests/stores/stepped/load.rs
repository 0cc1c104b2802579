//! Tests of the `Load` command, which writes pairs with absolute expiry times when a backup is
//! restored.

use strata_proto::stratapb::{LoadCommand, StoredPair};

use super::*;

const ENTRY_BYTES_MAX: usize = 64 << 10;

fn start() -> Cluster {
    let options = StoreOptions {
        max_entry_bytes: ENTRY_BYTES_MAX,
        ..StoreOptions::default()
    };
    let mut cluster = Cluster::new(3, options);
    cluster.elect_all();
    cluster
}

/// Sends a `Load` command to the region that holds the key `a`. Each item of `pairs` is a key, a
/// value length and an expiry time.
fn load(cluster: &mut Cluster, pairs: &[(&'static str, usize, u64)]) -> Outcome {
    let pair = |&(key, bytes, expires_at_ms): &(&'static str, usize, u64)| StoredPair {
        key: key.into(),
        value: vec![b'v'; bytes].into(),
        expires_at_ms,
    };
    let load = LoadCommand {
        space: RawSpace::RawV1.into(),
        pairs: pairs.iter().map(pair).collect(),
    };
    let command = command(Body::Load(load));
    cluster.call(cluster.region_of(b"a"), RequestBody::Write(vec![command]))
}

#[test]
fn loaded_values_expire_at_their_own_times() {
    let mut cluster = start();
    let now_ms = cluster.clock(1).wall_ms;
    written(load(
        &mut cluster,
        &[("a", 1, now_ms - 1), ("b", 1, now_ms + 5000), ("c", 1, 0)],
    ));
    let present = |cluster: &mut Cluster| ["a", "b", "c"].map(|key| cluster.get(key).is_some());
    assert_eq!(present(&mut cluster), [false, true, true]);
    cluster.run(Duration::from_secs(5));
    assert_eq!(present(&mut cluster), [false, false, true]);
}

#[test]
fn bad_input_oversized_or_out_of_range_load_is_refused() {
    let mut cluster = start();
    for pairs in [
        &[("a", ENTRY_BYTES_MAX + 1, 0)][..],
        &[("a", ENTRY_BYTES_MAX, 0), ("b", 1, 0)],
    ] {
        assert!(matches!(
            load(&mut cluster, pairs),
            Err(Error::RaftEntryTooLarge { .. })
        ));
    }
    assert!(matches!(
        load(&mut cluster, &[("a", 1, 0), ("z", 1, 0)]),
        Err(Error::KeyNotInRegion { .. })
    ));
    assert_eq!(cluster.get("a"), None);
    written(load(&mut cluster, &[("a", ENTRY_BYTES_MAX, 0)]));
}
