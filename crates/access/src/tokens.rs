//! Tokens: secrets with which users prove their names over HTTP.
//!
//! ```text
//! secret --SHA-256--> browser key --SHA-256--> hash --first bytes--> ID
//! ```
//!
//! A program sends the secret, a browser's cookie holds the browser key, and the policy stores the hash.
//! None reveals the one before it. Browsers also send a cookie to the other ports of its host, and
//! whoever obtains it there cannot write with it. A secret is random, so it needs no salt or slow hash.

use aws_lc_rs::digest::{SHA256, SHA256_OUTPUT_LEN, digest};
use strata_proto::stratapb::{AccessPolicy, AddToken, Role, Token};

use crate::change::ChangeError::{self, Invalid, NotFound};
use crate::change::existing_user;

/// Every secret starts with this, so that people and scanners recognize one.
pub const TOKEN_PREFIX: &str = "strata_";
/// Number of bytes of a token's hash that form its ID.
const ID_BYTES: usize = 8;
/// Maximum number of tokens per user, because every store keeps the whole policy.
const TOKENS_MAX: usize = 100;

/// What the policy stores instead of a secret.
pub type TokenHash = [u8; SHA256_OUTPUT_LEN];

/// Returns the secret of a new token.
#[must_use]
pub fn token_secret(random: [u8; 32]) -> String {
    format!("{TOKEN_PREFIX}{}", hex::encode(random))
}

/// Returns what a browser keeps instead of a secret.
#[must_use]
pub fn browser_key(secret: &[u8]) -> String {
    hex::encode(digest(&SHA256, secret))
}

/// Returns the hash of the token with this browser key.
#[must_use]
pub fn browser_key_hash(key: &[u8]) -> TokenHash {
    let hash = digest(&SHA256, key);
    hash.as_ref().try_into().expect("the length of SHA-256")
}

/// Returns the hash of the token with this secret.
#[must_use]
pub fn token_hash(secret: &[u8]) -> TokenHash {
    browser_key_hash(browser_key(secret).as_bytes())
}

/// Returns the name of a token in lists and logs.
#[must_use]
pub fn token_id(hash: &[u8]) -> String {
    hex::encode(&hash[..hash.len().min(ID_BYTES)])
}

/// Returns whether a token has expired at this time since 1970.
#[must_use]
pub fn has_expired(token: &Token, now_seconds: i64) -> bool {
    token.expires_at.is_some_and(|last| now_seconds > last)
}

fn position(policy: &AccessPolicy, hash: &[u8]) -> Result<usize, usize> {
    (policy.tokens).binary_search_by(|token| token.hash[..].cmp(hash))
}

/// Returns the name of a token's user.
///
/// # Errors
/// The token is not valid. The message says why.
pub fn token_user<'a>(
    policy: &'a AccessPolicy,
    hash: &TokenHash,
    now_seconds: i64,
) -> Result<&'a str, &'static str> {
    match position(policy, hash).map(|position| &policy.tokens[position]) {
        Ok(token) if has_expired(token, now_seconds) => Err("the token has expired"),
        Ok(token) => Ok(&token.user),
        Err(_) => Err("the token is wrong, revoked or expired"),
    }
}

/// Adds a token, and drops the expired ones, so that short-lived tokens need no cleaning up.
pub(crate) fn add_token(
    policy: &mut AccessPolicy,
    wanted: &AddToken,
    now_seconds: i64,
) -> Result<(), ChangeError> {
    let AddToken { hash, user, .. } = wanted;
    if policy.users[existing_user(policy, user)?].role() == Role::Node {
        return Err(Invalid(format!(
            "{user:?} is a node, and nodes use only certificates"
        )));
    }
    if hash.len() != SHA256_OUTPUT_LEN {
        return Err(Invalid("the token's hash is malformed".to_owned()));
    }
    let expires_at = (wanted.ttl_seconds).map(|ttl| now_seconds.saturating_add(ttl.into()));
    match position(policy, hash) {
        Ok(known) if policy.tokens[known].user == *user => return Ok(()),
        Ok(_) => return Err(Invalid("the token belongs to another user".to_owned())),
        Err(position) => policy.tokens.insert(
            position,
            Token {
                hash: hash.clone(),
                user: user.clone(),
                created_at: now_seconds,
                expires_at,
            },
        ),
    }
    let tokens = &mut policy.tokens;
    tokens.retain(|token| !has_expired(token, now_seconds));
    if tokens.iter().filter(|token| token.user == *user).count() > TOKENS_MAX {
        return Err(Invalid(format!(
            "a user has at most {TOKENS_MAX} tokens: revoke some"
        )));
    }
    Ok(())
}

pub(crate) fn revoke_token(policy: &mut AccessPolicy, id: &str) -> Result<(), ChangeError> {
    // Do not repeat a malformed ID, which may be a part of a secret.
    if !hex::decode(id).is_ok_and(|bytes| bytes.len() == ID_BYTES) {
        return Err(Invalid(format!(
            "a token's ID has {} hexadecimal digits: see `strata token list`",
            2 * ID_BYTES
        )));
    }
    let mut ids = policy.tokens.iter().map(|token| token_id(&token.hash));
    let known = ids.position(|known| known == id);
    let known = known.ok_or_else(|| NotFound(format!("token {id} does not exist")))?;
    policy.tokens.remove(known);
    Ok(())
}
