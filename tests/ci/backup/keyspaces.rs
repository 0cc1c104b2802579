//! Tests that archives carry keyspaces, users and grants.

use strata_proto::keyspacepb::KeyspaceState;
use strata_proto::stratapb::change_keyspace_request::Action;
use strata_proto::stratapb::{AccessPolicy, ChangeKeyspaceRequest};

use super::*;

/// Runs a command that must succeed. Its arguments are separated by spaces.
fn command(cluster: &Cluster, line: &str) {
    run(cluster, &Vec::from_iter(line.split(' ')), b"").expect(0);
}

/// Creates a keyspace with one raw and one transactional key.
async fn fill_keyspace(client: &RawClient, name: &str) {
    let request = ChangeKeyspaceRequest {
        action: Action::Create.into(),
        name: name.to_owned(),
        id: None,
    };
    let admin = client.admin();
    let created = eventually("a keyspace", || admin.change_keyspace(request.clone())).await;
    let [_, high, middle, low] = created.keyspace.unwrap().id.to_be_bytes();
    let key = |mode: u8| [mode, high, middle, low, b'k'];
    load(client, RawSpace::RawV2, &key(b'r'), name.to_owned(), 0).await;
    let txn = transactions(client, ApiVersion::V2AllKeyspaces);
    commit(&txn, &key(b'x'), name.to_owned()).await;
}

async fn policy(client: &RawClient) -> AccessPolicy {
    let admin = client.admin();
    let response = eventually("the policy", || admin.access(false)).await;
    response.policy.unwrap()
}

async fn keyspaces(client: &RawClient) -> Vec<(u32, KeyspaceState, String)> {
    let keyspaces = policy(client).await.keyspaces.into_iter();
    keyspaces
        .map(|known| (known.id, known.state(), known.name))
        .collect()
}

#[tokio::test(flavor = "multi_thread")]
async fn restore_recreates_keyspaces_and_adds_users_only_on_request() {
    let mut source = one_node().await;
    let original = source.client().await;
    // The restored cluster must keep the ID of this deleted keyspace reserved.
    for action in ["create", "disable", "delete"] {
        command(&source, &format!("keyspace {action} paused"));
    }
    fill_keyspace(&original, "shop").await;
    fill_keyspace(&original, "paused").await;
    command(&source, "keyspace disable paused");
    command(&source, "user add app");
    command(&source, "user grant app --keyspace shop");
    command(&source, "user grant app --prefix app/ --read-only");
    let (whole, shop) = (
        archive_of(&source, &[]),
        archive_of(&source, &["--keyspace", "shop"]),
    );
    let counts =
        |summary: Value| ["keyspaces", "users", "grants", "keys"].map(|key| summary[key].clone());
    let verified = json(&source, &["backup", "verify", "-"], &shop);
    assert_eq!(verified["keyspace"], "shop");
    assert_eq!(counts(verified), [1, 1, 1, 2]);
    assert_fails(
        run(
            &source,
            &["backup", "create", "-", "--keyspace", "unknown"],
            b"",
        ),
        "does not exist",
    );

    let target = one_node().await;
    let copy = target.client().await;
    let restored = run(&target, &["backup", "restore", "-"], &whole).expect(0);
    for hint in ["--users-only", "access control is off"] {
        assert!(restored.stderr.contains(hint), "{restored:?}");
    }
    assert_eq!(keyspaces(&copy).await, keyspaces(&original).await);
    assert_eq!(keyspaces(&copy).await[0].1, KeyspaceState::Tombstone);
    assert!(policy(&copy).await.users.is_empty());
    let added = json(&target, &["backup", "restore", "-", "--users-only"], &whole);
    assert_eq!(added["added_users"], 1);
    let access = policy(&copy).await;
    assert_eq!(
        access.users[0].grants,
        policy(&original).await.users[0].grants
    );
    assert!(!access.enabled);

    // A restore recreates a deleted keyspace with its original ID and its grant. This works even
    // though the target cluster already holds other data.
    command(&target, "keyspace disable shop");
    let restore = ["backup", "restore", "-", "--users"];
    assert_fails(run(&target, &restore, &shop), "it is disabled");
    command(&target, "keyspace delete shop");
    assert_eq!(json(&target, &restore, &shop)["added_grants"], 1);
    assert_eq!(keyspaces(&copy).await, keyspaces(&original).await);
    assert_eq!(
        dump(&copy, RawSpace::RawV2).await,
        dump(&original, RawSpace::RawV2).await
    );

    source.kill_all();
    let directory = tempfile::tempdir().unwrap();
    let file = directory.path().join("rescued.strata");
    salvage(&file, &[&source.spec(1).dir]).expect(0);
    let verified = json(&target, &["backup", "verify", text(&file)], b"");
    assert_eq!(counts(verified), [2, 1, 2, 4]);
}

