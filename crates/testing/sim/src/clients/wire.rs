//! Converts between the client's messages and the stores' requests and results, as the server does.

use strata_client::internal::simulation::{Request, Response};
use strata_proto::errorpb;
use strata_proto::kvrpcpb::{self, KvPair};
use strata_proto::metapb::Region;
use strata_proto::stratapb::{
    self, DataCommand, data_command::Body, execute_response, session_answer,
};
use strata_raftstore::{CommandOutcome, Error, RegionResponse, RequestHeader};

use super::attempts::Payload;
use super::operation::ClientOperation;

/// Builds the response to one kind of request.
pub(super) type Respond = fn(Result<RegionResponse, errorpb::Error>) -> Response;

/// Defines a [`Respond`], which fills the given fields from a successful result.
macro_rules! respond {
    ($variant:ident $package:ident::$response:ident,
     $result:pat $(, $field:ident: $value:expr)*) => {
        |result| Response::$variant(match result {
            Ok($result) => $package::$response { $($field: $value,)* ..Default::default() },
            Ok(other) => panic!("{other:?} is no {}", stringify!($response)),
            Err(error) => $package::$response { region_error: Some(error), ..Default::default() },
        })
    };
}

/// Returns the function that builds the response, or `None` if the request is a lookup.
pub(super) fn responder(request: &Request) -> Option<Respond> {
    use RegionResponse::{Pairs, Value, Written};
    let respond: Respond = match request {
        Request::Members(_)
        | Request::Region(_)
        | Request::PreviousRegion(_)
        | Request::Store(_) => return None,
        Request::Get(_) => respond!(Get kvrpcpb::RawGetResponse, Value(value),
            not_found: value.is_none(), value: value.unwrap_or_default()),
        Request::Put(_) => respond!(Put kvrpcpb::RawPutResponse, Written(_)),
        Request::Delete(_) => respond!(Delete kvrpcpb::RawDeleteResponse, Written(_)),
        Request::Swap(_) => respond!(Swap kvrpcpb::RawCompareAndSwapResponse, Written(outcomes),
            succeed: verdict(&outcomes).succeeded,
            previous_not_exist: verdict(&outcomes).previous.is_none(),
            previous_value: verdict(&outcomes).previous.unwrap_or_default()),
        Request::BatchGet(_) => {
            respond!(BatchGet kvrpcpb::RawBatchGetResponse, Pairs(found), pairs: pairs(found))
        }
        Request::BatchPut(_) => respond!(BatchPut kvrpcpb::RawBatchPutResponse, Written(_)),
        Request::Scan(_) => {
            respond!(Scan kvrpcpb::RawScanResponse, Pairs(found), kvs: pairs(found))
        }
        Request::DeleteRange(_) => {
            respond!(DeleteRange kvrpcpb::RawDeleteRangeResponse, Written(_))
        }
        Request::OpenSession(_) => respond!(OpenSession stratapb::OpenSessionResponse,
            Written(outcomes), session_id: session_id(&outcomes)),
        Request::Execute(_) => |result| Response::Execute(executed(result)),
        other => panic!("{other:?} is not a call of a raw client"),
    };
    Some(respond)
}

fn executed(result: Result<RegionResponse, errorpb::Error>) -> stratapb::ExecuteResponse {
    let mut response = stratapb::ExecuteResponse::default();
    match result {
        Ok(RegionResponse::Written(outcomes)) => {
            response.outcome = Some(session_outcome(&outcomes))
        }
        Ok(other) => panic!("{other:?} is no ExecuteResponse"),
        Err(error) => response.region_error = Some(error),
    }
    response
}

pub(super) fn decode(request: Request) -> (RequestHeader, Payload) {
    use ClientOperation::{
        BatchGet, BatchPut, CompareAndSwap, Delete, DeleteRange, Get, Put, PutExpiring, Scan,
    };
    let (context, operation) = match request {
        Request::Get(get) => (get.context, Get(get.key)),
        Request::Put(put) if put.ttl == 0 => (put.context, Put(put.key, put.value)),
        Request::Put(put) => (put.context, PutExpiring(put.key, put.value, put.ttl)),
        Request::Delete(delete) => (delete.context, Delete(delete.key)),
        Request::Swap(swap) => {
            let operation = CompareAndSwap {
                key: swap.key,
                expected: (!swap.previous_not_exist).then_some(swap.previous_value),
                new: Some(swap.value),
            };
            (swap.context, operation)
        }
        Request::BatchGet(get) => (get.context, BatchGet(get.keys)),
        Request::BatchPut(put) => {
            let pairs = put.pairs.into_iter().map(|pair| (pair.key, pair.value));
            (put.context, BatchPut(pairs.collect()))
        }
        Request::Scan(mut scan) => {
            if scan.reverse {
                std::mem::swap(&mut scan.start_key, &mut scan.end_key);
            }
            let operation = Scan {
                start: scan.start_key,
                end: scan.end_key,
                limit: scan.limit,
                reverse: scan.reverse,
            };
            (scan.context, operation)
        }
        Request::DeleteRange(range) => {
            let (start, end) = (range.start_key, range.end_key);
            (range.context, DeleteRange { start, end })
        }
        Request::OpenSession(open) => {
            let command = DataCommand {
                session: None,
                body: Some(Body::OpenSession(Default::default())),
            };
            return (header(open.context), Payload::Session(command));
        }
        Request::Execute(execute) => {
            let command = execute.command.unwrap_or_default();
            return (header(execute.context), Payload::Session(command));
        }
        other => panic!("{other:?} is a lookup"),
    };
    // The client has clipped each range to its region, so the request must cover all of it.
    (
        header(context),
        Payload::Plain(operation, Region::default()),
    )
}

