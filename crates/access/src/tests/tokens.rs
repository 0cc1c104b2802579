//! Tests of tokens and of the role `viewer`.

use strata_proto::stratapb::AddToken;
use strata_raftstore::TOKEN_LEVEL;

use super::*;

fn token(user: &str, secret: &str, ttl_seconds: Option<u32>) -> Change {
    Change::AddToken(AddToken {
        hash: token_hash(secret.as_bytes()).to_vec().into(),
        user: user.to_owned(),
        ttl_seconds,
    })
}

fn user_of<'a>(policy: &'a AccessPolicy, secret: &str, now_seconds: i64) -> Option<&'a str> {
    token_user(policy, &token_hash(secret.as_bytes()), now_seconds).ok()
}

fn refusal(policy: &AccessPolicy, change: Change) -> String {
    apply(policy, &change, 7).unwrap_err().to_string()
}

#[test]
fn token_ends_with_its_ttl_its_revocation_or_its_user() {
    let mut policy = enabled();
    for (secret, ttl) in [("brief", Some(3)), ("revoked", None), ("kept", None)] {
        change(&mut policy, token("app", secret, ttl));
    }
    assert_eq!(apply(&policy, &token("app", "kept", None), 8), Ok(None));
    change(
        &mut policy,
        Change::RevokeToken(token_id(&token_hash(b"revoked"))),
    );
    let valid = |policy: &AccessPolicy, now| {
        ["brief", "revoked", "kept", "wrong"].map(|secret| user_of(policy, secret, now).is_some())
    };
    assert_eq!(valid(&policy, 10), [true, false, true, false]);
    assert_eq!(valid(&policy, 11), [false, false, true, false]);
    change(&mut policy, Change::RemoveUser("app".to_owned()));
    change(&mut policy, add("app", Role::Admin));
    assert_eq!(valid(&policy, 10), [false; 4]);
}

#[test]
fn only_tokens_that_are_still_valid_count_against_the_limit() {
    let mut policy = enabled();
    for number in 0..100 {
        change(&mut policy, token("app", &number.to_string(), Some(3)));
    }
    let another = token("app", "another", None);
    assert!(refusal(&policy, another.clone()).contains("at most 100"));
    let later = apply(&policy, &another, 11).unwrap().unwrap();
    assert_eq!(later.tokens.len(), 1);
}

#[test]
fn bad_input_token_is_refused_without_being_repeated() {
    let mut policy = enabled();
    change(&mut policy, add("node", Role::Node));
    change(&mut policy, add("admin", Role::Admin));
    change(&mut policy, token("app", "taken", None));
    let short = AddToken {
        user: "app".to_owned(),
        ..AddToken::default()
    };
    for (wrong, reason) in [
        (token("node", "new", None), "only certificates"),
        (token("missing", "new", None), "does not exist"),
        (token("admin", "taken", None), "another user"),
        (Change::AddToken(short), "malformed"),
        (Change::RevokeToken("secret".to_owned()), "16 hexadecimal"),
    ] {
        let refusal = refusal(&policy, wrong);
        assert!(
            refusal.contains(reason) && !refusal.contains("secret"),
            "{refusal}"
        );
    }
}

#[test]
fn tokens_and_viewers_wait_for_their_level() {
    for new in [token("app", "new", None), add("support", Role::Viewer)] {
        let refusal = check_level(&new, TOKEN_LEVEL - 1).unwrap_err();
        assert!(refusal.contains("needs cluster level 17,"), "{refusal}");
        assert_eq!(check_level(&new, TOKEN_LEVEL), Ok(()));
    }
    assert_eq!(check_level(&add("app", Role::Admin), 0), Ok(()));
}

#[test]
fn viewer_ranks_below_an_administrator_and_cannot_be_granted_writes() {
    let mut policy = enabled();
    change(&mut policy, add("support", Role::Viewer));
    let mut grant = prefix("support", b"a/");
    assert!(refusal(&policy, Change::Grant(grant.clone())).contains("--read-only"));
    grant.read_only = true;
    change(&mut policy, Change::Grant(grant));
    let viewer = permissions(&policy, "support");
    assert_eq!(
        Role::RANKED.map(|role| viewer.has_role(role)),
        [true, true, false, false]
    );
    assert_eq!(Role::RANKED.map(Role::rank), [0, 1, 2, 3]);
    let grants = viewer.grants(false).unwrap();
    assert!(grants.readable.contains(b"a/1") && !grants.readable.contains(b"b"));
    assert!(grants.writable.is_empty());
    assert!(check_lockout(&policy, "support", &[]).is_err());
}
