//! Detects a client that has stopped reading a response of the HTTP API, and so holds its memory.
//!
//! The socket cannot show this, because an HTTP/2 client may withhold one stream's window. Instead,
//! whatever waits for the client holds the token of the period in which it began to wait. A token
//! that outlasts the next period reveals a stall.

use std::pin::Pin;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Weak};
use std::task::{Context, Poll, ready};
use std::time::Duration;

use axum::body::Body;
use bytes::Bytes;
use http_body_util::BodyExt;
use hyper::body::{Body as HttpBody, Frame, SizeHint};
use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::task::AbortHandle;

/// A client has between one and two periods to read each part of a response.
const PERIOD: Duration = Duration::from_secs(30);

/// Watches the responses of one connection until it is dropped.
pub(super) struct Unread {
    shared: Arc<Shared>,
    task: AbortHandle,
}

#[derive(Default)]
struct Shared {
    token: Mutex<Arc<()>>,
    is_stalled: AtomicBool,
}

impl Unread {
    /// Starts a task that notifies `close` of a stall.
    pub(super) fn start(close: Arc<Notify>) -> Self {
        let shared = Arc::new(Shared::default());
        let watched = shared.clone();
        let task = tokio::spawn(async move {
            let mut previous = Weak::<()>::new();
            loop {
                tokio::time::sleep(PERIOD).await;
                if previous.strong_count() > 0 {
                    break;
                }
                previous = Arc::downgrade(&std::mem::take(&mut *watched.token.lock()));
            }
            watched.is_stalled.store(true, Ordering::Relaxed);
            close.notify_one();
        });
        Unread {
            shared,
            task: task.abort_handle(),
        }
    }

    pub(super) fn is_stalled(&self) -> bool {
        self.shared.is_stalled.load(Ordering::Relaxed)
    }

    pub(super) fn watch(&self, body: Body) -> Body {
        Body::new(Watched {
            body,
            token: Some(self.shared.token.lock().clone()),
            shared: self.shared.clone(),
        })
    }
}

impl Drop for Unread {
    fn drop(&mut self) {
        self.task.abort();
    }
}

struct Watched {
    body: Body,
    /// Absent while the connection waits for the body.
    token: Option<Arc<()>>,
    shared: Arc<Shared>,
}

struct Unsent {
    bytes: Bytes,
    _token: Arc<()>,
}

impl AsRef<[u8]> for Unsent {
    fn as_ref(&self) -> &[u8] {
        &self.bytes
    }
}

/// Keeps `token` until all bytes of `body` are sent. The connection drops the body itself earlier.
pub(super) fn holding(body: Body, token: Arc<()>) -> Body {
    Body::new(body.map_frame(move |frame| hold(frame, token.clone())))
}

fn hold(frame: Frame<Bytes>, token: Arc<()>) -> Frame<Bytes> {
    frame.map_data(|bytes| {
        Bytes::from_owner(Unsent {
            bytes,
            _token: token,
        })
    })
}

impl HttpBody for Watched {
    type Data = Bytes;
    type Error = axum::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, axum::Error>>> {
        drop(self.token.take());
        let Some(frame) = ready!(Pin::new(&mut self.body).poll_frame(context)) else {
            return Poll::Ready(None);
        };
        let token = self.shared.token.lock().clone();
        self.token = Some(token.clone());
        Poll::Ready(Some(frame.map(|frame| hold(frame, token))))
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}

#[cfg(test)]
mod tests {
    use futures::{FutureExt, stream};

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn only_a_response_that_waits_for_its_client_stalls() {
        let closes: [Arc<Notify>; 4] = Default::default();
        let [unpolled, unsent, sent, idle] = closes.clone().map(Unread::start);
        let _body = unpolled.watch("x".into());
        let _frame = unsent.watch("x".into()).frame().await;
        drop(sent.watch("x".into()).frame().await);
        let mut events = idle.watch(Body::from_stream(
            stream::pending::<std::io::Result<Bytes>>(),
        ));
        assert!(events.frame().now_or_never().is_none());
        tokio::time::sleep(PERIOD * 3).await;
        let closed = closes
            .each_ref()
            .map(|close| close.notified().now_or_never().is_some());
        assert_eq!(closed, [true, true, false, false]);
    }
}