#[tokio::test(flavor = "multi_thread")]
async fn restore_is_refused_if_old_mvcc_versions_exist_under_a_keyspace_id() {
    let source = one_node().await;
    let original = source.client().await;
    fill_keyspace(&original, "first").await;
    fill_keyspace(&original, "second").await;
    let archive = archive_of(&source, &[]);

    let target = one_node().await;
    let copy = target.client().await;
    let txn = transactions(&copy, ApiVersion::V2AllKeyspaces);
    let key: &[u8] = b"x\0\0\x02k";
    commit(&txn, key, "deleted").await;
    eventually("a deletion", || txn.run(async |txn| txn.delete(key).await)).await;
    let refused = run(&target, &["backup", "restore", "-"], &archive);
    assert!(!refused.stderr.contains("incomplete"), "{refused:?}");
    assert_fails(refused, "cannot take ID 2");
    assert!(keyspaces(&copy).await.is_empty());
}

#[tokio::test(flavor = "multi_thread")]
async fn backup_skips_keyspaces_created_while_it_runs_and_fails_if_one_is_deleted() {
    let cluster = one_node().await;
    let client = cluster.client().await;
    commit_bulk(&transactions(&client, ApiVersion::V1)).await;
    fill_keyspace(&client, "early").await;
    let mut backup = start(&cluster, &["backup", "create", "-"]);
    let (mut output, mut archive) = (backup.take_stdout(), vec![0]);
    output.read_exact(&mut archive).unwrap();

    fill_keyspace(&client, "late").await;
    output.read_to_end(&mut archive).unwrap();
    backup.wait().expect(0);
    let verified = json(&cluster, &["backup", "verify", "-"], &archive);
    assert_eq!(verified["keyspaces"], 1);
    assert_eq!(verified["spaces"]["raw_v2"]["keys"], 1);

    let mut backup = start(&cluster, &["backup", "create", "-"]);
    let (mut output, mut archive) = (backup.take_stdout(), vec![0]);
    output.read_exact(&mut archive).unwrap();
    command(&cluster, "keyspace disable early");
    command(&cluster, "keyspace delete early");
    output.read_to_end(&mut archive).unwrap();
    assert_fails(backup.wait(), "\"early\" does not exist");
    run(&cluster, &["backup", "verify", "-"], &archive).expect(3);
}

#[tokio::test(flavor = "multi_thread")]
async fn salvaged_keyspace_without_a_name_is_restored_into_the_keyspace_with_the_same_id() {
    let mut source = one_node().await;
    let client = source.client().await;
    load(&client, RawSpace::RawV2, b"r\0\0\x07k", "v".to_owned(), 0).await;
    let archive = archive_of(&source, &[]);
    source.kill_all();
    let directory = tempfile::tempdir().unwrap();
    let file = directory.path().join("rescued.strata");
    let salvaged = salvage(&file, &[&source.spec(1).dir]).expect(0);
    assert!(
        salvaged.stderr.contains("without a name (7)"),
        "{salvaged:?}"
    );

    let target = one_node().await;
    command(&target, "keyspace create shop --id 7");
    // If the restore reads the archive from a pipe, it detects the conflicting keyspace only after
    // it has started.
    let refused = run(&target, &["backup", "restore", "-"], &archive);
    assert_fails(refused, "strata backup abandon");
    command(&target, "backup abandon");
    let restore = ["backup", "restore", text(&file), "--allow-salvaged"];
    run(&target, &restore, b"").expect(0);
    command(&target, "kv get --keyspace shop k");
}
