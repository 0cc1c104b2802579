//! The body of a response.

use super::progress::{LARGE_BYTES, Progress};
use bytes::Bytes;
use h2::RecvStream;
use http_body::{Body as HttpBody, Frame};
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use tokio::sync::oneshot;

/// The body of a response on a `Connection`. Reading a chunk of data immediately releases its
/// flow-control capacity.
pub struct ResponseBody {
    stream: RecvStream,
    /// Dropping this sender stops the task that sends the rest of the request body.
    _cancel: Option<oneshot::Sender<()>>,
    /// Whether all data has been read, so that only trailers remain.
    data_ended: bool,
    progress: Arc<Progress>,
}

impl ResponseBody {
    pub(super) fn new(
        stream: RecvStream,
        cancel: Option<oneshot::Sender<()>>,
        progress: Arc<Progress>,
    ) -> Self {
        Self {
            stream,
            _cancel: cancel,
            data_ended: false,
            progress,
        }
    }
}

impl HttpBody for ResponseBody {
    type Data = Bytes;
    type Error = h2::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, h2::Error>>> {
        if !self.data_ended {
            match ready!(self.stream.poll_data(context)) {
                Some(Ok(data)) => {
                    if data.len() >= LARGE_BYTES {
                        self.progress.record();
                    }
                    // Ignore a failure here: it means that the stream has ended with an error,
                    // which the next read returns.
                    let _ = self.stream.flow_control().release_capacity(data.len());
                    return Poll::Ready(Some(Ok(Frame::data(data))));
                }
                Some(Err(error)) => return Poll::Ready(Some(Err(error))),
                None => self.data_ended = true,
            }
        }
        let trailers = ready!(self.stream.poll_trailers(context));
        Poll::Ready(trailers.transpose().map(|end| end.map(Frame::trailers)))
    }

    fn is_end_stream(&self) -> bool {
        self.stream.is_end_stream()
    }
}
