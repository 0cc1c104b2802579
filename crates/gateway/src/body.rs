//! Reads the body of a request, within limits of size and time, and parses it.

use std::sync::Arc;
use std::time::Duration;

use axum::body::{Body, HttpBody};
use bytes::Bytes;
use futures::StreamExt;
use http::Version;
use http::request::Parts;
use serde::de::DeserializeOwned;
use tokio::sync::OwnedSemaphorePermit as Permit;
use tokio::time::{Instant, timeout_at};

use crate::budget::MemoryBudget;
use crate::json::TOO_MANY_KEYS;
use crate::problem::{Code, Result};

const BYTES_MAX: usize = 4 << 20;
const ARRIVAL_TIME: Duration = Duration::from_secs(10);

/// Returns the body, and the request's permit. Only bytes that have arrived take memory.
pub(crate) async fn read(
    head: &Parts,
    body: Body,
    budget: &Arc<MemoryBudget>,
    permit: Permit,
) -> Result<(Bytes, Permit)> {
    if body.is_end_stream() {
        return Ok((Bytes::new(), permit));
    }
    let deadline = Instant::now() + ARRIVAL_TIME;
    let announced = body.size_hint().lower();
    // hyper fails a chunked body that lacks its last chunk, but it ends any other silently if its
    // HTTP/2 stream is reset.
    let is_chunked = head.version < Version::HTTP_2 && body.size_hint().exact().is_none();
    let mut chunks = body.into_data_stream();
    let reading = async {
        check_size(announced)?;
        let mut buffer = budget.buffer();
        while let Some(chunk) = chunks.next().await {
            let chunk = chunk
                .map_err(|error| Code::Invalid.because(format!("cannot read the body: {error}")))?;
            check_size((buffer.len() + chunk.len()) as u64)?;
            buffer.push(&chunk)?;
        }
        if !is_chunked && !chunks.is_end_stream() {
            return Err(
                Code::Invalid.because("the upload was cancelled before the end of the body")
            );
        }
        Ok(buffer.freeze())
    };
    match timeout_at(deadline, reading).await {
        Ok(Ok(bytes)) => Ok((bytes, permit)),
        Ok(Err(problem)) => {
            // Many clients read the response only once they have sent the whole body.
            tokio::spawn(timeout_at(deadline, async move {
                let _permit = permit;
                while let Some(Ok(_)) = chunks.next().await {}
            }));
            Err(problem)
        }
        Err(_) => Err(Code::Invalid.because(format!(
            "the body did not arrive within {} s",
            ARRIVAL_TIME.as_secs()
        ))),
    }
}

fn check_size(bytes: u64) -> Result<()> {
    if bytes <= BYTES_MAX as u64 {
        return Ok(());
    }
    Err(Code::TooLarge.because(format!("the body exceeds {} MiB", BYTES_MAX >> 20)))
}

/// Parses a request's body. An error names the field.
pub(crate) fn parse<T: DeserializeOwned>(body: &[u8]) -> Result<T> {
    // Otherwise, serde would accept an array of the fields' values.
    if !body.trim_ascii_start().starts_with(b"{") {
        return Err(Code::Invalid.because("the body must be a JSON object"));
    }
    let mut input = serde_json::Deserializer::from_slice(body);
    let parsed = serde_path_to_error::deserialize(&mut input).map_err(|error| {
        let is_long = error.inner().to_string().starts_with(TOO_MANY_KEYS);
        let code = if is_long {
            Code::TooLarge
        } else {
            Code::Invalid
        };
        code.because(error.to_string())
    })?;
    input
        .end()
        .map_err(|error| Code::Invalid.because(error.to_string()))?;
    Ok(parsed)
}
