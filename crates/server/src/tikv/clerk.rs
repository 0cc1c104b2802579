//! Exactly-once writes: StrataKV's `Clerk` service.
//!
//! Each request becomes one command in the region's log, and the client gets the command's full
//! outcome. At apply time, `strata_raftstore` decides whether to execute the command or to return
//! the response that the session has retained. The calls are served like TiKV's raw calls.

use strata_proto::kvrpcpb::Context;
use strata_proto::stratapb::{
    CompareAndSwapVerdict, ExecuteRequest, ExecuteResponse, Executed, OpenSessionCommand,
    OpenSessionRequest, OpenSessionResponse, RawSpace, SequenceMismatch, SessionAnswer,
    SessionExpired, ValueTooLarge, data_command::Body, execute_response, session_answer,
};
use strata_raftstore::{CommandOutcome, RegionResponse, RequestBody};

use super::convert;
use super::raw_calls::{RawCall, common, write, written, wrong_outcome};
use super::refusal::Refusal;
use crate::trace::FirstKey;

impl RawCall for OpenSessionRequest {
    common!("open_session", OpenSessionResponse);
    const IS_CLERK: bool = true;

    fn trace_hint(&self, key: &mut FirstKey) {
        if !self.key_hint.is_empty() {
            key.set(self.space() == RawSpace::RawV2, [&self.key_hint]);
        }
    }

    fn into_request_body(self, _: usize) -> Result<Option<RequestBody>, Refusal> {
        write(convert::command(Body::OpenSession(
            OpenSessionCommand::default(),
        )))
    }

    fn response(response: RegionResponse) -> Result<OpenSessionResponse, Refusal> {
        match written(response)? {
            CommandOutcome::SessionOpened(session_id) => Ok(OpenSessionResponse {
                session_id,
                ..Default::default()
            }),
            other => Err(wrong_outcome(other)),
        }
    }
}

impl RawCall for ExecuteRequest {
    common!("execute", ExecuteResponse);
    const IS_CLERK: bool = true;

    fn into_request_body(self, _: usize) -> Result<Option<RequestBody>, Refusal> {
        match self.command {
            Some(command) if command.session.is_some() => write(command),
            _ => Err(Refusal::text("the request has no session")),
        }
    }

    fn response(response: RegionResponse) -> Result<ExecuteResponse, Refusal> {
        Ok(ExecuteResponse {
            outcome: Some(outcome_message(written(response)?).map_err(wrong_outcome)?),
            ..Default::default()
        })
    }
}

/// Converts an outcome to its wire form. Returns `Err` if it is not the outcome of a session
/// operation.
fn outcome_message(outcome: CommandOutcome) -> Result<execute_response::Outcome, CommandOutcome> {
    use execute_response::Outcome;
    let response = |outcome| {
        Outcome::Answer(SessionAnswer {
            outcome: Some(outcome),
        })
    };
    Ok(match outcome {
        CommandOutcome::Done => response(session_answer::Outcome::Executed(Executed {})),
        CommandOutcome::CompareAndSwap {
            succeeded,
            previous,
        } => response(session_answer::Outcome::CompareAndSwap(
            CompareAndSwapVerdict {
                succeeded,
                previous,
            },
        )),
        CommandOutcome::Add(result) => response(session_answer::Outcome::Add(result)),
        CommandOutcome::ValueTooLarge { bytes, limit_bytes } => {
            response(session_answer::Outcome::ValueTooLarge(ValueTooLarge {
                bytes,
                limit_bytes,
            }))
        }
        CommandOutcome::SessionExpired => Outcome::SessionExpired(SessionExpired {}),
        CommandOutcome::SequenceMismatch {
            sequence,
            last_sequence,
        } => Outcome::SequenceMismatch(SequenceMismatch {
            sequence,
            last_sequence,
        }),
        other @ (CommandOutcome::KeyNotInRegion { .. }
        | CommandOutcome::System(_)
        | CommandOutcome::SessionOpened(_)
        | CommandOutcome::Unreadable(_)
        | CommandOutcome::Refused) => return Err(other),
    })
}
