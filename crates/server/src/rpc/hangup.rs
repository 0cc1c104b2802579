//! Notices that an HTTP/1 client has closed its connection.
//!
//! hyper drops a request when it reads the end of the input. But it reads nothing while it holds bytes
//! beyond that request, such as a stray line break or a pipelined request. A caller that waited for a
//! lock would then get it after it has gone. So whenever hyper is not reading, this reads ahead.

use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};

use bytes::{BufMut, BytesMut};
use parking_lot::Mutex;
use tokio::io::{AsyncRead, ReadBuf};
use tokio::sync::watch;

/// Maximum size of the input that is read ahead. Behind more than this, a hang-up goes unnoticed.
const AHEAD_BYTES_MAX: usize = 4 << 10;

/// The input of a connection. Clones share it.
#[derive(Clone)]
pub(super) struct Lookahead<R>(Arc<Mutex<State<R>>>);

struct State<R> {
    from: R,
    ahead: BytesMut,
    /// Whether a read has waited for input since the last look.
    is_reading: bool,
    /// Dropped at the end of the input.
    open: Option<watch::Sender<()>>,
}

impl<R: AsyncRead + Unpin> Lookahead<R> {
    /// Also returns a channel that closes when the client does.
    pub(super) fn new(from: R) -> (Self, watch::Receiver<()>) {
        let (open, hangup) = watch::channel(());
        let state = State {
            from,
            ahead: BytesMut::new(),
            is_reading: false,
            open: Some(open),
        };
        (Self(Arc::new(Mutex::new(state))), hangup)
    }

    /// Looks for the end of the input. Call this after each poll of the connection, in its task.
    pub(super) fn look(&self, context: &mut Context<'_>) {
        let state = &mut *self.0.lock();
        let room = AHEAD_BYTES_MAX - state.ahead.len();
        if std::mem::take(&mut state.is_reading) || state.open.is_none() || room == 0 {
            return;
        }
        let mut bytes = [0; AHEAD_BYTES_MAX];
        let mut read = ReadBuf::new(&mut bytes[..room]);
        match Pin::new(&mut state.from).poll_read(context, &mut read) {
            Poll::Pending => return,
            Poll::Ready(Ok(())) if !read.filled().is_empty() => state.ahead.put(read.filled()),
            Poll::Ready(_) => state.open = None,
        }
        context.waker().wake_by_ref();
    }
}

impl<R: AsyncRead + Unpin> AsyncRead for Lookahead<R> {
    fn poll_read(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        into: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let state = &mut *self.0.lock();
        if state.ahead.is_empty() {
            let polled = Pin::new(&mut state.from).poll_read(context, into);
            state.is_reading = polled.is_pending();
            return polled;
        }
        let mut ahead = std::mem::take(&mut state.ahead);
        into.put_slice(&ahead.split_to(into.remaining().min(ahead.len())));
        // An idle connection keeps no buffer.
        if !ahead.is_empty() {
            state.ahead = ahead;
        }
        Poll::Ready(Ok(()))
    }
}

#[cfg(test)]
mod tests {
    use std::task::Waker;

    use tokio::io::{AsyncReadExt, AsyncWriteExt, duplex};

    use super::*;

    #[tokio::test]
    async fn hangup_is_noticed_behind_unread_input_and_none_of_that_is_lost() {
        for length in [0, 2, AHEAD_BYTES_MAX - 1, 3 * AHEAD_BYTES_MAX] {
            let sent = Vec::from_iter((0..length).map(|index| (index % 251) as u8));
            let (mut client, server) = duplex(1 << 20);
            let (mut input, hangup) = Lookahead::new(server);
            let is_noticed = || {
                (0..3).for_each(|_| input.look(&mut Context::from_waker(Waker::noop())));
                hangup.has_changed().is_err()
            };
            client.write_all(&sent).await.unwrap();
            assert!(!is_noticed(), "{length}");
            drop(client);
            assert_eq!(is_noticed(), length < AHEAD_BYTES_MAX, "{length}");
            let mut received = Vec::new();
            input.read_to_end(&mut received).await.unwrap();
            assert_eq!(received, sent);
        }
    }
}
