//! Commands of `BatchCommands` that the protocol declares and StrataKV does not implement.
//!
//! Each such command gets a response of the matching type, with its error field set. Clients treat
//! any other response as a protocol error, and some then retry for a long time or exit.

use strata_proto::coprocessor;
use strata_proto::kvrpcpb::*;
use strata_proto::tikvpb::BatchCommandsEmptyResponse;
use strata_proto::tikvpb::batch_commands_request::request::Cmd as Request;
use strata_proto::tikvpb::batch_commands_response::response::Cmd as Response;

fn unsupported(feature: &str) -> String {
    format!("{feature} is not supported")
}

/// Builds a key error with the `abort` field set, so that clients do not retry the command. They
/// would retry it if `retryable` were set.
fn abort(feature: &str) -> KeyError {
    KeyError {
        abort: unsupported(feature),
        ..KeyError::default()
    }
}

pub(super) fn gc() -> GcResponse {
    GcResponse {
        error: Some(abort(
            "garbage collection runs automatically (gc.life-time), so KvGC",
        )),
    }
}

/// Returns the response to an unsupported command, or `None` if the command is supported.
pub(super) fn response(request: &Request) -> Option<Response> {
    const COPROCESSOR: &str = "the coprocessor";
    const FLASHBACK: &str = "flashback";
    const PIPELINING: &str = "pipelining of transactions";
    Some(match request {
        Request::Gc(_) => Response::Gc(gc()),
        Request::Coprocessor(_) => Response::Coprocessor(coprocessor::Response {
            other_error: unsupported(COPROCESSOR),
        }),
        Request::RawCoprocessor(_) => Response::RawCoprocessor(RawCoprocessorResponse {
            error: unsupported(COPROCESSOR),
        }),
        Request::FlashbackToVersion(_) => {
            Response::FlashbackToVersion(FlashbackToVersionResponse {
                error: unsupported(FLASHBACK),
            })
        }
        Request::PrepareFlashbackToVersion(_) => {
            Response::PrepareFlashbackToVersion(PrepareFlashbackToVersionResponse {
                error: unsupported(FLASHBACK),
            })
        }
        Request::Flush(_) => Response::Flush(FlushResponse {
            errors: vec![abort(PIPELINING)],
        }),
        Request::BufferBatchGet(_) => Response::BufferBatchGet(BufferBatchGetResponse {
            error: Some(abort(PIPELINING)),
        }),
        // These responses have no field for an error, and clients do not depend on their content.
        Request::GetHealthFeedback(_) => Response::GetHealthFeedback(Default::default()),
        Request::BroadcastTxnStatus(_) => Response::BroadcastTxnStatus(Default::default()),
        Request::Empty(request) => Response::Empty(BatchCommandsEmptyResponse {
            test_id: request.test_id,
        }),
        _ => return None,
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use prost::Message;
    use strata_proto::tikvpb::{batch_commands_request, batch_commands_response};

    /// A range that includes the Protobuf field numbers of all commands, with a margin.
    const NUMBERS: std::ops::Range<u32> = 1..300;

    /// Encodes a message whose only field is empty and has the field number `number`.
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
    fn unsupported_commands_get_a_response_of_the_matching_type() {
        let mut responded = 0;
        for number in NUMBERS {
            let request = batch_commands_request::Request::decode(&message(number)[..]).unwrap();
            let Some(response) = request.cmd.as_ref().and_then(response) else {
                // The command is supported, or no command has this number.
                continue;
            };
            let cmd = Some(response);
            let bytes = batch_commands_response::Response { cmd }.encode_to_vec();
            let (field, _) = prost::encoding::decode_key(&mut &bytes[..]).unwrap();
            assert_eq!(field, number);
            let says_why = String::from_utf8_lossy(&bytes).contains("is not supported");
            // Health feedback, status broadcasts and the empty command have no error field.
            assert_eq!(says_why, !matches!(number, 39 | 40 | 255), "{number}");
            responded += 1;
        }
        assert_eq!(responded, 10);
    }
}
