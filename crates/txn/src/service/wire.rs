//! Maps each command to its name, its context, and the response fields in which clients expect
//! errors.

use strata_proto::errorpb;
use strata_proto::kvrpcpb::*;

use crate::error::Refusal;
use crate::host::{Request, Response};

type Responder = fn(Option<errorpb::Error>, Vec<KeyError>) -> Response;

/// A command's refusal, together with what is needed to build the command's error response.
#[derive(Debug)]
pub struct Refused {
    /// Why the command was not served.
    pub refusal: Refusal,
    respond: Responder,
}

impl Refused {
    /// Builds the response for the client. `convert` turns the refusal into either a region error
    /// or the message of an `abort` error.
    pub fn into_response(
        self,
        convert: impl FnOnce(Refusal) -> Result<errorpb::Error, String>,
    ) -> Response {
        match convert(self.refusal) {
            Ok(region_error) => (self.respond)(Some(region_error), Vec::new()),
            Err(abort) => (self.respond)(
                None,
                vec![KeyError {
                    abort,
                    ..KeyError::default()
                }],
            ),
        }
    }

    /// Returns a function that refuses this command. The function can be called after the request
    /// has been consumed.
    ///
    /// # Panics
    /// If the command is not transactional.
    pub fn later(request: &Request) -> impl FnOnce(Refusal) -> Refused + use<> {
        let respond = error_responder(request);
        // Always use a region error to refuse KvCheckSecondaryLocks. The Go client ignores a key
        // error in this call. It would see a response without locks, and conclude that the
        // transaction was rolled back.
        let needs_region_error = matches!(request, Request::CheckSecondaryLocks(_));
        move |refusal| Refused {
            refusal: match refusal {
                Refusal::Abort(text) if needs_region_error => Refusal::Unavailable(text),
                other => other,
            },
            respond,
        }
    }
}

/// Builds the response to a command that access control has refused. The response carries both the
/// region error and an `abort` error with the same text. An `abort` alone is not enough: the Java
/// client retries it, and the Go client ignores it in KvCheckSecondaryLocks.
///
/// # Panics
/// If the command is not transactional.
#[must_use]
pub fn denial(request: &Request, error: errorpb::Error) -> Response {
    let abort = KeyError {
        abort: error.message.clone(),
        ..KeyError::default()
    };
    error_responder(request)(Some(error), vec![abort])
}

/// Returns whether a command only reads.
pub(super) fn is_read(request: &Request) -> bool {
    matches!(
        request,
        Request::Get(_) | Request::BatchGet(_) | Request::Scan(_) | Request::ScanLock(_)
    )
}

/// Wraps each error in a `KvPair`. In scans and batch gets, TiKV's Rust client reads errors only
/// from pairs. It would mistake an error in any other field for an empty result.
fn error_pairs(errors: &[KeyError]) -> Vec<KvPair> {
    let pair = |error: &KeyError| KvPair {
        key: error
            .locked
            .as_ref()
            .map(|lock| lock.key.clone())
            .unwrap_or_default(),
        error: Some(Box::new(error.clone())),
        ..KvPair::default()
    };
    errors.iter().map(pair).collect()
}

macro_rules! commands {
    ($($command:ident $name:literal |$errors:ident| $response:ident { $($field:ident: $value:expr),+ })*) => {
        /// Returns a command's name in the metrics, or `None` if it is not transactional.
        #[must_use]
        pub fn call_name(request: &Request) -> Option<&'static str> {
            match request {
                $(Request::$command(_) => Some($name),)*
                _ => None,
            }
        }

        /// Returns the context of a transactional command.
        #[must_use]
        pub fn context_of(request: &Request) -> Option<&Context> {
            match request {
                $(Request::$command(request) => request.context.as_ref(),)*
                _ => None,
            }
        }

        // The macro always adds `..Default::default()`, which is redundant for a response whose
        // fields are all set explicitly.
        #[allow(clippy::needless_update)]
        pub(super) fn error_responder(request: &Request) -> Responder {
            match request {
                $(Request::$command(_) => |region_error, $errors| {
                    Response::$command($response { region_error, $($field: $value,)+ ..Default::default() })
                },)*
                other => panic!("{other:?} is not a transactional command"),
            }
        }
    };
}

fn first(errors: Vec<KeyError>) -> Option<KeyError> {
    errors.into_iter().next()
}

commands! {
    Get "kv_get" |errors| GetResponse { error: first(errors) }
    BatchGet "kv_batch_get" |errors| BatchGetResponse { pairs: error_pairs(&errors), error: first(errors) }
    Scan "kv_scan" |errors| ScanResponse { pairs: error_pairs(&errors), error: first(errors) }
    ScanLock "kv_scan_lock" |errors| ScanLockResponse { error: first(errors) }
    Prewrite "kv_prewrite" |all| PrewriteResponse { errors: all }
    Commit "kv_commit" |errors| CommitResponse { error: first(errors) }
    BatchRollback "kv_batch_rollback" |errors| BatchRollbackResponse { error: first(errors) }
    Cleanup "kv_cleanup" |errors| CleanupResponse { error: first(errors) }
    CheckTxnStatus "kv_check_txn_status" |errors| CheckTxnStatusResponse { error: first(errors) }
    CheckSecondaryLocks "kv_check_secondary_locks" |errors| CheckSecondaryLocksResponse { error: first(errors) }
    TxnHeartBeat "kv_txn_heart_beat" |errors| TxnHeartBeatResponse { error: first(errors) }
    PessimisticLock "kv_pessimistic_lock" |all| PessimisticLockResponse { errors: all }
    PessimisticRollback "kv_pessimistic_rollback" |all| PessimisticRollbackResponse { errors: all }
    ResolveLock "kv_resolve_lock" |errors| ResolveLockResponse { error: first(errors) }
    DeleteRange "kv_delete_range" |errors| DeleteRangeResponse { error: first(errors).unwrap_or_default().abort }
}
