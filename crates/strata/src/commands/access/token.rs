//! `strata token`: create, list and revoke tokens. Only a token's hash leaves this process.

use jiff::Timestamp;
use serde_json::{Value, json};
use strata_access::{TOKEN_PREFIX, has_expired, token_hash, token_id, token_secret};
use strata_client::Admin;
use strata_proto::stratapb::change_access_request::Change;
use strata_proto::stratapb::{AddToken, Token};

use super::{report, send};
use crate::args::{Global, TokenCommand};
use crate::connect::connect;
use crate::exit::{Context, Outcome};
use crate::output;

/// Runs one subcommand.
pub async fn run(global: &Global, command: TokenCommand) -> Outcome {
    let admin = connect(global).await?.admin();
    match command {
        TokenCommand::Create { user, ttl } => create(global, &admin, user, ttl).await,
        TokenCommand::List => {
            let mut tokens = admin.access(false).await?.policy.unwrap_or_default().tokens;
            tokens.sort_by_key(|token| (token.user.clone(), token.created_at));
            let json = Value::from_iter(tokens.iter().map(to_json));
            let rows = Vec::from_iter(tokens.iter().map(row));
            output::print(global.format, &json, || {
                output::table(&["id", "user", "created", "expires"], &rows)
            })
        }
        TokenCommand::Revoke { id } => {
            let id = match id.starts_with(TOKEN_PREFIX) {
                true => token_id(&token_hash(id.as_bytes())),
                false => id,
            };
            let change = Change::RevokeToken(id.clone());
            let response = send(&admin, change).await?;
            let json = json!({ "id": id, "revoked": true });
            let line = format!("token {id} is revoked");
            report(global, json, line, &response.unconfirmed)
        }
    }
}

/// Creates a token, and prints it.
pub(super) async fn create(
    global: &Global,
    admin: &Admin,
    user: String,
    ttl: Option<u64>,
) -> Outcome {
    let mut random = [0; _];
    aws_lc_rs::rand::fill(&mut random).context("cannot get random bytes")?;
    let secret = token_secret(random);
    let hash = token_hash(secret.as_bytes());
    let id = token_id(&hash);
    let json = json!({ "id": id, "user": user, "token": secret });
    let note = format!("token {id} of user {user:?} is shown only once");
    let change = Change::AddToken(AddToken {
        hash: hash.to_vec().into(),
        user,
        ttl_seconds: ttl.map(|seconds| seconds as u32),
    });
    let response = send(admin, change).await?;
    output::note(&note);
    report(global, json, secret, &response.unconfirmed)
}

fn date(seconds: i64) -> String {
    let time = Timestamp::from_second(seconds).unwrap_or(Timestamp::MAX);
    time.to_string()
}

fn is_expired(token: &Token) -> bool {
    has_expired(token, Timestamp::now().as_second())
}

fn to_json(token: &Token) -> Value {
    json!({
        "id": token_id(&token.hash),
        "user": token.user,
        "created": date(token.created_at),
        "expires": token.expires_at.map(date),
        "expired": is_expired(token),
    })
}

fn row(token: &Token) -> Vec<String> {
    let expires = token.expires_at.map_or("never".to_owned(), date);
    vec![
        token_id(&token.hash),
        token.user.clone(),
        date(token.created_at),
        expires + if is_expired(token) { " (expired)" } else { "" },
    ]
}
