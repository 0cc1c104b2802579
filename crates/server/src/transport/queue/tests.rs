//! Tests of the queue over loopback sockets. The test acts as the sender task, the pushing threads,
//! and the remote store, which reads frames and checks the order of their messages.

use super::*;
use crate::transport::frames::pulse_of_frame;
use bytes::Bytes;
use std::time::Duration;
use strata_net::authority::Authority;
use strata_net::{ReadHalf, Security, Socket, dial};
use strata_proto::eraftpb::MessageType;
use strata_proto::metapb::Peer;
use tokio::net::{TcpListener, TcpStream};

use super::super::frames::{Assembly, FrameReader, messages_between};

const LIMITS: QueueLimits = QueueLimits {
    messages: 100,
    bytes: 64 << 20,
    frame_bytes: 1 << 20,
    message_bytes: 32 << 20,
};

fn queue(limits: QueueLimits) -> MessageQueue {
    MessageQueue::new(limits, IntCounter::new("frames", "frames").unwrap())
}

fn peer(store_id: u64) -> Peer {
    Peer {
        store_id,
        ..Peer::default()
    }
}

fn message(region_id: u64, bytes: usize) -> RaftMessage {
    RaftMessage {
        region_id,
        from_peer: Some(peer(2)),
        to_peer: Some(peer(1)),
        extra_ctx: Bytes::from_iter((0..=250).cycle().take(bytes)),
        ..Default::default()
    }
}

fn ids<'a>(messages: impl IntoIterator<Item = &'a RaftMessage>) -> Vec<u64> {
    messages
        .into_iter()
        .map(|message| message.region_id)
        .collect()
}

/// Returns both ends of a new connection.
async fn connection() -> (Arc<WriteHalf>, FrameReader<ReadHalf>) {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let near = TcpStream::connect(listener.local_addr().unwrap())
        .await
        .unwrap();
    let (far, _) = listener.accept().await.unwrap();
    let (_, write) = Socket::from(near).into_split();
    let (read, _) = Socket::from(far).into_split();
    (Arc::new(write), FrameReader::new(read))
}

/// Returns both ends of a new TLS connection.
async fn secure_connection() -> (Arc<WriteHalf>, FrameReader<ReadHalf>) {
    let dir = tempfile::tempdir().unwrap();
    let authority = Authority::new("test").unwrap();
    let signed = authority.sign("test", &["127.0.0.1"], 4000).unwrap();
    let security = Security::read(signed.write(&authority, dir.path()).unwrap()).unwrap();
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap().to_string();
    let accept = async { security.accept(listener.accept().await?.0).await };
    let near = dial(&address, Duration::from_secs(60), Some(&security));
    let (far, near) = tokio::join!(accept, near);
    let (_, write) = near.unwrap().into_split();
    let (read, _) = far.unwrap().into_split();
    (Arc::new(write), FrameReader::new(read))
}

async fn next(frames: &mut FrameReader<ReadHalf>) -> Vec<u64> {
    let frame = tokio::time::timeout(Duration::from_secs(60), frames.next(usize::MAX));
    let frame = frame.await.expect("a frame").unwrap();
    let (messages, refused) = messages_between(frame, 2, 1).unwrap();
    assert_eq!(refused, 0);
    for received in &messages {
        let sent = message(received.region_id, received.extra_ctx.len());
        assert!(*received == sent, "message {} has changed", sent.region_id);
    }
    ids(&messages)
}

/// Attaches a socket and performs the sender task's initial write.
async fn attach(queue: &MessageQueue, socket: &Arc<WriteHalf>) {
    queue.attach(socket.clone());
    notified(queue).await;
    write_all(queue, socket).await;
}

/// Takes the writer, like a thread that stalls while holding it.
fn hold(queue: &MessageQueue) -> Writer {
    match std::mem::replace(&mut queue.state.lock().role, Role::Writing) {
        Role::Idle(writer) => writer,
        _ => panic!("all was written"),
    }
}

/// Waits until the sender task is notified that it has something to write.
async fn notified(queue: &MessageQueue) {
    let notified = tokio::time::timeout(Duration::from_secs(60), queue.ready());
    notified.await.expect("the sender task is notified");
}

/// Writes messages as the sender task would, until the queue is empty.
async fn write_all(queue: &MessageQueue, socket: &WriteHalf) {
    loop {
        match queue.write_pending() {
            Written::All => return,
            Written::Blocked => socket.writable().await.unwrap(),
            Written::More => tokio::task::yield_now().await,
            Written::Failed(error) => panic!("{error}"),
        }
    }
}

