//! The commands for keyspaces and users, on a cluster without TLS.

use bytes::Bytes;
use serde_json::{Value, json};
use strata_client::{Error, Options, RawClient, TxnClient, TxnError};
use strata_keys::memcomparable;
use strata_tests::{Cluster, DEADLINE, Finished, eventually_sync, strata};

fn command(cluster: &Cluster, args: &str) -> Finished {
    let (endpoints, timeout) = (cluster.endpoints_flag(), DEADLINE.as_secs());
    let line = format!("--endpoints {endpoints} --timeout {timeout} {args}");
    strata(&Vec::from_iter(line.split(' ')), b"")
}

fn json_of(cluster: &Cluster, args: &str) -> Value {
    let finished = command(cluster, &format!("{args} --format json")).expect(0);
    serde_json::from_str(&finished.stdout).unwrap()
}

#[tokio::test(flavor = "multi_thread")]
async fn keyspaces_are_isolated_from_creation_to_deletion() {
    let cluster = Cluster::start_stable().await;
    let run = |args: &str| command(&cluster, args).expect(0).stdout;
    let create = |name: &str| json_of(&cluster, &format!("keyspace create {name}"))["id"].clone();
    let ids = [create("one"), create("two")];
    let options = Options {
        operation_timeout: DEADLINE,
        attempt_timeout: DEADLINE,
        ..Options::default()
    };
    let raw = RawClient::connect(&cluster.endpoints(), options).await;
    let raw = raw.unwrap();
    let one = raw.scheduler().keyspace("one").await.unwrap();
    let txn = TxnClient::new(raw.scheduler().clone()).with_keyspace(one);
    let raw = raw.with_keyspace(one);

    // Split the region that holds the keyspace's raw keys, so that range calls have to decode a
    // region boundary.
    let middle = [&b"r"[..], &one.id().to_be_bytes()[1..], &b"m"[..]].concat();
    let middle = Bytes::from(memcomparable::encode(&middle));
    let region = raw.scheduler().region(&middle).await.unwrap().region;
    raw.admin()
        .split_region(region.id, &[middle])
        .await
        .unwrap();

    for kind in ["kv", "txn"] {
        run(&format!("{kind} put --keyspace one a {kind}"));
        run(&format!("{kind} put --keyspace one z 1"));
        run(&format!("{kind} put --keyspace two a 2"));
        let scan = |more: &str| run(&format!("{kind} scan --keyspace {more}"));
        assert_eq!(scan("one"), format!("a\t{kind}\nz\t1\n"));
        assert_eq!(scan("one --reverse --keys-only"), "z\na\n");
        assert_eq!(scan("two"), "a\t2\n");
        assert_eq!(scan("DEFAULT"), "");
        command(&cluster, &format!("{kind} get a")).expect(1);
    }
    raw.batch_put(vec![("n".into(), "3".into())], 0)
        .await
        .unwrap();
    // `n` is only a raw key, and `a` is also transactional.
    for (key, flag, start) in [
        ("n", "", "(keyspace one, raw) m"),
        ("a", " --txn", "(keyspace one, txn)"),
    ] {
        let find = format!("region find --keyspace one {key}{flag}");
        let id = json_of(&cluster, &find)["region_id"].clone();
        let why = json_of(&cluster, &format!("why --keyspace one {key}"));
        assert_eq!(why["region_id"], id);
        for table in [
            run(&find),
            run("region list"),
            run(&format!("region show {id}")),
        ] {
            let words = Vec::from_iter(table.split_whitespace()).join(" ");
            assert!(words.contains(&format!(" {id} {start} ")), "{table}");
        }
    }
    run("kv delete-range --keyspace one b y");
    let found = raw.batch_get(vec!["n".into(), "z".into()]).await.unwrap();
    assert_eq!(found, [(Bytes::from("z"), Bytes::from("1"))]);

    let directory = tempfile::tempdir().unwrap();
    let file = directory.path().join("rows.tsv");
    std::fs::write(&file, "b\t1\nc\t2\tnot-a-ttl\n").unwrap();
    let import = |flags: &str| {
        let args = format!("kv import {} --rows tsv {flags}", file.display());
        command(&cluster, &args).expect(3).stderr
    };
    for (flags, reason) in [
        ("--keyspace one", "line 2"),
        ("--resume", "began with --keyspace one"),
        ("--resume --keyspace two", "began with --keyspace one"),
        ("--resume --keyspace one", "line 2"),
    ] {
        let error = import(flags);
        assert!(error.contains(reason), "{flags}: {error}");
    }

    eventually_sync("every store to confirm the change", || {
        let disabled = json_of(&cluster, "keyspace disable one");
        anyhow::ensure!(disabled["unconfirmed_stores"] == json!([]), "{disabled}");
        Ok(())
    })
    .await;
    command(&cluster, "kv put --keyspace one a 4").expect(3);
    // The stores also refuse a client that looked up the keyspace before the keyspace was disabled.
    let put = raw.put(b"a", "4").await;
    assert!(matches!(put, Err(Error::Refused { .. })), "{put:?}");
    let put = txn.run(async |txn| txn.put(b"a", "4").await).await;
    assert!(matches!(put, Err(TxnError::Refused(_))), "{put:?}");

    run("keyspace delete one");
    let listed = json_of(&cluster, "keyspace list");
    let listed = listed.as_array().unwrap().iter();
    let listed: Value = listed
        .map(|row| json!([row["id"], row["name"], row["state"]]))
        .collect();
    assert_eq!(
        listed,
        json!([[0, "DEFAULT", "enabled"], [ids[1], "two", "enabled"]])
    );
    assert!(!ids.contains(&create("one")));
    for kind in ["kv", "txn"] {
        assert_eq!(run(&format!("{kind} scan --keyspace one")), "");
        assert_eq!(run(&format!("{kind} get --keyspace two a")), "2\n");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn bad_input_leaves_keyspaces_users_and_grants_unchanged() {
    let cluster = Cluster::start_stable().await;
    for args in [
        "keyspace create one",
        "user add shop",
        "user grant shop --prefix shop/",
    ] {
        command(&cluster, args).expect(0);
    }
    let version = || {
        json_of(&cluster, "auth status")["version"]
            .as_u64()
            .unwrap()
    };
    let before = version();
    for (args, code, reason) in [
        ("keyspace create a/b", 2, "ASCII letters"),
        ("keyspace disable other", 1, "does not exist"),
        ("keyspace disable DEFAULT", 3, "DEFAULT"),
        ("keyspace create one --id 9", 3, "already exists with ID"),
        ("keyspace delete other", 1, "does not exist"),
        ("keyspace delete one", 3, "disable"),
        ("kv put --keyspace other a 1", 3, "does not exist"),
        ("txn put --keyspace one --api v1 a 1", 2, "API v2"),
        ("user add a\tb", 2, "control characters"),
        ("user add shop --role admin", 3, "already has the role"),
        ("user remove other", 1, "does not exist"),
        ("user grant shop --prefix shop/a", 3, "overlaps"),
        ("user grant shop --prefix zz --hex", 2, "not hexadecimal"),
        ("user grant shop --keyspace other", 1, "does not exist"),
        ("user revoke shop --keyspace one", 1, "does not exist"),
        ("auth enable", 3, "store"),
    ] {
        let error = command(&cluster, args).expect(code).stderr;
        assert!(error.contains(reason), "{args}: {error}");
    }
    assert_eq!(version(), before);
    let grants = json!([{ "prefix": "shop/", "read_only": false }]);
    let users = json!([{ "name": "shop", "role": "client", "grants": grants }]);
    assert_eq!(json_of(&cluster, "user list"), users);
}
