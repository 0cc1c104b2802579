//! Continuous backups to a real S3 server (MinIO, on loopback), and to a disk that fills up.

use std::process::Command;

use strata_tests::{
    ClientProgram, Cluster, ClusterOptions, Finished, Repository, ReservedPort, SmallDisk,
    eventually_sync, has_tools, http_get, strata,
};
use tempfile::TempDir;

const BUCKET: &str = "backups";
const ACCESS_KEY: &str = "strata-test";
/// All secrets of these tests contain this text.
const SECRET: &str = "never-print-this";

struct Minio {
    process: Option<ClientProgram>,
    name: &'static str,
    port: ReservedPort,
    dir: TempDir,
}

impl Minio {
    /// Starts a server with an empty bucket. `name` is that of its output file.
    async fn start(name: &'static str) -> Self {
        let mut minio = Self {
            process: None,
            name,
            port: ReservedPort::any().unwrap(),
            dir: tempfile::tempdir().unwrap(),
        };
        std::fs::create_dir_all(minio.dir.path().join("data").join(BUCKET)).unwrap();
        minio.restart().await;
        minio
    }

    fn kill(&mut self) {
        self.process = None;
    }

    async fn restart(&mut self) {
        let (mut command, address) = (Command::new("minio"), self.port.address());
        command
            .args(["server", "--address", &address])
            .arg(self.dir.path().join("data"))
            .env_clear()
            .env("PATH", std::env::var_os("PATH").unwrap())
            .env("HOME", self.dir.path())
            .env("MINIO_ROOT_USER", ACCESS_KEY)
            .env("MINIO_ROOT_PASSWORD", SECRET)
            // It would otherwise contact its vendor, and open a console on all interfaces.
            .env("MINIO_UPDATE", "off")
            .env("MINIO_CALLHOME_ENABLE", "off")
            .env("MINIO_BROWSER", "off");
        self.process = Some(ClientProgram::start(self.name, command));
        eventually_sync("MinIO", || {
            let response = http_get(&address, "/minio/health/cluster")?;
            anyhow::ensure!(response.status == 200, "{response:?}");
            Ok(())
        })
        .await;
    }

    fn repository(&self, path: &str) -> Repository {
        Repository {
            location: format!("s3://{BUCKET}/{path}"),
            environment: vec![
                ("AWS_ACCESS_KEY_ID", ACCESS_KEY.into()),
                ("AWS_SECRET_ACCESS_KEY", SECRET.into()),
                ("AWS_REGION", "us-east-1".into()),
                (
                    "AWS_ENDPOINT_URL",
                    format!("http://{}", self.port.address()),
                ),
                ("AWS_ALLOW_HTTP", "true".into()),
            ],
            enter: Vec::new(),
        }
    }
}

async fn node() -> Cluster {
    let options = ClusterOptions {
        nodes: 1,
        ..ClusterOptions::default()
    };
    let cluster = Cluster::start_with(options).await;
    cluster.wait_bootstrapped().await;
    cluster
}

fn ok(cluster: &Cluster, line: &str) -> String {
    let endpoints = cluster.endpoints_flag();
    let line = format!("--endpoints {endpoints} --timeout 60 {line}");
    strata(&Vec::from_iter(line.split(' ')), b"")
        .expect(0)
        .stdout
}

/// Writes a raw and a transactional key.
fn write(cluster: &Cluster, key: &str) {
    ok(cluster, &format!("kv put {key} raw"));
    ok(cluster, &format!("txn put --api v2 {key} committed"));
}

/// Checks that a restore into a new cluster yields exactly these calls of [`write`].
async fn check_restore(repository: &Repository, flags: &str, keys: &[&str]) {
    let (target, line) = (node().await, format!("restore {flags}"));
    repository.run(&target, "verify").expect(0);
    repository.run(&target, &line).expect(0);
    for (scan, value) in [("kv scan", "raw"), ("txn scan --api v2", "committed")] {
        let expected = Vec::from_iter(keys.iter().flat_map(|key| [*key, value]));
        let found = ok(&target, scan);
        assert_eq!(Vec::from_iter(found.split_whitespace()), expected);
    }
}

#[track_caller]
fn assert_refused(done: Finished, reason: &str) {
    assert!(!format!("{done:?}").contains(SECRET), "{done:?}");
    assert!(done.stderr.contains(reason), "{done:?}");
    done.expect(3);
}

