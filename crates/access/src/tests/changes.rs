//! Tests of policy changes, and of the permissions that result from them.

use KeyspaceState::{Archived, Disabled, Enabled, Tombstone};
use strata_proto::kvrpcpb::{GetRequest, Mutation, PrewriteRequest};
use strata_proto::tikvpb::batch_commands_request::request::Cmd;

use super::*;

/// The state transitions, as `(from, to)`, that delete an enabled keyspace.
const DELETION: [(KeyspaceState, KeyspaceState); 3] = [
    (Enabled, Disabled),
    (Disabled, Archived),
    (Archived, Tombstone),
];

#[track_caller]
fn assert_refused(policy: &AccessPolicy, change: Change, reason: &str) {
    let error = apply(policy, &change, 7).unwrap_err().to_string();
    assert!(error.contains(reason), "{error}");
}

fn prewrite(primary: &'static str, key: &'static str, secondary: &'static str) -> Cmd {
    Cmd::Prewrite(PrewriteRequest {
        primary_lock: primary.into(),
        mutations: vec![Mutation {
            key: key.into(),
            ..Mutation::default()
        }],
        secondaries: vec![secondary.into()],
        ..PrewriteRequest::default()
    })
}

#[test]
fn bad_input_change_with_an_invalid_name_or_unknown_target_is_refused() {
    let policy = enabled();
    for name in ["", " app", "app ", "a\nb", "a\u{1b}[2J", &"n".repeat(256)] {
        assert_refused(&policy, add(name, Role::Client), "a user's name");
        assert_refused(&policy, Change::RemoveUser(name.into()), "a user's name");
    }
    for name in ["", "a/b", "é", &"n".repeat(65)] {
        assert_refused(
            &policy,
            keyspace(name, 1, None, Enabled),
            "a keyspace's name",
        );
    }
    assert_refused(
        &policy,
        keyspace("DEFAULT", 1, None, Disabled),
        "cannot be changed",
    );
    assert_refused(&policy, keyspace("k", 0, None, Enabled), "ID must be");
    assert_refused(&policy, keyspace("k", 65_535, None, Enabled), "ID must be");
    assert_refused(
        &policy,
        add("app", Role::Admin),
        "already has the role client",
    );
    assert_refused(
        &policy,
        Change::Grant(prefix("nobody", b"a")),
        "does not exist",
    );
    assert_refused(&policy, Change::Grant(prefix("app", &[0; 1025])), "at most");
    assert_refused(&policy, Change::Revoke(prefix("app", b"a")), "has no grant");
    let unknown = ChangeGrant {
        keys: Some(change_grant::Keys::Keyspace("k".into())),
        ..prefix("app", b"")
    };
    assert_refused(&policy, Change::Grant(unknown), "does not exist");
}

#[test]
fn granted_prefixes_are_equal_or_disjoint() {
    let mut policy = enabled();
    change(&mut policy, add("<b>Zoë</b>", Role::Client));
    change(&mut policy, Change::Grant(prefix("app", b"ab")));
    for nested in [&b""[..], b"a", b"abc"] {
        assert_refused(
            &policy,
            Change::Grant(prefix("<b>Zoë</b>", nested)),
            "overlaps",
        );
    }
    change(&mut policy, Change::Grant(prefix("<b>Zoë</b>", b"ab")));
    change(&mut policy, Change::Grant(prefix("<b>Zoë</b>", b"ac")));
    assert_eq!(
        apply(&policy, &Change::Grant(prefix("app", b"ab")), 7),
        Ok(None)
    );
}

#[test]
fn full_policy_refuses_additions_but_can_still_be_changed() {
    let (mut policy, mut users) = (enabled(), 0);
    let grant = |n: u32| {
        let long = [&n.to_be_bytes()[..], &[0; 1020]].concat();
        Change::Grant(prefix(&format!("user{}", n / 200), &long))
    };
    for n in 0.. {
        if n % 200 == 0 {
            change(&mut policy, add(&format!("user{users}"), Role::Client));
            users += 1;
        }
        match apply(&policy, &grant(n), 7) {
            Ok(next) => policy = next.unwrap(),
            Err(error) => {
                assert!(error.to_string().contains("at most 512 KiB"), "{error}");
                break;
            }
        }
    }
    change(&mut policy, Change::Enable(false));
    change(&mut policy, Change::RemoveUser("user0".into()));
}

