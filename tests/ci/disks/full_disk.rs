//! What applications see while the disk is full.

use std::io::{Read, Write};
use std::net::TcpStream;
use std::time::Duration;

use strata_client::txn::LockError;
use strata_client::{Refusal, TxnClient};
use strata_tests::{Cluster, ClusterOptions, SmallDisk, eventually, eventually_sync};

const MIB: u64 = 1 << 20;
const HOUR: Duration = Duration::from_secs(3600);

fn http_put(cluster: &Cluster, route: &str) -> String {
    let mut stream = TcpStream::connect(cluster.address(1)).unwrap();
    let headers = "host: localhost\r\nconnection: close\r\ncontent-length: 1";
    write!(stream, "PUT /api/{route}/k HTTP/1.1\r\n{headers}\r\n\r\nv").unwrap();
    let mut response = String::new();
    stream.read_to_string(&mut response).unwrap();
    response
}

#[tokio::test(flavor = "multi_thread")]
async fn full_disk_refuses_values_with_507_but_releases_locks() {
    if !SmallDisk::is_available() {
        return;
    }
    let options = ClusterOptions {
        nodes: 1,
        ..ClusterOptions::default()
    };
    let options = options
        .with("STRATA_STORE_RESERVE_SPACE", "32MiB")
        .with("STRATA_STORE_SPACE_CHECK_INTERVAL", "50ms");
    let mut cluster = Cluster::prepare(options.stable());
    let disk = SmallDisk::mount(&cluster.spec(1).dir, 256 * MIB);
    cluster.spec_mut(1).enter = disk.enter();
    cluster.start_all();
    cluster.wait_ready().await;
    let raw = cluster.client().await;
    let (admin, client) = (raw.admin(), TxnClient::new(raw.scheduler().clone()));
    eventually("the HTTP API", || admin.set_http_api(true)).await;
    let token = eventually("the lock", || client.acquire_lock(b"job", "a", HOUR)).await;

    disk.fill_leaving(24 * MIB);
    for route in ["kv", "txn"] {
        eventually_sync("a refusal", || {
            let response = http_put(&cluster, route);
            assert!(!response.starts_with("HTTP/1.1 400"), "{response}");
            let is_refused = response.starts_with("HTTP/1.1 507") && response.contains("disk-full");
            is_refused.then_some(()).ok_or(response)
        })
        .await;
    }
    let is_full = |error| matches!(error, LockError::Txn(error) if error.refusal() == Some(Refusal::DiskFull));
    assert!(
        client
            .renew_lock(b"job", token, HOUR)
            .await
            .is_err_and(is_full)
    );
    client.release_lock(b"job", token).await.unwrap();
    assert!(
        client
            .acquire_lock(b"job", "b", HOUR)
            .await
            .is_err_and(is_full)
    );

    disk.resize(512 * MIB);
    eventually("the next holder", || client.acquire_lock(b"job", "b", HOUR)).await;
}
