//! Passes transactional calls to the [`TxnService`](strata_txn::TxnService), and converts its
//! errors to their wire form.

use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use strata_access::Grants;
use strata_proto::kvrpcpb::Context;
use strata_proto::{errorpb, rpc};
use strata_raftstore::Error;
use strata_txn::{
    Call, Refusal as TxnRefusal, Refused, Request as Command, Response as Output, call_name,
    context_of, denial,
};
use tonic::{Response, Status};

use super::refusal::{Refusal, deadline_as_busy, final_error, not_ready, outcome_of, refuse};
use super::{TikvService, convert};
use crate::metrics::Outcome;
use crate::rpc::handlers::{Handlers, RpcResult};
use crate::rpc::response_memory::Held;
use crate::security::Caller;
use crate::trace::Trace;

/// The result of a command: its response, its outcome for the metrics, and the memory reservation
/// that is held until the response is sent.
///
/// The response is `None` if the node cannot tell whether the command committed its transaction.
/// The client then sees a transport error. TiKV's clients report an unknown outcome to the
/// application only after a transport error. After a region error, they may report a failure and
/// roll back.
pub(super) type Executed = (Option<Output>, Outcome, Option<Held>);

/// Returns whether the command is a read, which may have a large response and is safe to repeat.
fn is_read(command: &Command) -> bool {
    matches!(
        command,
        Command::Get(_) | Command::Scan(_) | Command::BatchGet(_) | Command::ScanLock(_)
    )
}

/// Checks whether the caller may access the keys of a command. Returns the grants that restrict the
/// command's execution, or the reason for refusing it.
fn admit(caller: &Caller, command: &Command) -> Result<Option<Grants>, String> {
    let (permissions, is_v2) = (
        caller.permissions(),
        convert::is_api_v2(context_of(command)),
    );
    match permissions.admit_txn(is_v2, command) {
        Ok(()) => Ok(permissions.grants(is_v2).cloned()),
        Err(denied) => Err(caller.refuse(call_name(command).unwrap_or_default(), &denied)),
    }
}

impl TikvService {
    /// Adds the unary RPC of each command.
    pub(super) fn register_commands(self: &Arc<Self>, handlers: &mut Handlers) {
        macro_rules! commands {
            ($($rpc:ident => $command:ident,)+) => {$(
                handlers.unary(rpc::tikv::$rpc, self, |tikv, request, time| async move {
                    let (_, extensions, message) = request.into_parts();
                    let caller = Caller::of(&extensions)?;
                    let response = tikv.unary_command(caller, Command::$command(message), time);
                    Ok(response.await?.map(|output| match output {
                        Output::$command(response) => response,
                        other => unreachable!("{} returned {other:?}", stringify!($rpc)),
                    }))
                });
            )+};
        }
        commands! {
            KvGet => Get,
            KvScan => Scan,
            KvBatchGet => BatchGet,
            KvPrewrite => Prewrite,
            KvCommit => Commit,
            KvCleanup => Cleanup,
            KvBatchRollback => BatchRollback,
            KvPessimisticLock => PessimisticLock,
            KVPessimisticRollback => PessimisticRollback,
            KvTxnHeartBeat => TxnHeartBeat,
            KvCheckTxnStatus => CheckTxnStatus,
            KvCheckSecondaryLocks => CheckSecondaryLocks,
            KvScanLock => ScanLock,
            KvResolveLock => ResolveLock,
            KvDeleteRange => DeleteRange,
        }
    }

    pub(crate) async fn unary_command(
        &self,
        caller: &Caller,
        command: Command,
        time: Duration,
    ) -> RpcResult<Output> {
        let name = call_name(&command).expect("the command is transactional");
        let mut traced = self.tracer(caller).unary(name, context_of(&command));
        let (output, outcome, held) = self
            .execute_command(caller, command, time, false, &mut traced.trace)
            .await;
        traced.finish(outcome);
        let output =
            output.ok_or_else(|| Status::unavailable("the outcome of the commit is not known"))?;
        let mut response = Response::new(output);
        if let Some(held) = held {
            response.extensions_mut().insert(held);
        }
        Ok(response)
    }

