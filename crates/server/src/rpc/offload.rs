//! Keeps expensive work for clients off the network threads, which also run Raft.
//!
//! A single poll of a future can compress or decode a message of many megabytes. On a network
//! thread, Raft would send no heartbeats during that time. Such a future is therefore polled by the
//! threads of a [`Pool`]. Each kind of work has its own pool, so that a large response delays
//! neither a health probe nor a TLS handshake.
//!
//! Invariants
//! * Only polling is offloaded. The future's timers, sockets and spawned tasks belong to the
//!   caller's runtime.
//! * Dropping the caller cancels the future, so a pool queues at most one future per call or
//!   connection.

use std::future::pending;
use std::panic::resume_unwind;
use std::pin::Pin;
use std::task::{Context, Poll};

use futures::stream;
use http_body_util::{BodyExt as _, StreamBody};
use tokio::runtime::{Builder, Handle, Runtime};
use tokio::task::JoinSet;
use tonic::body::Body;
use tonic::codegen::Body as _;

/// An uncompressed message of at least this size is decoded or encoded in a pool. A message with a
/// 1 MiB value deliberately stays below this threshold, because decoding it costs little more than
/// copying it.
pub(crate) const LARGE_MESSAGE_BYTES: usize = 2 << 20;

/// A thread pool that runs until it is dropped. A future that runs in the pool must not own the
/// pool.
pub(crate) struct Pool {
    runtime: Option<Runtime>,
    offload: Offload,
}

impl Pool {
    /// Starts a pool of `threads` threads.
    ///
    /// # Panics
    /// If a thread cannot be spawned.
    pub(crate) fn start(name: &str, threads: usize) -> Self {
        let runtime = Builder::new_multi_thread()
            .thread_name(name)
            .worker_threads(threads)
            .build()
            .expect("a runtime without drivers opens no files");
        Pool {
            offload: Offload(runtime.handle().clone()),
            runtime: Some(runtime),
        }
    }

    pub(crate) fn offload(&self) -> &Offload {
        &self.offload
    }
}

impl Drop for Pool {
    /// Waits for the pool's threads to finish their current polls. The polled futures use timers of
    /// the caller's runtime, and would panic if that runtime stopped first. The pool is dropped on
    /// a separate thread, because tokio forbids dropping a runtime on another runtime's thread.
    fn drop(&mut self) {
        let runtime = self.runtime.take();
        let _ = std::thread::spawn(move || drop(runtime)).join();
    }
}

/// Submits work to a [`Pool`].
#[derive(Clone)]
pub(crate) struct Offload(Handle);

impl Offload {
    /// Runs `work` in the pool. If the pool has stopped, the returned future never completes.
    pub(crate) fn run<F>(&self, work: F) -> impl Future<Output = F::Output> + Send + use<F>
    where
        F: Future + Send + 'static,
        F::Output: Send + 'static,
    {
        let work = InRuntime {
            runtime: Handle::current(),
            work: Some(Box::pin(work)),
        };
        // A `JoinSet` aborts its task when it is dropped.
        let mut task = JoinSet::new();
        task.spawn_on(work, &self.0);
        async move {
            match task.join_next().await {
                Some(Ok(output)) => output,
                Some(Err(error)) if error.is_panic() => resume_unwind(error.into_panic()),
                _ => pending().await,
            }
        }
    }

    /// Wraps a response body so that its frames are produced in the pool. A frame is produced only
    /// when the connection polls for it, and tonic encodes and compresses a message during that
    /// poll.
    pub(crate) fn body(&self, body: Body) -> Body {
        // Do not wrap an empty body. If a gRPC response has no messages, its headers frame must end
        // the stream.
        if body.is_end_stream() {
            return body;
        }
        let frames = stream::unfold((body, self.clone()), |(mut body, offload)| async move {
            let (frame, body) = offload.run(async move { (body.frame().await, body) }).await;
            Some((frame?, (body, offload)))
        });
        Body::new(StreamBody::new(frames))
    }
}

/// A future that enters `runtime` whenever it is polled or dropped, regardless of the current
/// thread.
struct InRuntime<F> {
    runtime: Handle,
    /// `None` only during `drop`.
    work: Option<Pin<Box<F>>>,
}

impl<F: Future> Future for InRuntime<F> {
    type Output = F::Output;

    fn poll(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<F::Output> {
        let InRuntime { runtime, work } = self.get_mut();
        let _entered = runtime.enter();
        work.as_mut()
            .map_or(Poll::Pending, |work| work.as_mut().poll(context))
    }
}

impl<F> Drop for InRuntime<F> {
    fn drop(&mut self) {
        let _entered = self.runtime.enter();
        self.work = None;
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicUsize, Ordering};
    use std::sync::{Arc, mpsc};
    use std::thread;
    use std::time::Duration;

    use bytes::Bytes;
    use futures::StreamExt as _;
    use hyper::body::Frame;
    use tokio::sync::oneshot;
    use tonic::Status;

    use super::*;

    fn thread_name() -> String {
        thread::current().name().unwrap_or_default().to_owned()
    }

    #[tokio::test]
    async fn blocking_work_does_not_stall_the_calling_runtime() {
        let pool = Pool::start("pool", 1);
        let work = pool.offload().run(async {
            tokio::time::sleep(Duration::from_millis(1)).await;
            let (sender, receiver) = mpsc::channel();
            tokio::spawn(async move { sender.send(thread_name()) });
            (thread_name(), receiver.recv().unwrap())
        });
        assert_eq!(work.await, ("pool".to_owned(), thread_name()));
    }

    #[tokio::test]
    async fn work_is_cancelled_when_its_caller_is_dropped() {
        let pool = Pool::start("pool", 1);
        let (held, released) = oneshot::channel::<()>();
        drop(pool.offload().run(async move {
            let _held = held;
            pending::<()>().await;
        }));
        assert!(released.await.is_err());
    }

    #[tokio::test]
    async fn offloaded_body_produces_frames_on_demand_in_the_pool() {
        let (pool, produced) = (Pool::start("pool", 1), Arc::new(AtomicUsize::new(0)));
        let counter = produced.clone();
        let frames = stream::iter(0..2).map(move |_| {
            counter.fetch_add(1, Ordering::SeqCst);
            Ok::<_, Status>(Frame::data(Bytes::from(thread_name())))
        });
        let mut body = pool.offload().body(Body::new(StreamBody::new(frames)));
        for count in 1..=2 {
            let frame = body.frame().await.unwrap().unwrap();
            assert_eq!(frame.into_data().unwrap(), "pool");
            pool.offload().run(async {}).await;
            assert_eq!(produced.load(Ordering::SeqCst), count);
        }
        assert!(body.frame().await.is_none());
        assert!(pool.offload().body(Body::empty()).is_end_stream());
    }
}
