//! Tests the client against servers that send incorrect or unfamiliar responses.
//!
//! Whatever a server sends, an operation must finish in time with a value or a one-line error. It
//! must not panic, loop forever, or send more requests than its backoff allows.

mod failover;
mod honest;
mod liar;
mod lies;
mod other_cluster;

use bytes::Bytes;
use honest::{CLUSTER, found, header, region};
use liar::{Liar, Reply};
use parking_lot::Mutex;
use prost::Message;
use std::future::Future;
use std::sync::Arc;
use std::time::Duration;
use strata_client::clerk::Clerk;
use strata_client::{Error, Options, RawClient, Result, Scan, Timestamps};
use strata_mutator::Mutator;
use strata_proto::{errorpb, kvrpcpb, metapb, pdpb};
use tonic::{Code, Status};

/// Operation timeout in these tests.
const OPERATION_TIME: Duration = Duration::from_millis(120);
/// Time after which an operation is considered to hang.
const HANG_TIMEOUT: Duration = Duration::from_secs(20);

fn options() -> Options {
    Options {
        operation_timeout: OPERATION_TIME,
        attempt_timeout: Duration::from_millis(40),
        pause_min: Duration::from_millis(2),
        pause_max: Duration::from_millis(10),
        seed: 1,
        ..Options::default()
    }
}

/// gRPC paths of scheduler and store calls.
const GET_REGION: &str = "/pdpb.PD/GetRegion";

const GET_PREVIOUS: &str = "/pdpb.PD/GetPrevRegion";
const GET_MEMBERS: &str = "/pdpb.PD/GetMembers";
const RAW_SCAN: &str = "/tikvpb.Tikv/RawScan";

/// Starts a server that responds correctly, except where `lie` overrides the response.
async fn server(lie: impl Fn(&str, Bytes) -> Option<Reply> + Send + Sync + 'static) -> Liar {
    Liar::start(move |own, path, request| {
        let lie = lie(path, request.clone());
        lie.unwrap_or_else(|| Reply::Respond(honest::response(own, path, request)))
    })
    .await
}

async fn client(server: &Liar) -> RawClient {
    RawClient::connect(&[&server.address], options())
        .await
        .unwrap()
}

/// Awaits an operation, and panics if it hangs.
async fn finishes<T>(operation: impl Future<Output = T>) -> T {
    let ended = tokio::time::timeout(HANG_TIMEOUT, operation).await;
    ended.unwrap_or_else(|_| panic!("still running after {HANG_TIMEOUT:?}"))
}

fn check_line(error: &Error) {
    let line = error.to_string();
    assert!(
        !line.is_empty() && line.len() < 4_000,
        "{} bytes",
        line.len()
    );
    assert!(!line.chars().any(char::is_control), "{line:?}");
}

fn everything() -> Scan {
    Scan::default()
}

fn backwards() -> Scan {
    Scan {
        reverse: true,
        ..Scan::default()
    }
}

/// Checks that a successful scan returned its pairs in order, in range and within the limit.
fn check_scan(scan: &Scan, response: &Result<Vec<(Bytes, Bytes)>>) {
    let Ok(pairs) = response else { return };
    assert!(pairs.len() <= scan.limit.unwrap_or(usize::MAX));
    let in_order = |two: &[(Bytes, Bytes)]| (two[0].0 < two[1].0) != scan.reverse;
    assert!(pairs.windows(2).all(in_order), "{pairs:?}");
    let within = |key: &Bytes| *key >= scan.start && (scan.end.is_empty() || *key < scan.end);
    assert!(pairs.iter().all(|(key, _)| within(key)), "{pairs:?}");
}

/// Runs one randomly chosen operation. It may succeed or fail, but it must finish.
async fn operate(mutator: &mut Mutator, client: &RawClient, clerk: &mut Clerk) -> Result<()> {
    let key = vec![b'a' + (mutator.number() % 26) as u8];
    let keys: Vec<Bytes> = (b'a'..=b'z').map(|letter| vec![letter].into()).collect();
    let scheduler = client.scheduler();
    match mutator.number() % 18 {
        0 => client.get(&key).await.map(drop),
        1 => client.put(&key, "v").await,
        2 => client.delete(&key).await,
        3 => client.compare_and_swap(&key, None, "v").await.map(drop),
        4 => client.ttl(&key).await.map(drop),
        5 => client.batch_get(keys).await.map(drop),
        6 => {
            let pairs = keys.into_iter().map(|key| (key.clone(), key));
            client.batch_put(pairs.collect(), 0).await
        }
        7 => client.batch_delete(keys).await,
        8 => client.delete_range(b"c", b"s").await,
        9 => client.checksum(&key, b"").await.map(drop),
        10 => {
            let scan = Scan {
                start: key.into(),
                limit: mutator.one_in(2).then_some(5),
                reverse: mutator.one_in(2),
                ..Scan::default()
            };
            let response = client.scan(scan.clone()).await;
            check_scan(&scan, &response);
            response.map(drop)
        }
        11 => clerk.append(&key, "v").await,
        12 => clerk.compare_and_swap(&key, None, "v").await.map(drop),
        13 => scheduler.all_regions().await.map(drop),
        14 => Timestamps::new(scheduler).take(3).await.map(drop),
        15 => client.admin().status().await.map(drop),
        16 => client.admin().transfer_leader(2, honest::STORE).await,
        _ => client.admin().scheduling().await.map(drop),
    }
}

