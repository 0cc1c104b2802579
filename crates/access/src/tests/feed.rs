//! Tests of the access to the change feed.

use strata_proto::stratapb::{FeedRange, FeedSpace};

use super::*;

#[test]
fn client_follows_only_its_own_transactional_keys() {
    let mut policy = enabled();
    change(&mut policy, add("root", Role::Admin));
    change(&mut policy, Change::Grant(prefix("app", b"a")));
    for (space, end, is_admitted) in [
        (FeedSpace::TxnV1, "b", true),
        (FeedSpace::TxnV1, "c", false),
        (FeedSpace::TxnV1, "", false),
        (FeedSpace::TxnV2, "b", false),
        (FeedSpace::RawV1, "b", false),
    ] {
        let ranges = [FeedRange {
            space: space.into(),
            start: "a".into(),
            end: end.into(),
        }];
        let admits = |user| permissions(&policy, user).admit_feed(&ranges).is_ok();
        assert_eq!(
            ["app", "root", "stranger"].map(admits),
            [is_admitted, true, false],
            "{ranges:?}"
        );
    }
}
