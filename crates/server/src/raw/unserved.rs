//! Commands that the protocol declares and this version does not implement, as unary calls and in
//! `BatchCommands`.
//!
//! Each gets a response of its own type, with the error in that type's field. Clients take anything else
//! for a protocol error; some then retry for long, or end their process.

use strata_proto::coprocessor;
use strata_proto::kvrpcpb::*;
use strata_proto::tikvpb::BatchCommandsEmptyResponse;
use strata_proto::tikvpb::batch_commands_request::request::Cmd as Request;
use strata_proto::tikvpb::batch_commands_response::response::Cmd as Response;

const UNSERVED: &str = "transactions are not served yet, neither with API v1 nor with API v2: \
                        this version serves raw calls only";

/// Unary calls, each with the same response as its command in a stream.
macro_rules! unserved {
    ($($call:ident($request:ident) -> $response:ident as $command:ident;)*) => {$(
        // The signature that `async_trait` would write: it does not expand macros.
        fn $call<'life0, 'async_trait>(
            &'life0 self,
            request: tonic::Request<$request>,
        ) -> futures::future::BoxFuture<'async_trait, Answered<$response>>
        where
            'life0: 'async_trait,
            Self: 'async_trait,
        {
            use strata_proto::tikvpb::batch_commands_request::request::Cmd as Request;
            use strata_proto::tikvpb::batch_commands_response::response::Cmd as Response;
            let answer = unserved::answer(&Request::$command(request.into_inner()));
            let Some(Response::$command(answer)) = answer else {
                unreachable!("each command is answered in its own type");
            };
            Box::pin(std::future::ready(Ok(tonic::Response::new(answer))))
        }
    )*};
}
pub(super) use unserved;

#[allow(clippy::needless_update)]
/// The answer in the request's own type; `None` for a raw command, which is served.
pub(super) fn answer(request: &Request) -> Option<Response> {
    let text = || UNSERVED.to_owned();
    // Final for the client, unlike `retryable`.
    let error = || KeyError {
        abort: text(),
        ..Default::default()
    };
    macro_rules! refuse {
        ($command:ident, $response:ident) => {
            Response::$command($response {
                error: Some(error()),
                ..Default::default()
            })
        };
        ($command:ident, $response:ident, all) => {
            Response::$command($response {
                errors: vec![error()],
                ..Default::default()
            })
        };
        ($command:ident, $response:ident, text) => {
            Response::$command($response {
                error: text(),
                ..Default::default()
            })
        };
    }
    Some(match request {
        Request::RawGet(_)
        | Request::RawBatchGet(_)
        | Request::RawPut(_)
        | Request::RawBatchPut(_)
        | Request::RawDelete(_)
        | Request::RawBatchDelete(_)
        | Request::RawScan(_)
        | Request::RawDeleteRange(_)
        | Request::RawBatchScan(_) => return None,
        Request::Get(_) => refuse!(Get, GetResponse),
        Request::Scan(_) => refuse!(Scan, ScanResponse),
        Request::Prewrite(_) => refuse!(Prewrite, PrewriteResponse, all),
        Request::Commit(_) => refuse!(Commit, CommitResponse),
        Request::Cleanup(_) => refuse!(Cleanup, CleanupResponse),
        Request::BatchGet(_) => refuse!(BatchGet, BatchGetResponse),
        Request::BatchRollback(_) => refuse!(BatchRollback, BatchRollbackResponse),
        Request::ScanLock(_) => refuse!(ScanLock, ScanLockResponse),
        Request::ResolveLock(_) => refuse!(ResolveLock, ResolveLockResponse),
        Request::Gc(_) => refuse!(Gc, GcResponse),
        Request::DeleteRange(_) => refuse!(DeleteRange, DeleteRangeResponse, text),
        Request::Coprocessor(_) => Response::Coprocessor(coprocessor::Response {
            other_error: text(),
        }),
        Request::PessimisticLock(_) => refuse!(PessimisticLock, PessimisticLockResponse, all),
        Request::PessimisticRollback(_) => {
            refuse!(PessimisticRollback, PessimisticRollbackResponse, all)
        }
        Request::CheckTxnStatus(_) => refuse!(CheckTxnStatus, CheckTxnStatusResponse),
        Request::TxnHeartBeat(_) => refuse!(TxnHeartBeat, TxnHeartBeatResponse),
        Request::CheckSecondaryLocks(_) => {
            refuse!(CheckSecondaryLocks, CheckSecondaryLocksResponse)
        }
        Request::RawCoprocessor(_) => refuse!(RawCoprocessor, RawCoprocessorResponse, text),
        Request::FlashbackToVersion(_) => {
            refuse!(FlashbackToVersion, FlashbackToVersionResponse, text)
        }
        Request::PrepareFlashbackToVersion(_) => {
            refuse!(
                PrepareFlashbackToVersion,
                PrepareFlashbackToVersionResponse,
                text
            )
        }
        Request::Flush(_) => refuse!(Flush, FlushResponse, all),
        Request::BufferBatchGet(_) => refuse!(BufferBatchGet, BufferBatchGetResponse),
        // These responses have no field for an error, and clients do not depend on their content.
        Request::GetHealthFeedback(_) => Response::GetHealthFeedback(Default::default()),
        Request::BroadcastTxnStatus(_) => Response::BroadcastTxnStatus(Default::default()),
        Request::Empty(request) => Response::Empty(BatchCommandsEmptyResponse {
            test_id: request.test_id,
        }),
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use prost::Message;
    use strata_proto::tikvpb::{batch_commands_request, batch_commands_response};

    /// Where the field number of the largest command ends, and more.
    const NUMBERS: std::ops::Range<u32> = 1..300;

    /// A message whose only field has this number and is empty.
    fn message(number: u32) -> Vec<u8> {
        let mut bytes = Vec::new();
        prost::encoding::encode_key(
            number,
            prost::encoding::WireType::LengthDelimited,
            &mut bytes,
        );
        bytes.push(0);
        bytes
    }

    #[test]
    fn each_command_is_answered_in_its_own_type_with_an_error() {
        let mut answered = 0;
        for number in NUMBERS {
            let request = batch_commands_request::Request::decode(&message(number)[..]).unwrap();
            let Some(response) = request.cmd.as_ref().and_then(answer) else {
                // Served, or none.
                continue;
            };
            let cmd = Some(response);
            let bytes = batch_commands_response::Response { cmd }.encode_to_vec();
            let (field, _) = prost::encoding::decode_key(&mut &bytes[..]).unwrap();
            assert_eq!(field, number);
            let says_why = String::from_utf8_lossy(&bytes).contains("raw calls only");
            // Health, hints and the empty command have no errors.
            assert_eq!(says_why, !matches!(number, 39 | 40 | 255), "{number}");
            answered += 1;
        }
        assert_eq!(answered, 25);
    }
}