#[tokio::test]
async fn small_message_passes_a_large_append_in_a_full_socket() {
    for (socket, mut frames) in [connection().await, secure_connection().await] {
        let queue = queue(LIMITS);
        attach(&queue, &socket).await;
        let mut large = message(1, 8 << 20);
        large
            .message
            .get_or_insert_default()
            .set_msg_type(MessageType::MsgAppend);
        queue.push(vec![large.clone()]);
        while !matches!(queue.write_pending(), Written::Blocked) {}
        let written = large.encoded_len() - queue.state.lock().waiting.bytes();
        assert!(
            written < 1 << 20,
            "the operating system holds {written} bytes"
        );
        queue.push(vec![message(2, 10)]);
        let read = async {
            let (mut assembly, mut received) = (Assembly::default(), Vec::new());
            while received.len() < 2 {
                let frame = frames.next(1 << 20).await.unwrap();
                if let Some(frame) = assembly.add(frame, LIMITS.message_bytes).unwrap() {
                    received.extend(messages_between(frame, 2, 1).unwrap().0);
                }
            }
            assert!(received == [message(2, 10), large]);
        };
        tokio::join!(write_all(&queue, &socket), read);
    }
}

#[tokio::test]
async fn pushing_thread_writes_small_messages_itself() {
    let queue = queue(LIMITS);
    assert_eq!(queue.push(vec![message(1, 10), message(2, 10)]), 0);
    let (socket, mut frames) = connection().await;
    queue.attach(socket.clone());
    queue.push(vec![message(3, 10)]);
    write_all(&queue, &socket).await;
    assert_eq!(
        next(&mut frames).await,
        [1, 2, 3],
        "messages queued before the stream was attached"
    );
    // From here on, the sender task is not involved.
    queue.push(vec![message(4, 10)]);
    assert_eq!(next(&mut frames).await, [4]);
    queue.push(vec![message(5, 10), message(6, 10)]);
    assert_eq!(next(&mut frames).await, [5, 6]);
    assert_eq!(queue.frames.get(), 3);
}

#[tokio::test]
async fn large_messages_are_left_to_the_sender_task() {
    let queue = queue(LIMITS);
    let (socket, mut frames) = connection().await;
    attach(&queue, &socket).await;
    queue.push(vec![message(1, 10 << 20)]);
    queue.push(vec![message(2, 10)]);
    assert_eq!(queue.frames.get(), 0, "the pushing thread writes nothing");
    notified(&queue).await;
    let write = write_all(&queue, &socket);
    let read = async {
        assert_eq!(next(&mut frames).await, [1]);
        assert_eq!(next(&mut frames).await, [2]);
    };
    tokio::join!(write, read);
}

#[tokio::test]
async fn sender_task_takes_over_when_the_socket_is_full() {
    check_full_socket(connection().await).await;
}

/// The sender task also writes any data that is still buffered in the TLS layer.
#[tokio::test]
async fn sender_task_takes_over_when_the_tls_socket_is_full() {
    check_full_socket(secure_connection().await).await;
}

