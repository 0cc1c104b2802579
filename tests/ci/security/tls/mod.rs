//! Clusters with TLS, and the migration of a running cluster to TLS.

mod api_v1;
mod certificates;
mod common_names;
mod isolation;
mod issuing;
mod ordinary_use;
mod recipe;
mod slow_resolver;
mod strangers;

use nix::sys::signal::Signal;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use strata_client::{CertificateFiles, RawClient, Security};
use strata_tests::tls_flags;
use strata_tests::{
    Cluster, ClusterOptions, DEADLINE, eventually, eventually_sync, http_get, strata,
};

use strata_tests::Up;

/// Puts and gets keys sequentially until it is stopped, and fails on the first error.
struct Load {
    stop: Arc<AtomicBool>,
    done: Arc<AtomicU64>,
    task: tokio::task::JoinHandle<()>,
}

impl Load {
    fn begin(client: RawClient, prefix: &'static str) -> Self {
        let (stop, done) = (Arc::<AtomicBool>::default(), Arc::<AtomicU64>::default());
        let (stopped, count) = (stop.clone(), done.clone());
        let task = tokio::spawn(async move {
            while !stopped.load(Ordering::Relaxed) {
                let number = count.load(Ordering::Relaxed);
                // The first character spreads the keys over the regions.
                let key = format!("{}{prefix}{number}", (number % 256) as u8 as char);
                client.put(key.as_bytes(), key.clone()).await.unwrap();
                let read = client.get(key.as_bytes()).await.unwrap();
                assert_eq!(read.as_deref(), Some(key.as_bytes()));
                count.fetch_add(1, Ordering::Relaxed);
            }
        });
        Self { stop, done, task }
    }

    /// Waits until the load has completed more operations.
    async fn wait_for_progress(&self) {
        let before = self.done.load(Ordering::Relaxed);
        eventually("the load to make progress", || async {
            assert!(!self.task.is_finished(), "the load has failed");
            match self.done.load(Ordering::Relaxed) {
                now if now > before + 10 => Ok(()),
                now => Err(now),
            }
        })
        .await;
    }

    async fn end(self) {
        self.stop.store(true, Ordering::Relaxed);
        self.task.await.unwrap();
    }
}