/// Randomly keeps, corrupts or replaces a correct response.
fn damage(mutator: &mut Mutator, honest: Vec<u8>) -> Reply {
    match mutator.number() % 12 {
        0..4 => Reply::Respond(honest),
        4 => Reply::Respond(mutator.noise(60)),
        5 => Reply::Respond(region_error(mutator)),
        6 if mutator.one_in(4) => Reply::Hang,
        7 => {
            let code = Code::from_i32((mutator.number() % 20) as i32);
            Reply::Refuse(Status::new(code, mutator.text(&["one\ntwo", "\u{1b}[2J"])))
        }
        _ => Reply::Respond(mutator.message(&honest)),
    }
}

/// Returns whether a response names an address other than the mock server's own. Such a response
/// must not be sent, because the client would dial the address, which could belong to anyone.
fn names_another_server(own: &str, path: &str, bytes: &[u8]) -> bool {
    let addresses: Vec<String> = match path {
        GET_MEMBERS => {
            let response = pdpb::GetMembersResponse::decode(bytes).unwrap_or_default();
            let members = response.members.into_iter().chain(response.leader);
            members.flat_map(|member| member.client_urls).collect()
        }
        "/pdpb.PD/GetStore" => {
            let response = pdpb::GetStoreResponse::decode(bytes).unwrap_or_default();
            response
                .store
                .into_iter()
                .map(|store| store.address)
                .collect()
        }
        _ => Vec::new(),
    };
    let is_own = |address: &String| address.trim_start_matches("http://") == own;
    addresses
        .iter()
        .any(|address| !address.is_empty() && !is_own(address))
}

/// Builds a response with a random region error. It is valid for any raw call, because all raw
/// responses use the same field number for the region error.
fn region_error(mutator: &mut Mutator) -> Vec<u8> {
    let some = |mutator: &mut Mutator| mutator.one_in(4);
    let index = (mutator.number() % 3) as usize;
    let strange = metapb::Peer {
        id: mutator.number(),
        store_id: mutator.number(),
        ..Default::default()
    };
    let mut other = region(index);
    other.region_epoch = some(mutator).then(|| metapb::RegionEpoch {
        conf_ver: mutator.near(1),
        version: mutator.near(5),
    });
    if some(mutator) {
        std::mem::swap(&mut other.start_key, &mut other.end_key);
    }
    let error = errorpb::Error {
        message: mutator.text(&["a\nb", "no"]),
        not_leader: some(mutator).then(|| errorpb::NotLeader {
            region_id: mutator.number(),
            leader: some(mutator).then_some(strange),
        }),
        epoch_not_match: some(mutator).then(|| errorpb::EpochNotMatch {
            current_regions: vec![other; (mutator.number() % 3) as usize],
        }),
        server_is_busy: some(mutator).then(|| errorpb::ServerIsBusy {
            backoff_ms: mutator.number(),
            ..Default::default()
        }),
        undetermined_result: mutator.one_in(10).then(Default::default),
        store_not_match: some(mutator).then(Default::default),
        ..Default::default()
    };
    let response = kvrpcpb::RawGetResponse {
        region_error: Some(error),
        ..Default::default()
    };
    let encoded = response.encode_to_vec();
    match mutator.one_in(3) {
        true => mutator.message(&encoded),
        false => encoded,
    }
}

/// Runs random operations against a dedicated server. Returns how many succeeded and how many
/// failed.
async fn case(seed: u64) -> (u64, u64) {
    let lies = Arc::new(Mutex::new(Mutator::new(seed)));
    let connected = Arc::new(std::sync::atomic::AtomicBool::new(false));
    let begun = connected.clone();
    let server = Liar::start(move |own, path, request| {
        let honest = honest::response(own, path, request);
        match begun.load(std::sync::atomic::Ordering::Relaxed) {
            true => match damage(&mut lies.lock(), honest) {
                Reply::Respond(bytes) if names_another_server(own, path, &bytes) => {
                    Reply::Respond(Vec::new())
                }
                damaged => damaged,
            },
            false => Reply::Respond(honest),
        }
    })
    .await;
    let client = client(&server).await;
    connected.store(true, std::sync::atomic::Ordering::Relaxed);
    let mut clerk = Clerk::new(client.clone());
    let mut mutator = Mutator::new(!seed);
    let (mut succeeded, mut failed) = (0, 0);
    for _ in 0..6 {
        let before = server.requests();
        let outcome = finishes(operate(&mut mutator, &client, &mut clerk)).await;
        let sent = server.requests() - before;
        assert!(
            sent < 1_500,
            "seed {seed}: {sent} requests of one operation"
        );
        match outcome {
            Ok(()) => succeeded += 1,
            Err(error) => {
                failed += 1;
                check_line(&error);
            }
        }
    }
    (succeeded, failed)
}

/// Checks that operations always finish when responses are randomly corrupted. Cases run
/// concurrently, because they spend most of their time backing off.
#[tokio::test(start_paused = true)]
async fn fuzz_server_responses() {
    const CONCURRENCY: usize = 16;
    crate::clock::drive();
    let seeds = strata_mutator::seeds("answers of servers", 240);
    let (mut succeeded, mut failed) = (0, 0);
    for some in seeds.chunks(CONCURRENCY) {
        let run = |seed: &u64| (*seed, tokio::spawn(case(*seed)));
        let running: Vec<_> = some.iter().map(run).collect();
        for (seed, case) in running {
            let ended = case.await;
            let (one, other) = ended.unwrap_or_else(|_| panic!("repeat it with FUZZ_SEED={seed}"));
            succeeded += one;
            failed += other;
        }
    }
    if strata_mutator::is_whole_run() {
        assert!(
            succeeded > 300 && failed > 200,
            "{succeeded} succeeded, {failed} failed"
        );
    }
}
