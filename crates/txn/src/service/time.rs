//! Limits and reports the time that a command waits.

use std::future::poll_fn;
use std::pin::{Pin, pin};
use std::task::Poll;
use std::time::Duration;

use super::TxnService;
use crate::host::Wait;

impl TxnService {
    /// Reports a wait to the host, unless the future is ready immediately. The future is borrowed so
    /// that it does not take up its space twice.
    pub(crate) fn waiting<F: Future>(
        &self,
        wait: Wait,
        mut future: Pin<&mut F>,
    ) -> impl Future<Output = F::Output> {
        let mut is_waiting = false;
        poll_fn(move |context| {
            let polled = future.as_mut().poll(context);
            if is_waiting != polled.is_pending() {
                is_waiting = polled.is_pending();
                self.host.note_wait(is_waiting.then_some(wait));
            }
            polled
        })
    }

    /// Returns the future's output, or `None` at the deadline. The timer is created lazily, because
    /// most futures here are ready immediately.
    pub(crate) async fn within<T>(
        &self,
        deadline: Duration,
        future: impl Future<Output = T>,
    ) -> Option<T> {
        let (mut future, mut timer) = (pin!(future), None);
        poll_fn(|context| match future.as_mut().poll(context) {
            Poll::Ready(output) => Poll::Ready(Some(output)),
            Poll::Pending => timer
                .get_or_insert_with(|| self.host.sleep_until(deadline))
                .as_mut()
                .poll(context)
                .map(|()| None),
        })
        .await
    }

    /// Returns the deadline of a step that may take at most `time_max`, and must leave half of the
    /// time until `deadline` to the rest of its command.
    pub(super) fn halfway(&self, deadline: Duration, time_max: Duration) -> Duration {
        let now = self.host.now();
        now + time_max.min(deadline.saturating_sub(now) / 2)
    }
}