#[test]
fn client_transaction_that_spans_more_than_one_grant_is_refused() {
    let mut policy = enabled();
    change(&mut policy, add("admin", Role::Admin));
    for granted in [b"a", b"b"] {
        change(&mut policy, Change::Grant(prefix("app", granted)));
    }
    let (app, admin) = (permissions(&policy, "app"), permissions(&policy, "admin"));
    assert_eq!(app.admit_txn(false, &prewrite("b1", "b2", "b3")), Ok(()));
    for other in ["b", "c"] {
        for spanning in [
            prewrite(other, "a", "a"),
            prewrite("a", other, "a"),
            prewrite("a", "a", other),
        ] {
            assert!(app.admit_txn(false, &spanning).is_err(), "{spanning:?}");
            assert_eq!(admin.admit_txn(false, &spanning), Ok(()));
        }
    }
}

#[test]
fn keyspace_is_disabled_before_its_deletion_and_keeps_its_id() {
    const KEY: &str = "x\0\0\x01k";
    let mut policy = enabled();
    change(&mut policy, add("admin", Role::Admin));
    change(&mut policy, keyspace("k", 1, None, Enabled));
    let grant = ChangeGrant {
        keys: Some(change_grant::Keys::Keyspace("k".into())),
        ..prefix("app", b"")
    };
    change(&mut policy, Change::Grant(grant));
    let get = Cmd::Get(GetRequest {
        key: KEY.into(),
        ..GetRequest::default()
    });
    // Returns three flags: the client may read, the administrator may read, and the administrator
    // may write.
    let allowed = |policy: &AccessPolicy| {
        [
            ("app", &get),
            ("admin", &get),
            ("admin", &prewrite(KEY, KEY, KEY)),
        ]
        .map(|(user, command)| permissions(policy, user).admit_txn(true, command).is_ok())
    };
    assert_eq!(allowed(&policy), [true; 3]);
    assert_refused(
        &policy,
        keyspace("k", 1, Some(Enabled), Archived),
        "must be disabled",
    );
    assert_refused(&policy, keyspace("k", 2, None, Enabled), "already exists");
    for (previous, state) in DELETION {
        change(&mut policy, keyspace("k", 1, Some(previous), state));
        assert_eq!(allowed(&policy), [false, true, false], "{state:?}");
    }
    assert_eq!(find_keyspace(&policy, "k"), None);
    assert_refused(&policy, keyspace("other", 1, None, Enabled), "never reused");
    // Restoring the deleted keyspace enables it again, but does not restore its grants.
    change(&mut policy, keyspace("k", 1, Some(Tombstone), Enabled));
    assert_eq!(allowed(&policy), [false, true, true]);
}

#[test]
fn delayed_change_does_not_bring_a_deleted_keyspace_back() {
    let mut policy = enabled();
    let create = keyspace("k", 1, None, Enabled);
    change(&mut policy, create.clone());
    assert_eq!(apply(&policy, &create, 7), Ok(None));
    for (previous, state) in DELETION {
        change(&mut policy, keyspace("k", 1, Some(previous), state));
    }
    let enable = keyspace("k", 1, Some(Disabled), Enabled);
    let disable = keyspace("k", 1, Some(Enabled), Disabled);
    for delayed in [create, enable, disable] {
        assert_refused(&policy, delayed, "has changed meanwhile");
    }
}

#[test]
fn enabling_or_disabling_access_control_keeps_the_rule_for_common_names() {
    // Version 0.4.0 has recorded no rule, and used the first name if access control was enabled.
    for was_enabled in [false, true] {
        let mut policy = AccessPolicy {
            enabled: was_enabled,
            ..AccessPolicy::default()
        };
        for enabled in [!was_enabled, was_enabled] {
            policy = apply(&policy, &Change::Enable(enabled), 0)
                .unwrap()
                .unwrap();
            assert_eq!(uses_last_name(&policy), !was_enabled);
        }
    }
}
