//! Sends the body of a request: what is ready at once, and the rest from a separate task.

use super::progress::LARGE_BYTES;
use bytes::Bytes;
use h2::{Reason, SendStream};
use std::future::poll_fn;
use std::pin::Pin;
use std::task::{Context, Poll, ready};
use tokio::sync::oneshot;
use tonic::body::Body;
use tonic::codegen::{Body as HttpBody, StdError};

/// The body of a request that is being sent.
pub(super) struct Outgoing {
    /// The chunks that are ready, in order.
    chunks: [Option<Bytes>; 2],
    /// The rest of the body, or `None` if the body has ended.
    rest: Option<Body>,
}

impl Outgoing {
    /// Takes the chunks that are available without waiting. For a unary call, that is the whole
    /// body.
    pub(super) async fn begin(body: Body) -> Result<Self, StdError> {
        let mut outgoing = Self {
            chunks: [None, None],
            rest: Some(body),
        };
        for index in 0..outgoing.chunks.len() {
            let Some(body) = &mut outgoing.rest else {
                break;
            };
            match poll_fn(|context| Poll::Ready(poll_chunk(body, context))).await {
                Poll::Ready(Some(chunk)) => outgoing.chunks[index] = Some(chunk?),
                Poll::Ready(None) => outgoing.rest = None,
                Poll::Pending => break,
            }
        }
        Ok(outgoing)
    }

    pub(super) fn is_large(&self) -> bool {
        self.chunks
            .iter()
            .flatten()
            .any(|chunk| chunk.len() >= LARGE_BYTES)
    }

    pub(super) fn is_empty(&self) -> bool {
        self.chunks[0].is_none() && self.rest.is_none()
    }

    /// Sends the chunks that are ready. If they are the whole body, ends the stream. If they are
    /// not, spawns a task that sends the rest of the body. Dropping the returned sender cancels
    /// that task.
    pub(super) fn send(
        self,
        mut stream: SendStream<Bytes>,
    ) -> Result<Option<oneshot::Sender<()>>, h2::Error> {
        let Self { chunks, rest } = self;
        let mut chunks = chunks.into_iter().flatten().peekable();
        while let Some(chunk) = chunks.next() {
            let ends = rest.is_none() && chunks.peek().is_none();
            stream.send_data(chunk, ends)?;
        }
        Ok(rest.map(|mut rest| {
            let (cancel, cancelled) = oneshot::channel();
            tokio::spawn(async move {
                tokio::select! {
                    biased;
                    _ = cancelled => stream.send_reset(Reason::CANCEL),
                    () = send_rest(&mut stream, &mut rest) => {}
                }
                // `Streams::wait_for_reset` relies on the body being dropped after the reset.
                drop(rest);
            });
            cancel
        }))
    }
}

/// Polls for the next data chunk of a body. Other frames are skipped, because requests have no
/// trailers.
fn poll_chunk(
    body: &mut Body,
    context: &mut Context<'_>,
) -> Poll<Option<Result<Bytes, tonic::Status>>> {
    loop {
        match ready!(Pin::new(&mut *body).poll_frame(context)) {
            Some(Ok(frame)) => {
                if let Ok(chunk) = frame.into_data() {
                    return Poll::Ready(Some(Ok(chunk)));
                }
            }
            Some(Err(status)) => return Poll::Ready(Some(Err(status))),
            None => return Poll::Ready(None),
        }
    }
}

/// Sends a body chunk by chunk, as flow control allows, until either side ends the stream.
async fn send_rest(stream: &mut SendStream<Bytes>, body: &mut Body) {
    loop {
        let next = poll_fn(|context| match stream.poll_reset(context) {
            Poll::Ready(_) => Poll::Ready(None),
            Poll::Pending => poll_chunk(body, context).map(Some),
        });
        let sent = match next.await {
            // The node has reset the stream, or the connection failed.
            None => return,
            Some(Some(Ok(chunk))) => send_chunk(stream, chunk).await,
            Some(Some(Err(_))) => {
                stream.send_reset(Reason::CANCEL);
                return;
            }
            Some(None) => {
                // Ignore a failure here: whoever reads the response gets the error.
                let _ = stream.send_data(Bytes::new(), true);
                return;
            }
        };
        if sent.is_err() {
            return;
        }
    }
}

async fn send_chunk(stream: &mut SendStream<Bytes>, mut chunk: Bytes) -> Result<(), h2::Error> {
    while !chunk.is_empty() {
        stream.reserve_capacity(chunk.len());
        match poll_fn(|context| stream.poll_capacity(context)).await {
            Some(capacity) => {
                let part = chunk.split_to(capacity?.min(chunk.len()));
                if !part.is_empty() {
                    stream.send_data(part, false)?;
                }
            }
            None => return Err(Reason::CANCEL.into()),
        }
    }
    Ok(())
}