async fn restart(cluster: &mut Cluster, id: u64) {
    cluster.stop(id, Signal::SIGTERM).await;
    cluster.start_node(id);
    cluster.wait_ready().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn running_cluster_migrates_to_tls_node_by_node() {
    let mut cluster = Cluster::start().await;
    let plain = Load::begin(cluster.client().await, "plain");
    for id in cluster.ids() {
        cluster.secure_node(id, "on");
        restart(&mut cluster, id).await;
        plain.wait_for_progress().await;
    }
    // During the transition, clients can switch to TLS at any time.
    let security = Arc::new(Security::read(cluster.certificates()).unwrap());
    cluster.security = Some(security);
    let secure = Load::begin(cluster.client().await, "secure");
    secure.wait_for_progress().await;
    plain.wait_for_progress().await;
    plain.end().await;
    for id in cluster.ids() {
        cluster.secure_node(id, "off");
        restart(&mut cluster, id).await;
        secure.wait_for_progress().await;
    }
    secure.end().await;
    let client = cluster.client().await;
    assert_eq!(client.get(b"\0plain0").await.unwrap().unwrap(), "\0plain0");
    // A client that connects without TLS is refused, and the response explains why.
    let page = http_get(&cluster.address(1), "/healthz").unwrap();
    assert_eq!(page.status, 403);
    assert!(page.body.contains("only TLS connections"), "{page:?}");
    assert!(!cluster.output(1).contains("rejected by a remote store"));
}

#[tokio::test(flavor = "multi_thread")]
async fn published_rust_client_and_cli_work_over_tls() {
    let options = ClusterOptions {
        tls: true,
        ..ClusterOptions::default()
    };
    let cluster = Cluster::start_with(options.stable()).await;
    let files = cluster.certificates_of("shop");
    let config = cluster.tikv_config("shop");
    let client = tikv_client::RawClient::new_with_config(cluster.endpoints(), config);
    let client = client.await.unwrap();
    client.put("k".to_owned(), "v").await.unwrap();
    assert_eq!(client.get("k".to_owned()).await.unwrap().unwrap(), b"v");

    let endpoints = cluster.endpoints_flag();
    let flags = tls_flags(&files);
    let secured = |args: &[&str]| {
        let flags: Vec<&str> = flags.iter().map(String::as_str).collect();
        let all = [&["--endpoints", &*endpoints], &flags[..], args].concat();
        strata(&all, b"").expect(0).stdout
    };
    assert_eq!(secured(&["kv", "get", "k"]), "v\n");
    assert!(secured(&["status"]).contains(&cluster.address(2)));
    secured(&["region", "show", "2"]);
    let plain = [
        "--endpoints",
        &*endpoints,
        "--timeout",
        "1",
        "kv",
        "get",
        "k",
    ];
    // Retry until the error gives the reason. Every attempt must fail, but a slow node may not send
    // the reason before the timeout.
    eventually_sync("the reason for the refusal", || {
        let refused = strata(&plain, b"").expect(3).stderr;
        refused
            .contains("only TLS connections")
            .then_some(())
            .ok_or(refused)
    })
    .await;
    let half = [&["--endpoints", &*endpoints, "--ca-path", "x"], &plain[2..]].concat();
    let refused = strata(&half, b"").expect(2).stderr;
    assert!(refused.contains("--key-path"), "{refused}");
}

#[tokio::test(flavor = "multi_thread")]
async fn emptied_node_that_the_cluster_rejects_serves_only_probes_and_metrics() {
    let options = ClusterOptions {
        tls: true,
        ..ClusterOptions::default()
    };
    let mut cluster = Cluster::start_with(options).await;
    cluster.kill(1);
    std::fs::remove_dir_all(&cluster.spec(1).dir).unwrap();
    cluster.start_node(1);
    for path in ["/", "/nodes/2", "/why", "/config", "/status"] {
        wait_for_page(&cluster, path, "rejects this node").await;
    }
    assert_eq!(cluster.page(1, "/metrics").unwrap().status, 200);
    let health = cluster.page(1, "/healthz").unwrap();
    assert!(health.body.contains("waiting for stores"), "{health:?}");
    assert_eq!(cluster.page(2, "/why").unwrap().status, 200);
    // The rejected node is the client's first endpoint.
    let client = cluster.client().await;
    eventually("a write", || client.put(b"k", "v")).await;

    // Two emptied nodes accept each other.
    cluster.kill_all();
    for id in [1, 2] {
        std::fs::remove_dir_all(&cluster.spec(id).dir).unwrap();
        cluster.start_node(id);
    }
    wait_for_page(&cluster, "/healthz", "waiting for stores [3]").await;
    cluster.start_node(3);
    wait_for_page(&cluster, "/why", "rejects this node").await;
}

async fn wait_for_page(cluster: &Cluster, path: &str, text: &str) {
    eventually_sync(text, || {
        let page = cluster.page(1, path)?;
        anyhow::ensure!(page.status == 503 && page.body.contains(text), "{page:?}");
        Ok(())
    })
    .await;
}

/// `strata up` prints the flags that clients need, and reuses its certificates when it is started
/// again. Its CA issues certificates for further users.
#[test]
fn strata_up_with_tls_prints_the_flags_that_clients_need() {
    let dir = tempfile::tempdir().unwrap();
    for (word, value) in [("put", "1"), ("get", "")] {
        let up = Up::start_in(dir.path(), 6, &["--tls"]);
        let said = up
            .lines
            .iter()
            .find_map(|line| line.strip_prefix("clients need "));
        let said = said
            .expect("a line for clients")
            .split(", or")
            .next()
            .unwrap();
        let endpoints = up.endpoints.join(",");
        let args = ["--endpoints", &endpoints, "kv", word, "k", value];
        let args = args.into_iter().filter(|word| !word.is_empty());
        let args: Vec<&str> = said.split(' ').chain(args).collect();
        let printed = strata(&args, b"").expect(0).stdout;
        assert!(word == "put" || printed == "1\n", "{printed:?}");
        let tls = std::path::Path::new(args[1]).ancestors().nth(2).unwrap();
        let user = format!("user-{word}");
        strata(
            &["cert", "user", &user, "--dir", tls.to_str().unwrap()],
            b"",
        )
        .expect(0);
        let flags = tls_flags(&CertificateFiles {
            ca: tls.join("ca.pem"),
            certificate: tls.join(format!("{user}.pem")),
            key: tls.join(format!("{user}.key")),
        });
        let mut args = vec!["--endpoints", &endpoints, "kv", "get", "k"];
        args.extend(flags.iter().map(String::as_str));
        let refused = strata(&args, b"").expect(3);
        assert!(refused.stderr.contains("does not exist"), "{refused:?}");
        for change in [format!("add {user}"), format!("grant {user} --prefix k")] {
            let line = format!("{said} --endpoints {endpoints} user {change}");
            strata(&Vec::from_iter(line.split(' ')), b"").expect(0);
        }
        assert_eq!(strata(&args, b"").expect(0).stdout, "1\n");
        up.stop();
    }
}
