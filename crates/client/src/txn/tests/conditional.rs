//! Tests items, checks and locks.

use super::*;

fn found(key: &'static str, commit_ts: u64) -> Reply {
    let pair = kvrpcpb::KvPair {
        key: key.into(),
        value: "1".into(),
        commit_ts,
        ..Default::default()
    };
    reply!(BatchGet BatchGetResponse, pairs: vec![pair])
}

fn prewritten_mutations(script: &Script) -> Vec<kvrpcpb::Mutation> {
    let mut mutations = Vec::new();
    for request in script.requests.lock().iter() {
        if let Request::Prewrite(request) = request {
            mutations.extend_from_slice(&request.mutations);
        }
    }
    mutations
}

#[tokio::test(start_paused = true)]
async fn items_keep_their_order_and_limit_and_need_a_commit_timestamp() {
    let (client, _script) = scripted(vec![found("b", 5), found("b", 5), found("b", 0)]);
    let snapshot = client.snapshot(Timestamp::from_version(START));
    let keys = ["b", "a", "b"].map(Bytes::from);
    let item = Some(Item {
        key: "b".into(),
        value: "1".into(),
        committed: Timestamp::from_version(5),
        expires_at_ms: 0,
        is_lock: false,
    });
    assert_eq!(
        snapshot.items(&keys, 4).await,
        Ok(vec![item.clone(), None, item])
    );
    assert_eq!(snapshot.items(&keys, 3).await, Err(TxnError::TooLarge));
    let error = snapshot.items(&keys, 4).await.unwrap_err();
    assert!(matches!(error, TxnError::Malformed(_)), "{error}");
}

#[tokio::test(start_paused = true)]
async fn checked_keys_are_locked_and_checked_again_after_a_conflict() {
    let conflict = key_error!(conflict: Some(Default::default()));
    let (client, script) = scripted(vec![
        found("a", 5),
        reply!(Prewrite PrewriteResponse, errors: vec![conflict]),
        found("b", 6),
    ]);
    let checks = [("a", Some(5)), ("c", None), ("b", None)].map(|(key, ts)| Check::Version {
        key: key.into(),
        committed: ts.map(Timestamp::from_version),
    });
    // Spawning also proves that the future is `Send`.
    let write = tokio::spawn(async move { client.write_if(&checks, &[("c".into(), None)]).await });
    assert_eq!(write.await.unwrap(), Ok(Conditional::Failed(vec![0, 2])));
    let ops = Vec::from_iter(
        prewritten_mutations(&script)
            .iter()
            .map(kvrpcpb::Mutation::op),
    );
    assert_eq!(ops, [Op::Lock, Op::Lock, Op::Del]);
}

#[tokio::test(start_paused = true)]
async fn put_of_the_checked_key_reads_only_if_the_store_refuses_it() {
    let written = || reply!(Prewrite PrewriteResponse, one_pc_commit_ts: START + 101);
    let committed = Ok(Conditional::Committed(Timestamp::from_version(START + 101)));
    let unknown = Err(TxnError::Unknown("lost".into()));
    for (expected, replies, result, ops) in [
        (
            Some(5),
            vec![written()],
            &committed,
            &[Op::StrataReplace][..],
        ),
        (None, vec![written()], &committed, &[Op::Insert]),
        // An older store refuses the operation.
        (
            Some(5),
            vec![prewrite_aborted(), found("a", 5), written()],
            &committed,
            &[Op::StrataReplace, Op::Put],
        ),
        (
            Some(5),
            vec![prewrite_aborted(), found("a", 6)],
            &Ok(Conditional::Failed(vec![0])),
            &[Op::StrataReplace],
        ),
        (
            Some(5),
            vec![lost(), prewrite_aborted()],
            &unknown,
            &[Op::StrataReplace; 2],
        ),
    ] {
        let (client, script) = scripted(replies);
        let checks = [Check::Version {
            key: "a".into(),
            committed: expected.map(Timestamp::from_version),
        }];
        let writes = [("a".into(), Some("1".into()))];
        assert_eq!(&client.write_if(&checks, &writes).await, result);
        let sent = prewritten_mutations(&script);
        assert_eq!(Vec::from_iter(sent.iter().map(kvrpcpb::Mutation::op)), ops);
        assert_eq!(sent[0].strata_replaced_ts, expected.unwrap_or(0));
    }
}

#[tokio::test(start_paused = true)]
async fn conditional_write_is_not_repeated_after_an_unknown_outcome() {
    let (client, _script) = scripted(vec![lost(), prewrite_aborted()]);
    let writes = [("a".into(), None), ("a".into(), None)];
    for invalid in [&writes[..0], &writes[..]] {
        let result = client.write_if(&[], invalid).await;
        assert!(matches!(result, Err(TxnError::InvalidArgument(_))));
    }
    assert_eq!(
        client.write_if(&[], &writes[..1]).await,
        Err(TxnError::Unknown("lost".into()))
    );
}

#[tokio::test(start_paused = true)]
async fn renewal_never_shortens_a_lock() {
    let expires_ms = Timestamp::from_version(START).physical + 62_000;
    // The first timestamp is that of the read which looks for a holder.
    let token = START + 10;
    let value = format!(r#"{{"owner":"me","token":"{token}","expires_ms":{expires_ms}}}"#);
    let written = || reply!(Prewrite PrewriteResponse, one_pc_commit_ts: START + 101);
    let (client, script) = scripted(vec![
        reply!(Get GetResponse, not_found: true),
        reply!(Get GetResponse, not_found: true),
        written(),
        reply!(PessimisticLock PessimisticLockResponse, values: vec![value.clone().into()], not_founds: vec![false]),
        written(),
    ]);
    let seconds = Duration::from_secs;
    assert_eq!(
        client.acquire_lock(b"a", "me", seconds(60)).await,
        Ok(token)
    );
    assert_eq!(client.renew_lock(b"a", token, seconds(3)).await, Ok(()));
    let mutations = prewritten_mutations(&script);
    assert_eq!(mutations[0].value, value);
    assert_eq!(mutations[1].value, value);
}
