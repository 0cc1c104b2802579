//! Exactly-once writes: StrataKV's `Clerk` service.
//!
//! Each request becomes one command in the region's log, and the client gets the command's full
//! outcome. At apply time, `strata_raftstore` decides whether to execute the command or to return
//! the response that the session has retained.

use std::sync::Arc;
use std::time::Duration;

use strata_control::Cluster;
use strata_proto::kvrpcpb::Context;
use strata_proto::rpc;
use strata_proto::stratapb::{
    CompareAndSwapVerdict, DataCommand, ExecuteRequest, ExecuteResponse, Executed,
    OpenSessionCommand, OpenSessionRequest, OpenSessionResponse, RawSpace, SequenceMismatch,
    SessionAnswer, SessionExpired, ValueTooLarge, data_command::Body, execute_response,
    session_answer,
};
use strata_raftstore::{
    CommandOutcome, RegionResponse, Request as StoreRequest, RequestBody, StoreHandle,
};
use tonic::{Request, Response};

use crate::add_handlers;
use crate::metrics::ServerMetrics;
use crate::rpc::handlers::{Handlers, RpcResult};
use crate::rpc::store_call::{traced_call, unexpected};
use crate::security::Caller;
use crate::tikv::convert;
use crate::tikv::quota::check_quota;
use crate::tikv::refusal::{Refusal, outcome_of, refuse, refuse_outcome};
use crate::trace::{Trace, Tracer};

/// Serves `stratapb.Clerk`.
#[derive(Clone)]
pub(crate) struct ClerkService {
    pub(crate) store: StoreHandle,
    pub(crate) store_id: u64,
    pub(crate) cluster: Arc<Cluster>,
    pub(crate) metrics: Arc<ServerMetrics>,
}

impl ClerkService {
    fn tracer<'a>(&'a self, caller: &'a Caller) -> Tracer<'a> {
        Tracer {
            metrics: &self.metrics,
            store: &self.store,
            caller,
        }
    }

    /// Proposes a command to the region and waits for its outcome.
    async fn execute_command(
        &self,
        caller: &Caller,
        time: Duration,
        context: Option<&Context>,
        command: DataCommand,
        trace: &mut Trace,
    ) -> Result<CommandOutcome, Refusal> {
        convert::check_cluster(context, self.cluster.client_cluster_id())?;
        let deadline = self.store.now() + time;
        let mut request = StoreRequest {
            header: convert::header(context, deadline),
            body: RequestBody::Write(vec![command]),
        };
        let permissions = caller.permissions();
        let admitted = permissions.admit_raw(&mut request.body);
        admitted.map_err(|denied| Refusal::Text(caller.refuse("clerk", &denied)))?;
        check_quota(&self.store, &permissions, &request).map_err(Refusal::Text)?;
        trace.key.set_raw(&request.body);
        let response = traced_call(&self.store, request, &mut trace.stages.timeline)
            .await
            .map_err(|error| refuse(error, self.store_id))?;
        match response {
            RegionResponse::Written(mut outcomes) if outcomes.len() == 1 => Ok(outcomes.remove(0)),
            other => Err(refuse(unexpected(&other), self.store_id)),
        }
    }
}

impl ClerkService {
    pub(crate) fn register(self: Arc<Self>, handlers: &mut Handlers) {
        add_handlers!(handlers.unary(&self),
            rpc::clerk::OpenSession => open_session,
            rpc::clerk::Execute => execute,
        );
    }

    async fn open_session(
        &self,
        request: Request<OpenSessionRequest>,
        time: Duration,
    ) -> RpcResult<OpenSessionResponse> {
        let (_, extensions, message) = request.into_parts();
        let caller = Caller::of(&extensions)?;
        let mut traced = self
            .tracer(caller)
            .unary("open_session", message.context.as_ref());
        if !message.key_hint.is_empty() {
            let is_v2 = message.space() == RawSpace::RawV2;
            traced.trace.key.set(is_v2, [&message.key_hint]);
        }
        let command = convert::command(Body::OpenSession(OpenSessionCommand::default()));
        let outcome = self
            .execute_command(
                caller,
                time,
                message.context.as_ref(),
                command,
                &mut traced.trace,
            )
            .await;
        let opened = outcome.and_then(|outcome| match outcome {
            CommandOutcome::SessionOpened(id) => Ok(id),
            other => Err(refuse_in(message.context.as_ref(), other)),
        });
        traced.finish(outcome_of(&opened));
        Ok(Response::new(match opened {
            Ok(session_id) => OpenSessionResponse {
                session_id,
                ..Default::default()
            },
            Err(refusal) => {
                let (region_error, error) = refusal.into_fields();
                OpenSessionResponse {
                    region_error,
                    error,
                    ..Default::default()
                }
            }
        }))
    }

    async fn execute(
        &self,
        request: Request<ExecuteRequest>,
        time: Duration,
    ) -> RpcResult<ExecuteResponse> {
        let (_, extensions, message) = request.into_parts();
        let caller = Caller::of(&extensions)?;
        let mut traced = self
            .tracer(caller)
            .unary("execute", message.context.as_ref());
        let context = message.context.as_ref();
        let outcome = match message.command {
            Some(command) if command.session.is_some() => {
                self.execute_command(caller, time, context, command, &mut traced.trace)
                    .await
            }
            _ => Err(Refusal::text("the request has no session")),
        };
        let result = outcome.and_then(|outcome| {
            outcome_message(outcome).map_err(|other| refuse_in(context, other))
        });
        traced.finish(outcome_of(&result));
        Ok(Response::new(match result {
            Ok(outcome) => ExecuteResponse {
                outcome: Some(outcome),
                ..Default::default()
            },
            Err(refusal) => {
                let (region_error, error) = refusal.into_fields();
                ExecuteResponse {
                    region_error,
                    error,
                    ..Default::default()
                }
            }
        }))
    }
}

/// Converts an unexpected command outcome to the error that the call returns.
fn refuse_in(context: Option<&Context>, outcome: CommandOutcome) -> Refusal {
    let region_id = context.map_or(0, |context| context.region_id);
    let text = format!("unexpected result type: {outcome:?}");
    refuse_outcome(outcome, region_id).unwrap_or_else(|| Refusal::text(text))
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
