//! Structured log lines, which a dedicated thread writes to standard error.
//!
//! A slow reader of the log must not stall the node, so lines that do not fit in the queue are
//! dropped and counted. Critical lines are the exception. The process aborts after logging a
//! critical line, so the caller waits until that line is written.

use std::io::{BufWriter, Write};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use crossbeam::channel::{Sender, bounded};
use slog::{Drain, FlushError, FnValue, Level, Logger, OwnedKVList, Record, o};
use slog_async::AsyncRecord;
use strata_raftstore::Counter;

use strata_server::config::{LogConfig, LogFormat, LogLevel};

/// Maximum time to wait for the last lines to be written, in case nothing reads the log.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(if cfg!(test) { 60 } else { 5 });

/// Creates a node's logger. `store_id` is shared because a joining node learns its ID later.
pub(crate) fn logger(
    config: &LogConfig,
    store_id: Arc<AtomicU64>,
    dropped: Arc<Counter>,
) -> Logger {
    let queue = Queue::new(config, std::io::stderr(), dropped);
    let level = match config.level {
        LogLevel::Error => Level::Error,
        LogLevel::Warning => Level::Warning,
        LogLevel::Info => Level::Info,
        LogLevel::Debug => Level::Debug,
    };
    Logger::root(
        queue.filter_level(level).fuse(),
        o!("store" => FnValue(move |_| store_id.load(Ordering::Relaxed))),
    )
}

enum Task {
    Write(AsyncRecord),
    Confirm(Sender<()>),
}

/// A bounded log queue. It is used instead of `slog_async::Async`, which can neither wait until a
/// line is written nor tell the caller that a line was dropped.
struct Queue {
    tasks: Sender<Task>,
    dropped: Arc<Counter>,
}

impl Queue {
    fn new(config: &LogConfig, output: impl Write + Send + 'static, dropped: Arc<Counter>) -> Self {
        // Both log formats write whole lines at once, so that a line is never cut short by a
        // process abort or interleaved with another writer's output.
        let drain: Box<dyn Drain<Ok = (), Err = std::io::Error> + Send> = match config.format {
            LogFormat::Text => {
                let text = slog_term::FullFormat::new(slog_term::PlainSyncDecorator::new(output));
                Box::new(text.use_utc_timestamp().build())
            }
            LogFormat::Json => {
                let json = slog_json::Json::new(BufWriter::new(output));
                Box::new(json.add_default_keys().set_flush(true).build())
            }
        };
        let (tasks, queued) = bounded(config.queue_lines as usize);
        let failed = dropped.clone();
        std::thread::spawn(move || {
            for task in queued {
                match task {
                    // Keep logging after an error. If the disk is full, space may become available
                    // later.
                    Task::Write(line) => line.log_to(&drain).unwrap_or_else(|_| failed.increment()),
                    Task::Confirm(written) => drop(written),
                }
            }
        });
        Queue { tasks, dropped }
    }

    fn wait_until_written(&self, deadline: Instant) {
        let (confirm, written) = bounded(0);
        let _ = self.tasks.send_deadline(Task::Confirm(confirm), deadline);
        let _ = written.recv_deadline(deadline);
    }
}

impl Drain for Queue {
    type Ok = ();
    type Err = slog::Never;

    fn log(&self, record: &Record<'_>, values: &OwnedKVList) -> Result<(), slog::Never> {
        let line = Task::Write(AsyncRecord::from(record, values));
        if record.level() == Level::Critical {
            let deadline = Instant::now() + FLUSH_TIMEOUT;
            let _ = self.tasks.send_deadline(line, deadline);
            self.wait_until_written(deadline);
        } else if self.tasks.try_send(line).is_err() {
            self.dropped.increment();
        }
        Ok(())
    }

    fn flush(&self) -> Result<(), FlushError> {
        self.wait_until_written(Instant::now() + FLUSH_TIMEOUT);
        Ok(())
    }
}

/// Waits, when it is dropped, until the lines so far are written. Background threads may keep their
/// clones of the logger until the process exits, so dropping the logger itself would not do that.
pub(crate) struct FlushOnDrop(pub(crate) Logger);

impl Drop for FlushOnDrop {
    fn drop(&mut self) {
        self.0.flush().expect("the queue supports flushing");
    }
}

#[cfg(test)]
mod tests {
    use parking_lot::Mutex;
    use slog::{crit, info};

    use super::*;

    /// Records each write after a delay, and fails those that contain "unwritable".
    #[derive(Clone, Default)]
    struct SlowOutput(Arc<Mutex<Vec<String>>>);

    impl Write for SlowOutput {
        fn write(&mut self, bytes: &[u8]) -> std::io::Result<usize> {
            std::thread::sleep(Duration::from_millis(20));
            let text = String::from_utf8_lossy(bytes).into_owned();
            if text.contains("unwritable") {
                return Err(std::io::ErrorKind::StorageFull.into());
            }
            self.0.lock().push(text);
            Ok(bytes.len())
        }

        fn flush(&mut self) -> std::io::Result<()> {
            Ok(())
        }
    }

    fn start(format: LogFormat) -> (Logger, SlowOutput, Arc<Counter>) {
        let mut config = strata_server::config::Config::default().log;
        (config.format, config.queue_lines) = (format, 4);
        let (output, dropped) = (SlowOutput::default(), Arc::<Counter>::default());
        let queue = Queue::new(&config, output.clone(), dropped.clone());
        (
            Logger::root(queue.filter_level(Level::Info).fuse(), o!()),
            output,
            dropped,
        )
    }

    #[test]
    fn critical_line_is_written_even_if_the_queue_is_full() {
        for format in [LogFormat::Text, LogFormat::Json] {
            let (logger, output, dropped) = start(format);
            let stalled = output.0.lock();
            (0..100).for_each(|_| info!(logger, "routine"));
            drop(stalled);
            crit!(logger, "fatal"; "reason" => "disk full");
            let mut writes = output.0.lock().clone();
            let last = writes.pop().unwrap();
            assert!(
                last.contains("fatal") && last.contains("disk full"),
                "{last}"
            );
            assert!(last.ends_with('\n'), "{last}");
            assert!(dropped.get() >= 95, "{} lines dropped", dropped.get());
            assert_eq!(writes.len() as u64 + dropped.get(), 100);
        }
    }

    #[test]
    fn last_line_is_written_although_another_thread_keeps_the_logger() {
        let (logger, output, _) = start(LogFormat::Text);
        info!(logger, "stopped");
        drop(FlushOnDrop(logger.clone()));
        assert!(output.0.lock().concat().contains("stopped"));
    }

    #[test]
    fn log_continues_after_a_failed_write() {
        let (logger, output, dropped) = start(LogFormat::Text);
        info!(logger, "unwritable");
        info!(logger, "later");
        drop(FlushOnDrop(logger));
        assert!(output.0.lock().concat().contains("later"));
        assert_eq!(dropped.get(), 1);
    }
}