#[tokio::test(flavor = "multi_thread")]
async fn s3_backup_continues_after_the_server_restarts() {
    if !has_tools("S3", &["minio"]) {
        return;
    }
    let (mut minio, cluster) = tokio::join!(Minio::start("minio-restart"), node());
    let repository = minio.repository("site/one");
    write(&cluster, "a");
    let mut follower = repository.follow(&cluster);
    let early = *repository.wait_current(&cluster).await.end();

    assert!(!follower.output().contains("warning: "));
    minio.kill();
    write(&cluster, "b");
    follower.wait_for("warning: ").await;
    write(&cluster, "c");
    minio.restart().await;
    repository.wait_current(&cluster).await;
    follower.stop().await;
    assert!(!follower.output().contains(SECRET));
    drop(cluster);

    check_restore(&repository, &format!("--at {early}"), &["a"]).await;
    check_restore(&repository, "", &["a", "b", "c"]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn s3_repository_keeps_one_of_two_followers() {
    if !has_tools("S3", &["minio"]) {
        return;
    }
    let (minio, cluster) = tokio::join!(Minio::start("minio-followers"), node());
    let repository = minio.repository("contested");
    let mut survivor = repository.follow(&cluster);
    // The first rival competes for an empty repository, and the second for one that is in use.
    for key in ["a", "b"] {
        let mut rival = repository.follow(&cluster);
        write(&cluster, key);
        let code = eventually_sync("a follower to exit", || {
            std::mem::swap(&mut survivor, &mut rival);
            rival.exit_code().ok_or("both run")
        });
        assert_eq!(code.await, 3);
        assert!(rival.output().contains("another follower"));
        repository.wait_current(&cluster).await;
    }
    let stranger = repository.run(&node().await, "follow --once");
    assert_refused(stranger, "belongs to cluster");
    write(&cluster, "c");
    repository.wait_current(&cluster).await;
    survivor.kill();
    check_restore(&repository, "", &["a", "b", "c"]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn s3_single_backups_expire_and_errors_reveal_no_secret() {
    if !has_tools("S3", &["minio"]) {
        return;
    }
    let (minio, cluster) = tokio::join!(Minio::start("minio-once"), node());
    // One path is a prefix of the other.
    let [repository, neighbour] = ["nightly", "nightly-2"].map(|path| minio.repository(path));
    for (key, repository) in [("a", &repository), ("b", &neighbour), ("c", &repository)] {
        write(&cluster, key);
        let done = repository.run(&cluster, "follow --once").expect(0);
        assert!(!format!("{done:?}").contains(SECRET), "{done:?}");
    }

    let log = minio
        .dir
        .path()
        .join("data")
        .join(BUCKET)
        .join("nightly/log");
    let objects = log.read_dir().unwrap().map(|entry| entry.unwrap().path());
    let oldest = objects.min().unwrap();
    eventually_sync("the oldest object to expire", || {
        let done = repository
            .run(&cluster, "follow --once --retain 1s")
            .expect(0);
        (!oldest.exists()).then_some(()).ok_or(done)
    })
    .await;

    for variable in ["AWS_SECRET_ACCESS_KEY", "AWS_SESSION_TOKEN"] {
        let mut wrong = repository.clone();
        let secret = format!("wrong-{SECRET}");
        wrong.environment.push((variable, secret));
        for line in ["follow --once", "status", "verify", "restore"] {
            assert_refused(wrong.run(&cluster, line), &repository.location);
        }
    }
    let mut locked_out = repository.clone();
    let unknown = ("AWS_ACCESS_KEY_ID", "revoked".into());
    locked_out.environment.push(unknown);
    // The cluster knows the repository by its location.
    locked_out.run(&cluster, "release").expect(0);
    let mut absent = repository.clone();
    absent.location = "s3://absent/nightly".into();
    assert_refused(absent.run(&cluster, "follow --once"), &absent.location);

    check_restore(&repository, "", &["a", "b", "c"]).await;
    check_restore(&neighbour, "", &["a", "b"]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn full_repository_stays_restorable_and_catches_up() {
    let (cluster, dir) = (node().await, tempfile::tempdir().unwrap());
    let disk = SmallDisk::mount(dir.path(), 16 << 20);
    let mut repository = Repository::in_dir(&dir.path().join("repository"));
    repository.enter = disk.enter();
    write(&cluster, "a");
    let mut follower = repository.follow(&cluster);
    repository.wait_current(&cluster).await;

    disk.fill_leaving(0);
    follower.wait_for("No space left on device").await;
    write(&cluster, "b");
    check_restore(&repository, "", &["a"]).await;

    disk.empty();
    repository.wait_current(&cluster).await;
    follower.stop().await;
    check_restore(&repository, "", &["a", "b"]).await;
}
