//! Mailboxes: the queues that carry items (mail) to the runtime's threads and tasks.
//!
//! Mail arrives in bursts, so the receiver takes all of it at once. With no mail, the receiver
//! sleeps immediately, because spinning or yielding would take CPU time from threads that have
//! work.
//!
//! * Any thread can send. A send wakes the receiver only if it is asleep.
//! * There is one receiver, either a thread ([`MailReceiver::wait`]) or a task
//!   ([`MailReceiver::arrival`]).
//! * After the last sender is dropped, the receiver gets the remaining mail and then sees that the
//!   mailbox is closed. After the receiver is dropped, queued mail is dropped, and further sends
//!   fail and hand the mail back to the caller.
//!
//! The queues are unbounded, so callers must limit what they send. `Inbox` limits external input,
//! and each shard limits the batches that it has outstanding.

use std::sync::Arc;
use std::task::{Context, Poll, Waker};

use parking_lot::{Condvar, Mutex};

/// Whether the receiver is asleep, and how to wake it.
#[derive(Debug)]
enum Sleeper {
    Nobody,
    Thread,
    Task(Waker),
}

#[derive(Debug)]
struct State<T> {
    mails: Vec<T>,
    senders: usize,
    receiver_gone: bool,
    waiting: Sleeper,
}

#[derive(Debug)]
struct Shared<T> {
    state: Mutex<State<T>>,
    /// A receiving thread waits on this condition variable.
    arrived: Condvar,
}

impl<T> Shared<T> {
    /// Changes the state, and wakes the receiver if it is asleep.
    fn change<R>(&self, change: impl FnOnce(&mut State<T>) -> R) -> R {
        let mut state = self.state.lock();
        let result = change(&mut state);
        let waiting = std::mem::replace(&mut state.waiting, Sleeper::Nobody);
        drop(state);
        match waiting {
            Sleeper::Nobody => {}
            Sleeper::Thread => drop(self.arrived.notify_one()),
            Sleeper::Task(waker) => waker.wake(),
        }
        result
    }
}

/// The sending end. Clones send to the same receiver.
#[derive(Debug)]
pub(super) struct MailSender<T>(Arc<Shared<T>>);

/// The receiving end.
#[derive(Debug)]
pub(super) struct MailReceiver<T>(Arc<Shared<T>>);

/// Creates an empty mailbox.
pub(super) fn mailbox<T>() -> (MailSender<T>, MailReceiver<T>) {
    let shared = Arc::new(Shared {
        state: Mutex::new(State {
            mails: Vec::new(),
            senders: 1,
            receiver_gone: false,
            waiting: Sleeper::Nobody,
        }),
        arrived: Condvar::new(),
    });
    (MailSender(shared.clone()), MailReceiver(shared))
}

impl<T> MailSender<T> {
    /// Sends a mail, or returns it if the receiver was dropped.
    pub fn send(&self, mail: T) -> Result<(), T> {
        self.0.change(|state| {
            if state.receiver_gone {
                return Err(mail);
            }
            state.mails.push(mail);
            Ok(())
        })
    }

    /// Sends a mail without waking the receiver. The receiver finds the mail after it is woken by a
    /// later send or by [`MailSender::wake`].
    pub fn send_without_wake(&self, mail: T) -> Result<(), T> {
        let mut state = self.0.state.lock();
        if state.receiver_gone {
            return Err(mail);
        }
        state.mails.push(mail);
        Ok(())
    }

    /// Wakes the receiver if it is asleep.
    pub fn wake(&self) {
        self.0.change(|_| ());
    }
}

impl<T> Clone for MailSender<T> {
    fn clone(&self) -> Self {
        self.0.state.lock().senders += 1;
        MailSender(self.0.clone())
    }
}

impl<T> Drop for MailSender<T> {
    fn drop(&mut self) {
        self.0.change(|state| state.senders -= 1);
    }
}

impl<T> MailReceiver<T> {
    /// Appends all queued mail to `mails`, without blocking.
    pub fn take(&self, mails: &mut impl Extend<T>) {
        mails.extend(self.0.state.lock().mails.drain(..));
    }

    /// Blocks until there is mail, then appends all of it to `mails`. Returns false if there is no
    /// mail and all senders have been dropped.
    pub fn wait(&self, mails: &mut impl Extend<T>) -> bool {
        let mut state = self.0.state.lock();
        while state.mails.is_empty() {
            if state.senders == 0 {
                return false;
            }
            state.waiting = Sleeper::Thread;
            self.0.arrived.wait(&mut state);
        }
        mails.extend(state.mails.drain(..));
        true
    }

    /// Completes when there is mail, or when all senders have been dropped.
    pub async fn arrival(&self) {
        std::future::poll_fn(|context| self.poll_arrival(context)).await;
    }

    fn poll_arrival(&self, context: &mut Context<'_>) -> Poll<()> {
        let mut state = self.0.state.lock();
        if !state.mails.is_empty() || state.senders == 0 {
            // The receiver is about to take the mail, so further mail does not need to wake it.
            state.waiting = Sleeper::Nobody;
            return Poll::Ready(());
        }
        match &mut state.waiting {
            Sleeper::Task(waker) => waker.clone_from(context.waker()),
            waiting => *waiting = Sleeper::Task(context.waker().clone()),
        }
        Poll::Pending
    }
}