fn header(context: Option<kvrpcpb::Context>) -> RequestHeader {
    let context = context.unwrap_or_default();
    RequestHeader {
        region_id: context.region_id,
        peer: context.peer,
        epoch: context.region_epoch,
        stamp: context.strata_stamp,
        ..RequestHeader::default()
    }
}

/// Converts an error of `store`. Sets only the fields that affect the client's decisions.
pub(crate) fn region_error(error: Error, store: u64, is_streamed: bool) -> errorpb::Error {
    let mut wire = errorpb::Error {
        message: error.to_string(),
        ..Default::default()
    };
    match error {
        Error::NotLeader { region_id, leader } => {
            wire.not_leader = Some(errorpb::NotLeader { region_id, leader });
        }
        Error::Undetermined { region_id, leader } => {
            let leader = leader.filter(|leader| leader.store_id != store);
            wire.not_leader = leader.and(Some(errorpb::NotLeader { region_id, leader }));
            wire.undetermined_result = Some(Default::default());
        }
        Error::EpochNotMatch { current, .. } => {
            wire.epoch_not_match.get_or_insert_default().current_regions = current;
        }
        Error::ServerIsBusy { backoff_ms, .. } => {
            wire.server_is_busy.get_or_insert_default().backoff_ms = backoff_ms;
        }
        Error::DeadlineExceeded | Error::Cancelled if is_streamed => {
            wire.server_is_busy = Some(Default::default());
        }
        Error::ReadIndexNotReady { region_id } => {
            wire.read_index_not_ready.get_or_insert_default().region_id = region_id;
        }
        Error::Damaged(_) => {
            wire.read_index_not_ready = Some(Default::default());
        }
        Error::StaleCommand { .. } => wire.stale_command = Some(Default::default()),
        Error::StaleStamp { current } => wire.strata_stamp = Some(current),
        Error::DiskFull { .. } => wire.disk_full = Some(Default::default()),
        _ => {}
    }
    wire
}

fn pairs(found: Vec<(bytes::Bytes, bytes::Bytes)>) -> Vec<KvPair> {
    let pair = |(key, value)| KvPair {
        key,
        value,
        ..Default::default()
    };
    found.into_iter().map(pair).collect()
}

fn verdict(outcomes: &[CommandOutcome]) -> stratapb::CompareAndSwapVerdict {
    match outcomes {
        [
            CommandOutcome::CompareAndSwap {
                succeeded,
                previous,
            },
        ] => stratapb::CompareAndSwapVerdict {
            succeeded: *succeeded,
            previous: previous.clone(),
        },
        other => panic!("a store returned the unexpected outcomes {other:?}"),
    }
}

fn session_id(outcomes: &[CommandOutcome]) -> bytes::Bytes {
    match outcomes {
        [CommandOutcome::SessionOpened(id)] => id.clone(),
        other => panic!("{other:?} opens no session"),
    }
}

fn session_outcome(outcomes: &[CommandOutcome]) -> execute_response::Outcome {
    use execute_response::Outcome::{Answer, SequenceMismatch, SessionExpired};
    let outcome = Some(match *outcomes {
        [CommandOutcome::SessionExpired] => return SessionExpired(Default::default()),
        [
            CommandOutcome::SequenceMismatch {
                sequence,
                last_sequence,
            },
        ] => {
            return SequenceMismatch(stratapb::SequenceMismatch {
                sequence,
                last_sequence,
            });
        }
        [CommandOutcome::Done] => session_answer::Outcome::Executed(Default::default()),
        [CommandOutcome::Add(result)] => session_answer::Outcome::Add(result),
        _ => session_answer::Outcome::CompareAndSwap(verdict(outcomes)),
    });
    Answer(stratapb::SessionAnswer { outcome })
}
