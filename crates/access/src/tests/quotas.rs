//! Tests of quotas, and of the scopes whose usage is listed.

use strata_proto::kvrpcpb::PrewriteRequest;
use strata_proto::stratapb::data_command::Body;
use strata_proto::stratapb::{
    AddCommand, AppendCommand, ChangeQuota, CompareAndSwapCommand, DataCommand, Mutation,
    UsageReport, WriteCommand,
};
use strata_proto::tikvpb::batch_commands_request::request::Cmd;
use strata_raftstore::RequestBody;

use super::*;
use KeyspaceState::{Archived, Disabled, Enabled, Tombstone};

fn quota(keyspace: &str, prefix: &'static str, limit_bytes: Option<u64>) -> Change {
    Change::Quota(ChangeQuota {
        keyspace: keyspace.to_owned(),
        prefix: prefix.into(),
        limit_bytes,
    })
}

/// Returns a policy in which the prefix `a/` and keyspace 7 are over their quotas, and `b/` is not.
fn exceeded() -> AccessPolicy {
    let mut policy = enabled();
    change(&mut policy, keyspace("shop", 7, None, Enabled));
    for (name, prefix) in [("", "b/"), ("", "a/"), ("shop", "")] {
        change(&mut policy, quota(name, prefix, Some(100)));
    }
    toggle_quotas(&policy, &policy.quotas[1..]).unwrap()
}

fn refuses(policy: &AccessPolicy, is_api_v2: bool, key: &'static str) -> bool {
    check_quotas(policy, is_api_v2, [&"other".into(), &key.into()]).is_err()
}

#[test]
fn quota_covers_only_the_keys_of_its_scope_and_api() {
    for (key, expected) in [
        ("a/1", [true, false]),
        ("a", [false, false]),
        ("b/1", [false, false]),
        ("r\0\0\x07", [false, true]),
        ("x\0\0\x07k", [false, true]),
        ("x\0\0\x08a/1", [false, false]),
    ] {
        assert_eq!(
            [false, true].map(|v2| refuses(&exceeded(), v2, key)),
            expected,
            "{key:?}"
        );
    }
}

#[test]
fn raw_commands_are_refused_only_if_they_store_a_value() {
    let check = |body| {
        let command = DataCommand {
            body: Some(body),
            session: None,
        };
        check_raw_quotas(&exceeded(), &RequestBody::Write(vec![command]))
    };
    let key = || Bytes::from("a/1");
    for value in [None, Some(Bytes::new())] {
        let mutations = vec![Mutation {
            key: key(),
            value: value.clone(),
            ..Default::default()
        }];
        let write = Body::Write(WriteCommand {
            mutations,
            ..Default::default()
        });
        assert_eq!(check(write).is_ok(), value.is_none());
        let swap = CompareAndSwapCommand {
            key: key(),
            value: value.clone(),
            ..Default::default()
        };
        assert_eq!(check(Body::CompareAndSwap(swap)).is_ok(), value.is_none());
    }
    assert_eq!(check(Body::DeleteRange(Default::default())), Ok(()));
    let add = AddCommand {
        key: key(),
        ..Default::default()
    };
    assert!(check(Body::Add(add)).is_err());
    assert_eq!(
        check(Body::Append(AppendCommand {
            key: key(),
            ..Default::default()
        }))
        .unwrap_err(),
        r#"quota exceeded: prefix "a/" may store 100 bytes; delete data, or raise the quota"#
    );
}

#[test]
fn raised_quota_is_lifted_and_ignores_a_verdict_on_its_old_limit() {
    let mut policy = exceeded();
    change(&mut policy, quota("", "a/", Some(50)));
    assert!(refuses(&policy, false, "a/1"));
    change(&mut policy, quota("", "a/", Some(60)));
    assert!(!refuses(&policy, false, "a/1") && refuses(&policy, true, "r\0\0\x07"));
    let judged = policy.quotas[1].clone();
    change(&mut policy, quota("", "a/", Some(70)));
    assert_eq!(toggle_quotas(&policy, &[judged]), None);
}

#[test]
fn scopes_are_listed_once_until_their_quota_or_keyspace_is_removed() {
    let mut policy = exceeded();
    change(&mut policy, Change::Grant(prefix("app", b"a/")));
    let ids = |policy: &AccessPolicy| {
        Vec::from_iter(listed_scopes(policy).into_values().map(|row| row.id))
    };
    assert_eq!(
        ids(&policy),
        ["api-v1", "grant-1-0", "quota-4", "keyspace-0", "keyspace-7"]
    );
    change(&mut policy, quota("", "b/", None));
    for (from, to) in [
        (Enabled, Disabled),
        (Disabled, Archived),
        (Archived, Tombstone),
    ] {
        change(&mut policy, keyspace("shop", 7, Some(from), to));
    }
    assert_eq!(ids(&policy), ["api-v1", "grant-1-0", "keyspace-0"]);
    for missing in [quota("", "b/", None), quota("shop", "", Some(1))] {
        assert!(matches!(
            apply(&policy, &missing, 0),
            Err(ChangeError::NotFound(_))
        ));
    }
}

#[test]
fn client_sees_only_its_own_usage_and_cannot_bypass_a_quota() {
    let mut policy = exceeded();
    change(&mut policy, Change::Grant(prefix("app", b"a/")));
    let app = permissions(&policy, "app");
    let mut usage = UsageReport {
        scopes: listed_scopes(&policy).into_values().collect(),
        regions: vec![Default::default()],
        stores: [Default::default()].into(),
        ..Default::default()
    };
    app.clip_usage(&mut usage);
    assert_eq!(
        Vec::from_iter(usage.scopes.iter().map(scope_name)),
        [r#"prefix "a/""#]
    );
    assert_eq!(
        [
            usage.regions.len(),
            usage.stores.len(),
            usage.scopes[0].users.len()
        ],
        [0; 3]
    );
    for strata_restores in [false, true] {
        let prewrite = PrewriteRequest {
            primary_lock: "a/1".into(),
            strata_restores,
            ..Default::default()
        };
        assert_eq!(
            app.admit_txn(false, &Cmd::Prewrite(prewrite)).is_err(),
            strata_restores
        );
    }
}