async fn check_full_socket((socket, mut frames): (Arc<WriteHalf>, FrameReader<ReadHalf>)) {
    let queue = queue(LIMITS);
    attach(&queue, &socket).await;
    let mut pushed = 0;
    while matches!(queue.state.lock().role, Role::Idle(_)) {
        pushed += 1;
        queue.push(vec![message(pushed, 60_000)]);
        assert!(pushed < 10_000, "an unread socket eventually fills up");
    }
    notified(&queue).await;
    queue.push(vec![message(pushed + 1, 10)]);
    let read = async {
        for id in 1..=pushed + 1 {
            assert_eq!(next(&mut frames).await, [id]);
        }
    };
    tokio::join!(write_all(&queue, &socket), read);
    queue.push(vec![message(7, 10)]);
    assert_eq!(next(&mut frames).await, [7], "pushing threads write again");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn messages_from_each_thread_stay_in_order() {
    const THREADS: u64 = 4;
    const MESSAGES: u64 = 2_000;
    let queue = Arc::new(queue(QueueLimits {
        messages: 100_000,
        ..LIMITS
    }));
    let (socket, mut frames) = connection().await;
    queue.attach(socket.clone());
    let task = tokio::spawn({
        let (queue, socket) = (queue.clone(), socket.clone());
        async move {
            loop {
                write_all(&queue, &socket).await;
                queue.ready().await;
            }
        }
    });
    let threads: Vec<_> = (0..THREADS)
        .map(|thread| {
            let queue = queue.clone();
            std::thread::spawn(move || {
                for count in 0..MESSAGES {
                    let id = thread * MESSAGES + count;
                    // Some messages are large enough to be left to the sender task.
                    let bytes = if count % 100 == 0 { 100_000 } else { 10 };
                    assert_eq!(queue.push(vec![message(id, bytes)]), 0);
                }
            })
        })
        .collect();
    let mut expected: Vec<u64> = (0..THREADS).map(|thread| thread * MESSAGES).collect();
    let mut seen = 0;
    while seen < THREADS * MESSAGES {
        for id in next(&mut frames).await {
            let place = &mut expected[(id / MESSAGES) as usize];
            assert_eq!(id, *place, "messages of one thread keep their order");
            *place += 1;
            seen += 1;
        }
    }
    for thread in threads {
        thread.join().unwrap();
    }
    task.abort();
}

#[tokio::test]
async fn newest_pulse_overtakes_the_queued_messages() {
    let queue = queue(LIMITS);
    let pulse = |sent_ms| Pulse {
        sent_ms,
        ..Pulse::default()
    };
    queue.push(vec![message(1, 10)]);
    queue.pulse(pulse(1));
    queue.pulse(pulse(2));
    let (socket, mut frames) = connection().await;
    attach(&queue, &socket).await;
    let first = frames.next(1 << 10).await.unwrap();
    assert_eq!(pulse_of_frame(&first).unwrap(), Some(pulse(2)));
    assert_eq!(next(&mut frames).await, [1]);
}

#[tokio::test]
async fn queue_sends_pings_and_recovers_from_a_failed_stream() {
    let queue = queue(LIMITS);
    let (socket, mut frames) = connection().await;
    attach(&queue, &socket).await;
    queue.ping(Ping { wall_ms: None });
    queue.push(vec![message(1, 10)]);
    assert!(next(&mut frames).await.is_empty());
    assert_eq!(next(&mut frames).await, [1]);
    queue.ping(Ping { wall_ms: None });
    write_all(&queue, &socket).await;
    assert!(next(&mut frames).await.is_empty());
    assert_eq!(queue.frames.get(), 1, "pings are not counted");
    drop(frames);
    let failed = async {
        loop {
            queue.push(vec![message(2, 10)]);
            if matches!(queue.state.lock().role, Role::Failed(_)) {
                return;
            }
            tokio::task::yield_now().await;
        }
    };
    let waited = tokio::time::timeout(Duration::from_secs(60), failed).await;
    assert!(waited.is_ok(), "the other end is gone");
    notified(&queue).await;
    assert!(matches!(queue.write_pending(), Written::Failed(_)));
    // Without a stream, messages stay queued until the next stream is attached.
    queue.detach();
    queue.clear();
    queue.push(vec![message(3, 10)]);
    let (socket, mut frames) = connection().await;
    attach(&queue, &socket).await;
    assert_eq!(next(&mut frames).await, [3]);
}

#[tokio::test]
async fn stale_writer_does_not_take_messages_of_a_newer_stream() {
    let queue = queue(LIMITS);
    let (old, mut old_frames) = connection().await;
    attach(&queue, &old).await;
    let writer = hold(&queue);
    queue.detach();
    let (new, mut frames) = connection().await;
    queue.attach(new.clone());
    queue.ping(Ping { wall_ms: None });
    queue.push(vec![message(1, 10)]);
    assert!(matches!(queue.write(writer, 2, usize::MAX), Written::All));
    write_all(&queue, &new).await;
    assert!(next(&mut frames).await.is_empty(), "the ping");
    assert_eq!(next(&mut frames).await, [1]);
    drop(old);
    let rest = old_frames.next(usize::MAX).await;
    assert!(rest.is_err(), "nothing was sent on the old stream");
}

#[tokio::test]
async fn large_message_queued_during_a_write_is_left_to_the_sender_task() {
    let queue = queue(LIMITS);
    let (socket, mut frames) = connection().await;
    attach(&queue, &socket).await;
    let writer = hold(&queue);
    queue.push(vec![message(1, 1 << 20)]);
    let written = queue.write(writer, PUSHED_FRAMES_MAX, PUSHED_BYTES_MAX);
    assert!(matches!(written, Written::More), "{written:?}");
    assert_eq!(queue.frames.get(), 0);
    let read = async { assert_eq!(next(&mut frames).await, [1]) };
    tokio::join!(write_all(&queue, &socket), read);
}