    /// Executes a command. `in_stream` means that the command arrived through `BatchCommands`. In
    /// that case, the client may still be waiting for a response after the command's deadline.
    pub(super) async fn execute_command(
        &self,
        caller: &Caller,
        command: Command,
        time: Duration,
        in_stream: bool,
        trace: &mut Trace,
    ) -> Executed {
        let grants = match admit(caller, &command) {
            Ok(grants) => grants,
            Err(reason) => {
                let output = denial(&command, final_error(reason));
                return (Some(output), Outcome::Failed, None);
            }
        };
        let (deadline, refused) = (self.store.now() + time, Refused::later(&command));
        let is_v2 = convert::is_api_v2(context_of(&command));
        trace.key.set_transactional(is_v2, &command);
        let stages = &mut trace.stages;
        let decides = match &command {
            Command::Prewrite(prewrite) => prewrite.use_async_commit || prewrite.try_one_pc,
            other => matches!(other, Command::Commit(_)),
        };
        let call = if in_stream {
            Call::Streamed
        } else {
            Call::Unary
        };
        let result = match self.check_cluster(context_of(&command)) {
            Err(refusal) => Err(refused(refusal)),
            Ok(()) if is_read(&command) => match stages
                .follow(pin!(self.read(grants, command, deadline)))
                .await
            {
                Ok(result) => result,
                Err(busy) => Err(refused(TxnRefusal::Store(Box::new(busy)))),
            },
            Ok(()) => stages
                .follow(pin!(self.txn.execute_as(grants, call, command, deadline)))
                .await
                .map(|output| (output, None)),
        };
        let refused = match result {
            Ok((output, held)) => return (Some(output), Outcome::Served, held),
            Err(refused) => refused,
        };
        if decides
            && matches!(&refused.refusal, TxnRefusal::Store(error) if matches!(**error, Error::Undetermined { .. }))
        {
            return (None, Outcome::Failed, None);
        }
        let mut outcome = Outcome::Failed;
        let output = refused.into_response(|refusal| {
            let refusal = match refusal {
                // Report unreadable data as a region error. If it were a key error, the client
                // would conclude that its earlier attempts at this command had failed too.
                TxnRefusal::Store(error) if matches!(*error, Error::Unreadable(_)) => {
                    return Ok(errorpb::Error {
                        message: error.to_string(),
                        ..errorpb::Error::default()
                    });
                }
                TxnRefusal::Store(error) if in_stream => {
                    TxnRefusal::Store(Box::new(deadline_as_busy(*error)))
                }
                other => other,
            };
            let result = Err::<(), _>(self.on_the_wire(refusal));
            outcome = outcome_of(&result);
            let (region_error, text) = result.err().map(Refusal::into_fields).unwrap_or_default();
            region_error.ok_or(text)
        });
        (Some(output), outcome, None)
    }

    /// Executes a read and reserves memory for its response. The outer error means that no memory
    /// became available before the deadline.
    async fn read(
        &self,
        grants: Option<Grants>,
        command: Command,
        deadline: Duration,
    ) -> Result<Result<(Output, Option<Held>), Refused>, Error> {
        let execute =
            |command| (self.txn).execute_as(grants.clone(), Call::Unary, command, deadline);
        let left = || deadline.saturating_sub(self.store.now());
        let bytes = match execute(command.clone()).await {
            Err(refused) => return Ok(Err(refused)),
            Ok(output) => match self.responses.try_hold(output.encoded_len()) {
                Ok(held) => return Ok(Ok((output, held))),
                Err(_) => output.encoded_len(),
            },
        };
        let held = Box::pin(self.responses.hold(bytes, left())).await?;
        let result = execute(command).await;
        Ok(result.map(|output| (output, Some(held))))
    }

    /// Serves a call that exists only as a unary RPC, and whose response has an error string.
    /// Returns the call's result, followed by the values for the response's `region_error` and
    /// `error` fields. If the call fails, the result is `T::default()`.
    pub(super) async fn unary_other<T: Default, F>(
        &self,
        name: &'static str,
        caller: &Caller,
        time: Duration,
        context: Option<&Context>,
        key: Option<&Bytes>,
        call: impl FnOnce(Duration) -> F,
    ) -> (T, Option<errorpb::Error>, String)
    where
        F: Future<Output = Result<T, TxnRefusal>>,
    {
        let mut traced = self.tracer(caller).unary(name, context);
        traced.trace.key.set(convert::is_api_v2(context), key);
        let deadline = self.store.now() + time;
        let result = match self.check_cluster(context) {
            Ok(()) => traced.trace.stages.follow(pin!(call(deadline))).await,
            Err(refusal) => Err(refusal),
        };
        let result = result.map_err(|refusal| self.on_the_wire(refusal));
        traced.finish(outcome_of(&result));
        match result.map_err(Refusal::into_fields) {
            Ok(output) => (output, None, String::new()),
            Err((region_error, error)) => (T::default(), region_error, error),
        }
    }

    fn check_cluster(&self, context: Option<&Context>) -> Result<(), TxnRefusal> {
        let checked = convert::check_cluster(context, self.cluster.client_cluster_id());
        checked.map_err(|refusal| match refusal.into_fields() {
            (Some(_), _) => TxnRefusal::Store(Box::new(convert::not_serving(context))),
            (None, text) => TxnRefusal::Abort(text),
        })
    }

    fn on_the_wire(&self, refusal: TxnRefusal) -> Refusal {
        let error = match refusal {
            TxnRefusal::Store(error) => return refuse(*error, self.store_id),
            TxnRefusal::Abort(text) => return Refusal::Text(text),
            TxnRefusal::OverQuota(text) => final_error(text),
            // Every client retries this error after a short pause.
            TxnRefusal::Unavailable(message) => return not_ready(message, 0),
            TxnRefusal::StaleRead => errorpb::Error {
                message: "stale reads are not supported".to_owned(),
                data_is_not_ready: Some(errorpb::DataIsNotReady::default()),
                ..errorpb::Error::default()
            },
        };
        Refusal::Region(Box::new(error))
    }
}