impl<T> Drop for MailReceiver<T> {
    fn drop(&mut self) {
        // Drop the mail outside the lock. Dropping a request sends an error to its client, and the
        // client may react by sending to this mailbox again.
        let left = self.0.change(|state| {
            state.receiver_gone = true;
            std::mem::take(&mut state.mails)
        });
        drop(left);
    }
}

#[cfg(test)]
pub(super) mod tests {
    use super::*;

    impl<T> MailReceiver<T> {
        /// Waits up to `time` for `wanted` mails, and returns those that arrived.
        pub fn take_within(&self, wanted: usize, time: std::time::Duration) -> Vec<T> {
            let (began, mut mails) = (std::time::Instant::now(), Vec::new());
            while mails.len() < wanted && began.elapsed() < time {
                self.take(&mut mails);
                std::thread::sleep(std::time::Duration::from_millis(5));
            }
            mails
        }
    }

    /// A waker that counts its wakeups, for tests.
    #[derive(Default)]
    pub struct Wakes(std::sync::atomic::AtomicUsize);

    impl Wakes {
        pub fn count(&self) -> usize {
            self.0.load(std::sync::atomic::Ordering::SeqCst)
        }
    }

    impl std::task::Wake for Wakes {
        fn wake(self: Arc<Self>) {
            self.0.fetch_add(1, std::sync::atomic::Ordering::SeqCst);
        }
    }

    #[test]
    fn all_queued_mail_is_received_at_once_and_in_order() {
        let (sender, receiver) = mailbox();
        let other = sender.clone();
        for number in 0..3 {
            sender.send(number).unwrap();
            other.send(10 + number).unwrap();
        }
        let mut mails = Vec::new();
        assert!(receiver.wait(&mut mails));
        assert_eq!(mails, [0, 10, 1, 11, 2, 12]);
        receiver.take(&mut mails);
        assert_eq!(mails.len(), 6, "no mail is queued");
    }

    #[test]
    fn remaining_mail_is_received_after_the_senders_are_dropped() {
        let (sender, receiver) = mailbox();
        let other = sender.clone();
        drop(sender);
        other.send(1).unwrap();
        drop(other);
        let mut mails = Vec::new();
        assert!(receiver.wait(&mut mails));
        assert!(!receiver.wait(&mut mails));
        assert_eq!(mails, [1]);
    }

    #[test]
    fn send_wakes_a_sleeping_thread() {
        let (sender, receiver) = mailbox();
        let thread = std::thread::spawn(move || {
            let mut mails = Vec::new();
            while receiver.wait(&mut mails) {}
            mails
        });
        for number in 0..1000 {
            sender.send(number).unwrap();
            if number % 10 == 0 {
                std::thread::yield_now();
            }
        }
        drop(sender);
        assert_eq!(thread.join().unwrap(), (0..1000).collect::<Vec<_>>());
    }

    #[test]
    fn task_is_woken_once_for_a_burst_of_mail() {
        let (sender, receiver) = mailbox();
        let wakes = Arc::new(Wakes::default());
        let waker = Waker::from(wakes.clone());
        let mut context = Context::from_waker(&waker);
        assert!(receiver.poll_arrival(&mut context).is_pending());
        assert!(receiver.poll_arrival(&mut context).is_pending());
        sender.send(1).unwrap();
        sender.send(2).unwrap();
        assert_eq!(wakes.count(), 1);
        assert!(receiver.poll_arrival(&mut context).is_ready());
        let mut mails = Vec::new();
        receiver.take(&mut mails);
        assert_eq!(mails, [1, 2]);
        assert!(receiver.poll_arrival(&mut context).is_pending());
        drop(sender);
        assert_eq!(wakes.count(), 2, "closing wakes the task too");
        assert!(receiver.poll_arrival(&mut context).is_ready());
    }

    #[test]
    fn mail_can_be_queued_without_waking_the_receiver() {
        let (sender, receiver) = mailbox();
        let wakes = Arc::new(Wakes::default());
        let waker = Waker::from(wakes.clone());
        let mut context = Context::from_waker(&waker);
        assert!(receiver.poll_arrival(&mut context).is_pending());
        sender.send_without_wake(1).unwrap();
        assert_eq!(wakes.count(), 0);
        sender.wake();
        assert_eq!(wakes.count(), 1);
        let mut mails = Vec::new();
        receiver.take(&mut mails);
        assert!(receiver.poll_arrival(&mut context).is_pending());
        sender.send_without_wake(2).unwrap();
        assert!(
            receiver.poll_arrival(&mut context).is_ready(),
            "the next poll finds the mail"
        );
        sender.send(3).unwrap();
        receiver.take(&mut mails);
        assert_eq!(mails, [1, 2, 3]);
    }

    #[test]
    fn dropping_the_receiver_drops_queued_mail() {
        let (sender, receiver) = mailbox();
        let mail = Arc::new(());
        sender.send(mail.clone()).unwrap();
        drop(receiver);
        assert_eq!(Arc::strong_count(&mail), 1);
        assert!(sender.send(mail).is_err(), "later sends fail");
    }
}
