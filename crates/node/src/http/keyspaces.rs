//! PD's HTTP API for keyspaces, in PD's JSON formats. An error is a JSON string.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use axum::body::to_bytes;
use axum::extract::{Path, Query, Request, State};
use axum::http::{StatusCode, header};
use axum::routing::{get, put};
use axum::{Json, Router};
use serde::Deserialize;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};
use strata_access::{DEFAULT_KEYSPACE, check_keyspace_name, find_keyspace};
use strata_control::{CallError, Origin, calls};
use strata_proto::keyspacepb::{KeyspaceMeta, KeyspaceState};
use strata_proto::stratapb::change_keyspace_request::Action;
use strata_proto::stratapb::{ChangeKeyspaceRequest, GetAccessRequest};
use tokio::time::timeout;

use super::{HttpState, Shared};
use strata_server::Caller;

/// Maximum size of a request's body.
const BODY_BYTES_MAX: usize = 4 << 10;
/// Timeout for receiving a request's body.
const BODY_TIME: Duration = Duration::from_secs(10);
/// Timeout for reading the keyspaces from region 1, which may have to elect a leader.
const READ_TIME: Duration = Duration::from_secs(10);
/// Maximum time that one request spends on a keyspace change.
const CHANGE_TIME: Duration = Duration::from_secs(30);

type Failure = (StatusCode, Json<String>);
type Outcome = Result<Json<Value>, Failure>;

#[derive(Deserialize)]
struct Creation {
    name: String,
    config: Option<BTreeMap<String, String>>,
}

#[derive(Deserialize)]
struct NewState {
    state: String,
}

pub(super) fn routes() -> Router<Arc<HttpState>> {
    Router::new()
        .route("/pd/api/v2/keyspaces", get(list).post(create))
        .route("/pd/api/v2/keyspaces/{name}", get(by_name))
        .route("/pd/api/v2/keyspaces/id/{id}", get(by_id))
        .route("/pd/api/v2/keyspaces/{name}/state", put(set_state))
}

fn failure(code: StatusCode, reason: impl Into<String>) -> Failure {
    (code, Json(reason.into()))
}

fn invalid(reason: impl Into<String>) -> Failure {
    failure(StatusCode::BAD_REQUEST, reason)
}

/// Builds an error with the status that PD uses when a keyspace's state forbids a change.
fn conflict(reason: &str) -> Failure {
    failure(StatusCode::INTERNAL_SERVER_ERROR, reason)
}

fn of_call(error: CallError) -> Failure {
    let code = match error {
        CallError::Invalid(_) | CallError::Exhausted(_) => StatusCode::BAD_REQUEST,
        CallError::NotFound(_) => StatusCode::NOT_FOUND,
        _ => StatusCode::SERVICE_UNAVAILABLE,
    };
    failure(code, error.to_string())
}

fn to_json(keyspace: &KeyspaceMeta) -> Value {
    json!({
        "id": keyspace.id,
        "name": keyspace.name,
        "state": keyspace.state().as_str_name(),
        "created_at": keyspace.created_at,
        "state_changed_at": keyspace.state_changed_at,
    })
}

fn found(keyspace: Option<&KeyspaceMeta>) -> Outcome {
    let missing = || failure(StatusCode::NOT_FOUND, "keyspace does not exist");
    Ok(Json(to_json(keyspace.ok_or_else(missing)?)))
}

/// Parses a number in the path or the query. An empty string is parsed as 0.
fn number(name: &str, text: &str) -> Result<u32, Failure> {
    let text = if text.is_empty() { "0" } else { text };
    let parsed = text.parse::<u32>();
    parsed.map_err(|_| invalid(format!("{name} must be a number from 0 to {}", u32::MAX)))
}

/// Returns all keyspaces in the order of their IDs, including `DEFAULT` and the deleted ones.
async fn all(state: &HttpState) -> Result<Vec<KeyspaceMeta>, Failure> {
    let call = calls::GetAccess(GetAccessRequest { with_stores: false });
    let read = state.control.call(call, Origin::Direct, READ_TIME).await;
    let policy = read.map_err(of_call)?.policy.unwrap_or_default();
    let default = find_keyspace(&policy, DEFAULT_KEYSPACE);
    Ok(default.into_iter().chain(policy.keyspaces).collect())
}

fn is_deleted(keyspace: &KeyspaceMeta) -> bool {
    keyspace.state() == KeyspaceState::Tombstone
}

async fn list(State(state): Shared, Query(query): Query<BTreeMap<String, String>>) -> Outcome {
    let first = number(
        "page_token",
        query.get("page_token").map_or("", String::as_str),
    )?;
    let limit = match number("limit", query.get("limit").map_or("", String::as_str))? {
        0 => usize::MAX,
        limit => limit as usize,
    };
    let keyspaces = all(&state).await?;
    let mut rest = keyspaces.iter().filter(|keyspace| keyspace.id >= first);
    let page = Vec::from_iter(rest.by_ref().take(limit).map(to_json));
    let next = rest.next().map(|keyspace| keyspace.id.to_string());
    let next = next.unwrap_or_default();
    Ok(Json(json!({ "keyspaces": page, "next_page_token": next })))
}

