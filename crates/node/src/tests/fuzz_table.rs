//! Fuzzes the handler of every row in the table of RPCs, with generated messages.
//!
//! Some of these calls change the cluster, so the node need not serve keys afterwards. But each
//! call must get a response, and nothing may panic.

use prost::Message;
use strata_mutator::Mutator;
use strata_mutator::example::{Kept, example};
use strata_mutator::wire::{self, Field, Value};
use strata_proto::metapb::Store;
use strata_proto::rpc::{self, Method, Rpc};
use strata_proto::stratapb::store_transport_client::StoreTransportClient;
use strata_proto::stratapb::{JoinRequest, MovePeerRequest};
use strata_storage::bootstrap::token_hash;
use tonic::Code;

use super::fuzz::{RESPONSE_TIME, call, damaged};
use super::*;

/// Number of calls of each RPC, unless `FUZZ_CASES` overrides it.
const CALLS: u64 = 24;

macro_rules! rows {
    ($($method:ty,)+) => {
        const ROWS: &[(&Rpc, Kept)] = &[$((<$method>::RPC, |bytes| {
            let request = <$method as Method>::Request::decode(Bytes::copy_from_slice(bytes));
            request.ok().map(|request| request.encoded_len())
        }),)+];
    };
}
strata_proto::with_rpcs!(rows);

/// Sends mutations of `corpus`, each after `adjust`.
async fn fuzz(
    channel: &Channel,
    rpc: &Rpc,
    corpus: &[Vec<u8>],
    cases: u64,
    adjust: impl Fn(Bytes) -> Bytes,
) {
    let before = panics();
    let path = rpc.path;
    for seed in strata_mutator::seeds(path, cases) {
        let message = adjust(damaged(&mut Mutator::new(seed), corpus));
        let one = call(
            channel.clone(),
            path.to_owned(),
            vec![message],
            rpc.streams_responses,
        );
        let result = tokio::time::timeout(RESPONSE_TIME, one).await;
        let result = result.unwrap_or_else(|_| panic!("seed {seed}: {path} got no response"));
        let code = result.map_err(|status| status.code());
        assert_ne!(code, Err(Code::Unimplemented), "seed {seed}: {path}");
        assert_eq!(panics(), before, "seed {seed}: {path}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn fuzz_the_handler_of_every_rpc() {
    let served = TestNode::start().await;
    let channel = served.channel().await;
    let context = context(&mut PdClient::new(channel.clone()), b"k").await;
    let header = RequestHeader {
        cluster_id: context.cluster_id,
        ..RequestHeader::default()
    };
    // Field 1 of most requests is one of these, and is checked first.
    let first_fields = [
        Value::Bytes(context.encode_to_vec()),
        Value::Bytes(header.encode_to_vec()),
        Value::Varint(served.cluster_id),
        Value::Varint(context.region_id),
    ];
    for (rpc, kept) in ROWS {
        let mut corpus = vec![example(*kept, 0), example(*kept, 3)];
        for value in first_fields.clone() {
            let mut fields = wire::parse(&corpus[1]).unwrap();
            fields.retain(|field| field.number != 1);
            fields.push(Field { number: 1, value });
            corpus.extend(Some(wire::write(&fields)).filter(|bytes| kept(bytes).is_some()));
        }
        fuzz(&channel, rpc, &corpus, CALLS, |message| message).await;
    }
    served.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn fuzz_joins_and_moves_that_pass_the_first_checks() {
    let served = TestNode::start().await;
    let channel = served.channel().await;
    let region_id = context(&mut PdClient::new(channel.clone()), b"k")
        .await
        .region_id;
    let (listener, address) = port().await;
    let incarnation = 99;
    tokio::spawn(async move { join::respond_to_probes(&listener, incarnation).await });
    let mut store = Store {
        address: address.clone(),
        ..Store::default()
    };
    strata_scheduler::set_level(&mut store, KNOWN_LEVEL);
    let join = JoinRequest {
        store: Some(store),
        incarnation,
        cluster_token_hash: token_hash("test"),
        election_timeout_us: long_timeouts().raft.election_timeout().as_micros() as u64,
        ..JoinRequest::default()
    };
    let mut stores = StoreTransportClient::new(channel.clone());
    let deadline = Instant::now() + RESPONSE_TIME;
    // A new cluster refuses joins until it has raised its level.
    let joined = loop {
        match stores.join(join.clone()).await {
            Ok(joined) => break joined.into_inner(),
            Err(status) => assert!(Instant::now() < deadline, "{status}"),
        }
        tokio::time::sleep(Duration::from_millis(20)).await;
    };
    let to_store_id = Some(joined.ident.unwrap().store_id);
    // The node connects to the address of a joining store, so it must remain the test's own.
    let at_address = |message: Bytes| match JoinRequest::decode(message.clone()) {
        Ok(mut join) => {
            if let Some(store) = &mut join.store {
                store.address.clone_from(&address);
            }
            join.encode_to_vec().into()
        }
        Err(_) => message,
    };
    let moves = [Some(1), None].map(|from_store_id| {
        MovePeerRequest {
            region_id,
            from_store_id,
            to_store_id,
        }
        .encode_to_vec()
    });
    fuzz(
        &channel,
        rpc::tools::MovePeer::RPC,
        &moves,
        8 * CALLS,
        |message| message,
    )
    .await;
    let joins = [false, true].map(|is_restart| {
        JoinRequest {
            is_restart,
            ..join.clone()
        }
        .encode_to_vec()
    });
    fuzz(
        &channel,
        rpc::stores::Join::RPC,
        &joins,
        8 * CALLS,
        at_address,
    )
    .await;
    served.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn bad_input_call_without_a_row_is_refused() {
    let served = TestNode::start().await;
    let mut client = tonic::client::Grpc::new(served.channel().await);
    for path in [
        "/tikvpb.Tikv/Coprocessor",
        "/pdpb.PD/tso",
        "/pdpb.PD/Tso/",
        "/other.Service/Call",
    ] {
        client.ready().await.unwrap();
        let request = tonic::Request::new(Bytes::new());
        let refusal = client
            .unary(request, path.parse().unwrap(), fuzz::Raw)
            .await;
        assert_eq!(refusal.unwrap_err().code(), Code::Unimplemented, "{path}");
    }
    served.stop().await;
}
