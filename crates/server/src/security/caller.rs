//! Identifies the user of a connection, and checks each request against that user's role.
//!
//! A node that forwards a TiKV call names the original caller in a header, and the receiving store
//! checks the call against that caller's permissions. All other calls are checked before they are
//! forwarded.
//!
//! A request with a token has a caller of its own, the token's *holder*. One connection may carry the
//! tokens of many users, as that of a proxy does.

use std::net::{Ipv4Addr, SocketAddr};
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use prometheus::IntCounter;
use slog::{Logger, info, warn};
use strata_access::{Denied, Permissions, TokenHash, check_user_name, user_name, uses_last_name};
use strata_control::Cluster;
use strata_net::Security;
use strata_proto::stratapb::{CommonNames, Role, StoreAccess};
use tonic::body::Body;
use tonic::codegen::http::{self, HeaderName, HeaderValue, StatusCode};
use tonic::{Extensions, Status};

use super::actions::Actions;
use super::recent::{HighestRole, RecentCallers, Usage};
use super::rules::{is_client_call, is_key_call, is_optional_call, must_keep_role, need_of};
use super::token::user_now;
use crate::metrics::SlowRate;
use crate::protocol;
use crate::warning_limit::WarningLimit;

/// The header that a node sets when it forwards a call to the leader of region 1.
pub(crate) const FORWARDED: &str = "strata-forwarded";
static FORWARDED_HEADER: HeaderName = HeaderName::from_static(FORWARDED);
/// Names the store to which a client wants its TiKV call forwarded.
pub(crate) static FORWARDED_HOST: HeaderName = HeaderName::from_static("tikv-forwarded-host");
/// Names the original caller of a forwarded TiKV call.
static CALLER_HEADER: HeaderName = HeaderName::from_static("strata-caller");
/// Maximum number of certificates with several common names that a node reports.
const AMBIGUOUS_MAX: usize = 8;
/// How often the token of a lasting request is checked again. An ordinary write ends before that, so a
/// revocation leaves no doubt about its outcome.
const TOKEN_CHECK_INTERVAL: Duration = Duration::from_secs(1);

const REJECTED: &str =
    "the cluster rejects this node, so it serves only /healthz, /readyz and /metrics: see its log";

/// The state that all callers of a node share.
pub struct Callers {
    cluster: Arc<Cluster>,
    security: Option<Arc<Security>>,
    recent: RecentCallers,
    /// The recent certificates with several common names.
    ambiguous: RecentCallers,
    /// The recent changes that users have made through this node.
    pub actions: Actions,
    refusals: IntCounter,
    warnings: WarningLimit,
    logger: Logger,
}

impl Callers {
    pub(crate) fn new(
        cluster: Arc<Cluster>,
        security: Option<Arc<Security>>,
        refusals: IntCounter,
        logger: Logger,
    ) -> Arc<Self> {
        Arc::new(Callers {
            cluster,
            security,
            recent: RecentCallers::default(),
            ambiguous: RecentCallers::default(),
            actions: Actions::default(),
            refusals,
            warnings: WarningLimit::default(),
            logger,
        })
    }

    /// Returns the caller of a new connection, given the first name in its certificate, and the
    /// last if there are several.
    pub(crate) fn connect(
        self: &Arc<Self>,
        address: SocketAddr,
        first: Option<String>,
        last: Option<String>,
    ) -> Arc<Caller> {
        let (name, names) = identify(first, last);
        let user = user_name(&self.cluster.access(), &name, names.as_ref());
        let usage = self.recent.connect(user, Instant::now());
        let mut caller = self.caller(name, address, usage);
        caller.ambiguous = names.map(|names| {
            let subject = format!("{:?}", format!("/CN={}/CN={}", names.first, names.last));
            (names, self.ambiguous.connect(&subject, Instant::now()))
        });
        Arc::new(caller)
    }

    /// Returns the caller of a connection from inside this process, which is the node itself.
    pub(crate) fn connect_own(self: &Arc<Self>) -> Arc<Caller> {
        let (first, last) = self.own_names();
        self.connect((Ipv4Addr::LOCALHOST, 0).into(), first, last)
    }