async fn by_name(State(state): Shared, Path(name): Path<String>) -> Outcome {
    let keyspaces = all(&state).await?;
    let mut named = keyspaces.iter().filter(|keyspace| keyspace.name == name);
    found(named.find(|keyspace| !is_deleted(keyspace)))
}

async fn by_id(State(state): Shared, Path(id): Path<String>) -> Outcome {
    let id = number("the keyspace ID", &id)?;
    let keyspaces = all(&state).await?;
    found(keyspaces.iter().find(|keyspace| keyspace.id == id))
}

/// Returns the caller and the body of a request for a change.
///
/// A web page must not be able to change keyspaces through its visitor's browser (see
/// [`strata_server::protocol`]). The request must therefore have no `Origin` header, which browsers add to
/// every POST and PUT, even after DNS rebinding. Its content type must be JSON or, as with `pd-ctl`,
/// absent. An HTML form can do neither.
async fn receive<T: DeserializeOwned>(request: Request) -> Result<(Arc<Caller>, T), Failure> {
    let (parts, body) = request.into_parts();
    if parts.headers.contains_key(header::ORIGIN) {
        let reason = "a web page cannot change keyspaces: omit the Origin header";
        return Err(failure(StatusCode::FORBIDDEN, reason));
    }
    let kind = parts.headers.get(header::CONTENT_TYPE);
    let kind = kind.and_then(|kind| kind.to_str().ok()?.split(';').next());
    if kind.is_some_and(|kind| !kind.trim().eq_ignore_ascii_case("application/json")) {
        let reason = "a change requires the content type application/json";
        return Err(failure(StatusCode::UNSUPPORTED_MEDIA_TYPE, reason));
    }
    let caller = Caller::of(&parts.extensions).cloned();
    let caller = caller.map_err(|status| failure(StatusCode::FORBIDDEN, status.message()))?;
    let Ok(Ok(body)) = timeout(BODY_TIME, to_bytes(body, BODY_BYTES_MAX)).await else {
        return Err(invalid(format!(
            "the body must have at most {BODY_BYTES_MAX} bytes, and arrive within {BODY_TIME:?}"
        )));
    };
    let parsed = serde_json::from_slice::<T>(&body);
    let parsed = parsed.map_err(|error| invalid(format!("the body is invalid: {error}")))?;
    Ok((caller, parsed))
}

async fn create(State(state): Shared, request: Request) -> Outcome {
    let (caller, creation) = receive::<Creation>(request).await?;
    if creation.config.is_some_and(|config| !config.is_empty()) {
        return Err(invalid("keyspaces have no settings: omit config"));
    }
    change(&state, caller, Action::Create, creation.name, None).await
}

async fn set_state(State(state): Shared, Path(name): Path<String>, request: Request) -> Outcome {
    let (caller, wanted) = receive::<NewState>(request).await?;
    check_keyspace_name(&name).map_err(invalid)?;
    let wanted = KeyspaceState::from_str_name(&wanted.state.to_ascii_uppercase());
    let action = match wanted {
        Some(KeyspaceState::Enabled) => Action::Enable,
        Some(KeyspaceState::Disabled) => Action::Disable,
        Some(KeyspaceState::Archived | KeyspaceState::Tombstone) => Action::Delete,
        None => {
            return Err(invalid(
                "the state must be ENABLED, DISABLED, ARCHIVED or TOMBSTONE",
            ));
        }
    };
    let mut id = None;
    // With PD, users delete a keyspace in two requests, which set ARCHIVED and then TOMBSTONE. In
    // StrataKV, the first request completes the deletion, so the second must succeed as a no-op.
    if action == Action::Delete {
        let mut named = all(&state).await?;
        named.retain(|keyspace| keyspace.name == name);
        let Some(current) = named.iter().find(|keyspace| !is_deleted(keyspace)) else {
            return found(named.last());
        };
        if wanted == Some(KeyspaceState::Tombstone) {
            match current.state() {
                // Name the ID, because the name may pass to a new keyspace meanwhile.
                KeyspaceState::Archived => id = Some(current.id),
                KeyspaceState::Disabled => {
                    return Err(conflict(
                        "cannot change keyspace state from DISABLED to TOMBSTONE",
                    ));
                }
                _ => {
                    return Err(invalid(format!(
                        "keyspace {name:?} must be disabled before it is deleted"
                    )));
                }
            }
        }
    }
    change(&state, caller, action, name, id).await
}

async fn change(
    state: &HttpState,
    caller: Arc<Caller>,
    action: Action,
    name: String,
    id: Option<u32>,
) -> Outcome {
    let request = ChangeKeyspaceRequest {
        action: action.into(),
        name,
        id,
    };
    let changed = state.tools.work_on_keyspace(caller, request, CHANGE_TIME);
    let changed = changed.await.map_err(of_call)?;
    if !changed.waits_for.is_empty() {
        let reason = format!("repeat the request to continue: {}", changed.waits_for);
        return Err(failure(StatusCode::SERVICE_UNAVAILABLE, reason));
    }
    if action == Action::Create && !changed.is_changed {
        return Err(conflict("keyspace already exists"));
    }
    found(changed.keyspace.as_ref())
}