    /// Returns the first name in this node's certificate, and the last if there are several.
    fn own_names(&self) -> (Option<String>, Option<String>) {
        let own = self.security.as_ref().map(|security| &security.credentials);
        own.map_or((None, None), |own| (own.name(), own.last_name()))
    }

    fn caller(self: &Arc<Self>, name: String, address: SocketAddr, usage: Arc<Usage>) -> Caller {
        Caller {
            callers: self.clone(),
            name,
            address,
            is_forwarded: false,
            slow_rate: SlowRate::default(),
            ambiguous: None,
            usage,
            kept_role: HighestRole::default(),
            permissions: Mutex::default(),
            last_token: Mutex::default(),
        }
    }

    /// Returns the subjects of the recent certificates that count as the first of several names.
    pub fn ambiguous_names(&self) -> Vec<String> {
        if uses_last_name(&self.cluster.access()) {
            return Vec::new();
        }
        self.ambiguous.names(AMBIGUOUS_MAX, Instant::now())
    }

    /// Returns this store's access state, which the leader of region 1 checks before it enables
    /// access control.
    pub(crate) fn state(&self) -> StoreAccess {
        let security = self.security.as_ref();
        let (first, last) = self.own_names();
        let (user, user_names) = identify(first, last);
        StoreAccess {
            user,
            user_names,
            requires_tls: security.is_some_and(|security| !security.allow_plaintext),
            refused: self.recent.refused(&self.cluster.access(), Instant::now()),
            ..StoreAccess::default()
        }
    }
}

/// Returns a certificate's first name, and both of its names if they differ.
fn identify(first: Option<String>, last: Option<String>) -> (String, Option<CommonNames>) {
    let first = valid_name(first);
    let names = last.filter(|last| *last != first).map(|last| CommonNames {
        first: first.clone(),
        last: valid_name(Some(last)),
    });
    (first, names)
}

/// Returns the name, or an empty string if it is missing or is not a valid user name.
fn valid_name(name: Option<String>) -> String {
    (name.filter(|name| check_user_name(name).is_ok())).unwrap_or_default()
}

/// The user who opened a connection, or who originally made a forwarded call.
pub struct Caller {
    callers: Arc<Callers>,
    /// Empty if the caller has no certificate, or no valid name in it.
    name: String,
    /// The remote end of the connection, which is a node if the call `is_forwarded`.
    pub(crate) address: SocketAddr,
    pub(crate) is_forwarded: bool,
    pub(crate) slow_rate: SlowRate,
    /// If the certificate has several names, the current policy chooses one in place of `name`. The
    /// `Usage` keeps the certificate listed while the connection is open.
    ambiguous: Option<(CommonNames, Arc<Usage>)>,
    usage: Arc<Usage>,
    /// The connection is closed if the caller loses this role.
    kept_role: HighestRole,
    /// The caller's permissions, cached from the last lookup in the access policy.
    permissions: Mutex<Option<Arc<Permissions>>>,
    /// The last valid token on this connection, and its holder.
    last_token: Mutex<Option<(TokenHash, Arc<Caller>)>>,
}

impl Drop for Caller {
    fn drop(&mut self) {
        self.usage.touch(Instant::now());
    }
}

impl Caller {
    /// Returns the caller of a request.
    ///
    /// # Errors
    /// The request has not passed the check of its caller.
    pub fn of(extensions: &Extensions) -> Result<&Arc<Caller>, Status> {
        (extensions.get()).ok_or_else(|| Status::internal("the call has no caller"))
    }

    /// Returns the user's name under the current policy, or an empty string if there is none.
    pub fn name(&self) -> &str {
        user_name(
            &self.callers.cluster.access(),
            &self.name,
            self.common_names(),
        )
    }

    /// Records a change that this caller has made, as the rest of a sentence.
    pub(crate) fn record(&self, action: &str) {
        let text = match self.name() {
            "" => format!("a client at {} {action}", self.address.ip()),
            name => format!("user {name:?} {action}"),
        };
        info!(self.callers.logger, "{text}");
        self.callers.actions.add(&text);
    }

    pub(crate) fn first_name(&self) -> &str {
        &self.name
    }

    pub(crate) fn common_names(&self) -> Option<&CommonNames> {
        self.ambiguous.as_ref().map(|(names, _)| names)
    }

    /// Returns what the caller may do under the store's current policy.
    pub(crate) fn permissions(&self) -> Arc<Permissions> {
        let (cluster, mut known) = (&self.callers.cluster, self.permissions.lock());
        // A provisional policy changes without a new version.
        known.take_if(|known| {
            known.policy().version < cluster.access_version() || cluster.has_provisional_policy()
        });
        let look_up = || {
            let policy = cluster.access();
            let name = user_name(&policy, &self.name, self.common_names());
            Arc::new(Permissions::new(policy, name))
        };
        known.get_or_insert_with(look_up).clone()
    }

    /// Returns whether pages may show this caller any key.
    pub fn sees_all_keys(&self) -> bool {
        self.permissions().has_role(Role::Admin)
    }

    /// Returns the holder of a token that has arrived on this caller's connection.
    ///
    /// # Errors
    /// The token is not valid, or would give the connection more than its user's rights.
    pub(crate) fn holder_of(
        &self,
        token: &TokenHash,
        is_restricted: bool,
    ) -> Result<Arc<Caller>, &'static str> {
        let policy = self.callers.cluster.access();
        let name = user_now(&policy, token, is_restricted)?;
        let mut last = self.last_token.lock();
        last.take_if(|(_, holder)| holder.name != name);
        let holder = last.take().map_or_else(
            || {
                let usage = self.callers.recent.connect(name, Instant::now());
                Arc::new(self.callers.caller(name.to_owned(), self.address, usage))
            },
            |(_, holder)| holder,
        );
        *last = Some((*token, holder.clone()));
        Ok(holder)
    }

    /// Completes with the reason once [`Caller::holder_of`] refuses a token.
    pub(crate) async fn lose_token(
        self: Arc<Self>,
        token: TokenHash,
        is_restricted: bool,
    ) -> &'static str {
        loop {
            tokio::time::sleep(TOKEN_CHECK_INTERVAL).await;
            if let Err(reason) = user_now(&self.callers.cluster.access(), &token, is_restricted) {
                return reason;
            }
        }
    }

    /// Completes when a change of the policy finds that the last token on this restricted connection
    /// is no longer valid.
    pub(crate) async fn lose_last_token(&self) {
        let is_lost = |cluster: &Cluster| {
            let token = self.last_token.lock().as_ref().map(|(token, _)| *token);
            token.is_some_and(|token| user_now(&cluster.access(), &token, true).is_err())
        };
        self.callers.cluster.wait_until(is_lost).await;
        self.last_token.lock().take();
    }

    /// Counts and logs a refusal, and returns its message.
    pub(crate) fn refuse(&self, call: &str, denied: &Denied) -> String {
        let Callers {
            refusals,
            warnings,
            logger,
            ..
        } = &*self.callers;
        refusals.inc();
        if warnings.allows(Instant::now()) {
            warn!(logger, "refused a call"; "user" => ?self.name(), "call" => call,
                "reason" => &denied.0);
        }
        denied.to_string()
    }

    /// Checks that the caller has `role`. If not, returns the refusal message as the error.
    pub(crate) fn require(&self, role: Role, call: &str) -> Result<(), String> {
        if role != Role::Admin || !is_optional_call(call) {
            self.usage.needs.raise(role);
        }
        (self.permissions().check_role(role)).map_err(|denied| self.refuse(call, &denied))
    }

    /// Like [`Caller::require`], but the connection is also closed if the caller loses the role
    /// later. See [`Caller::lose_role`].
    pub(crate) fn keep(&self, role: Role, call: &str) -> Result<(), String> {
        self.require(role, call)?;
        self.kept_role.raise(role);
        // Check again to avoid a race. `lose_role` may have evaluated a new policy before
        // `kept_role` was raised, and would then have missed the loss of this role.
        self.require(role, call)
    }

    /// Returns whether the caller is a user, or access control is disabled.
    pub(crate) fn is_known(&self) -> bool {
        self.permissions().has_role(Role::Client)
    }

    /// Waits until [`Caller::is_known`] returns `expected`.
    pub(crate) async fn await_known(&self, expected: bool) {
        let cluster = &self.callers.cluster;
        cluster.wait_until(|_| self.is_known() == expected).await;
    }

    /// Returns whether the connection has carried a call that only nodes may make.
    pub(crate) fn acts_as_node(&self) -> bool {
        self.kept_role.get() == Some(Role::Node)
    }

    /// Completes when the caller loses a role that was passed to [keep](Caller::keep).
    pub(crate) async fn lose_role(&self) {
        let is_lost = |role| !self.permissions().has_role(role);
        let cluster = &self.callers.cluster;
        (cluster.wait_until(|_| self.kept_role.get().is_some_and(is_lost))).await;
    }

    /// Returns the reason if this node serves no user, because its policy may be outdated.
    pub(crate) fn node_rejection(&self) -> Option<&'static str> {
        (self.callers.security.is_some() && self.callers.cluster.is_rejected()).then_some(REJECTED)
    }

    /// Checks a request against the access rule for the request's path, and attaches this caller to
    /// the request. If the request is refused, returns the error response.
    pub(crate) fn admit<B>(
        self: &Arc<Self>,
        request: &mut http::Request<B>,
    ) -> Option<http::Response<Body>> {
        let (is_call, path) = (protocol::has_grpc_type(request), request.uri().path());
        let need = match need_of(path) {
            Some(need) => need,
            None if !self.callers.cluster.access().enabled => None,
            // Clients try newer RPCs first, and fall back to older ones only if they get
            // `Unimplemented`.
            None if is_call => return Some(protocol::unknown_method(path).into_http()),
            None => {
                return Some(protocol::refusal(
                    StatusCode::NOT_FOUND,
                    protocol::unknown_page(path),
                ));
            }
        };
        // This is not a refusal of the caller, who should try another node.
        if need.is_some() && self.node_rejection().is_some() {
            return Some(if is_call {
                Status::unavailable(REJECTED).into_http()
            } else {
                protocol::refusal(StatusCode::SERVICE_UNAVAILABLE, REJECTED)
            });
        }
        match self.check(need, path, request.headers()) {
            Ok(caller) => {
                request.extensions_mut().insert(caller);
                None
            }
            Err(reason) if is_call => Some(Status::permission_denied(reason).into_http()),
            Err(reason) => Some(protocol::refusal(StatusCode::FORBIDDEN, &reason)),
        }
    }

    fn check(
        self: &Arc<Self>,
        need: Option<Role>,
        path: &str,
        headers: &http::HeaderMap,
    ) -> Result<Arc<Caller>, String> {
        if let Err(denied) = self.permissions().admit_client_calls()
            && is_client_call(path)
        {
            return Err(self.refuse(path, &denied));
        }
        let original = headers.get(&CALLER_HEADER);
        let is_forwarded = original.is_some() || headers.contains_key(&FORWARDED_HEADER);
        match if is_forwarded { Some(Role::Node) } else { need } {
            Some(role) if must_keep_role(path, role) => self.keep(role, path)?,
            Some(role) if self.is_left_to_handler(path, headers) => self.usage.needs.raise(role),
            Some(role) => self.require(role, path)?,
            None => {}
        }
        let Some(original) = original else {
            return Ok(self.clone());
        };
        let name = valid_name(String::from_utf8(original.as_bytes().to_vec()).ok());
        let mut caller = self.callers.caller(name, self.address, self.usage.clone());
        caller.is_forwarded = true;
        need.map_or(Ok(()), |role| caller.require(role, path))?;
        Ok(Arc::new(caller))
    }

    /// Returns whether the call's handler checks the role, instead of this connection-level check.
    /// The handler can report an unknown user inside the response message. This is better than a
    /// gRPC error, which the Go and Java clients would retry for many seconds.
    ///
    /// If the caller's certificate has no valid name, the call is always checked before it reaches
    /// the handler, so that it cannot use the node's memory budget for requests. A call that asks
    /// to be forwarded is also checked first, because forwarding it unchecked would reveal the
    /// addresses of the stores.
    fn is_left_to_handler(&self, path: &str, headers: &http::HeaderMap) -> bool {
        !self.name.is_empty() && is_key_call(path) && !headers.contains_key(&FORWARDED_HOST)
    }

    /// Adds this caller's name to the headers of a call that is forwarded to another store.
    pub(crate) fn sign(&self, headers: &mut http::HeaderMap) {
        let name = HeaderValue::from_bytes(self.name().as_bytes());
        headers.insert(&CALLER_HEADER, name.unwrap_or(HeaderValue::from_static("")));
    }
}
