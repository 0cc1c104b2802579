//! The sending side of one stream.
//!
//! 1. `Offered`: the offer has been sent. The response says how much of each file the receiver has
//!    synced.
//! 2. `Sending`: the remaining bytes of each file are sent in order, at most one window ahead of
//!    the receiver's acknowledgements.
//! 3. `Ended`: everything has been sent. The receiver syncs the files, reads them back and verifies
//!    their checksums.
//! 4. `Done`: the receiver has confirmed the whole snapshot.
//!
//! Each stream has its own sender.

use std::time::Duration;

use strata_proto::raft_serverpb::RaftMessage;
use strata_proto::stratapb::{
    SnapshotEnd, SnapshotFrame, SnapshotOffer, SnapshotProgress, SnapshotRefusal,
    SnapshotRefusalKind, SnapshotReply, snapshot_frame::Frame, snapshot_reply::Reply,
};
use strata_storage::snapshot::{CHUNK_BYTES, FileStore, SnapshotError, SnapshotRef};

use super::{TransferOptions, WINDOW_CHUNKS};

/// The slowest rate, in bytes per second, at which a receiver is assumed to verify its files. While
/// the sender waits for a response to the offer or to the end frame, the stall timeout is extended
/// by the time that verification would take at this rate.
const READ_BACK_BYTES_PER_SECOND: u64 = 64 << 20;

/// Maximum length of a refusal's reason, in characters. Longer reasons are truncated.
const REASON_CHARS_MAX: usize = 500;

/// The reason why a stream ended before the snapshot was complete.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum SendError {
    /// The receiver ended the stream.
    #[error("refused ({}): {reason}", kind.as_str_name())]
    Refused {
        /// The kind of refusal, which determines whether to retry.
        kind: SnapshotRefusalKind,
        /// The reason in one line, for the log.
        reason: String,
    },
    /// The receiver's response is invalid in the stream's current state.
    #[error("unexpected response from the receiver: {0}")]
    Unexpected(String),
    /// The receiver has not responded for too long.
    #[error("no response from the receiver for {silent_ms} ms")]
    Stalled {
        /// Milliseconds since the receiver's last response.
        silent_ms: u64,
    },
    /// The connection broke or could not be opened. Only the transport creates this error;
    /// `SnapshotSender` never returns it.
    #[error("{0}")]
    Broken(String),
    /// This store's snapshot files are unreadable or corrupt.
    #[error(transparent)]
    Files(#[from] SnapshotError),
    /// This store no longer has the files of the snapshot.
    #[error("its files no longer exist")]
    Gone,
    /// This store no longer leads the region in the message's term, so the snapshot is useless.
    /// Only the transport creates this error; `SnapshotSender` never returns it.
    #[error("this store no longer leads the region in term {term}")]
    Outdated {
        /// Term of the message.
        term: u64,
    },
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Phase {
    /// The offer has not been sent yet.
    New,
    Offered,
    Sending,
    Ended,
    Done,
}

/// The next frame to send. For a chunk, the file is read only when `into_frame` is called. The
/// sender counts the chunk as sent as soon as it creates this value.
#[derive(Debug)]
pub struct NextFrame<F: FileStore>(Source<F>);

#[derive(Debug)]
enum Source<F: FileStore> {
    Ready(Box<SnapshotFrame>),
    File {
        snapshot: SnapshotRef<F>,
        file: u32,
        offset: u64,
        /// The chunk's size, at most [`CHUNK_BYTES`].
        bytes: u64,
    },
}

impl<F: FileStore> NextFrame<F> {
    /// Returns the frame. Blocks on the disk to read a chunk.
    ///
    /// # Errors
    /// `Files` if the chunk cannot be read. The stream must end.
    pub fn into_frame(self) -> Result<SnapshotFrame, SendError> {
        let (snapshot, file, offset, bytes) = match self.0 {
            Source::Ready(frame) => return Ok(*frame),
            Source::File {
                snapshot,
                file,
                offset,
                bytes,
            } => (snapshot, file, offset, bytes),
        };
        let chunk = snapshot.read_chunk_limited(file, offset, bytes as usize)?;
        Ok(SnapshotFrame {
            frame: Some(Frame::Chunk(chunk)),
        })
    }
}

/// Sends one snapshot over one stream.
#[derive(Debug)]
pub struct SnapshotSender<F: FileStore> {
    snapshot: SnapshotRef<F>,
    message: RaftMessage,
    chunk_bytes: usize,
    stall_time: Duration,
    phase: Phase,
    /// For each file, the offset of the next byte to send. The initial offset skips the bytes that
    /// the receiver already had.
    sent: Vec<u64>,
    /// Total bytes that the receiver has acknowledged. Never decreases, and never exceeds the sum
    /// of `sent`.
    held_bytes: u64,
    /// Start of the stall timer: when the receiver last responded, or when the timer was last
    /// reset.
    last_activity: Duration,
    chunks_sent: u64,
}

impl<F: FileStore> SnapshotSender<F> {
    /// Creates a sender for a stream that was opened at `now`. `message` carries the metadata of
    /// `snapshot`.
    #[must_use]
    pub fn new(
        snapshot: SnapshotRef<F>,
        message: RaftMessage,
        options: &TransferOptions,
        now: Duration,
    ) -> Self {
        SnapshotSender {
            sent: vec![0; snapshot.meta().files.len()],
            snapshot,
            message,
            chunk_bytes: options.chunk_bytes.clamp(1, CHUNK_BYTES),
            stall_time: options.stall_time,
            phase: Phase::New,
            held_bytes: 0,
            last_activity: now,
            chunks_sent: 0,
        }
    }

    /// Handles one response from the receiver.
    ///
    /// # Errors
    /// `Refused` or `Unexpected`. The stream must end.
    pub fn handle(&mut self, now: Duration, reply: SnapshotReply) -> Result<(), SendError> {
        self.last_activity = self.last_activity.max(now);
        match (reply.reply, self.phase) {
            (Some(Reply::Refused(refusal)), _) => Err(refused(refusal)),
            (Some(Reply::Progress(progress)), Phase::Offered) => self.on_progress(&progress),
            (Some(Reply::Taken(taken)), Phase::Sending | Phase::Ended) => {
                self.check_id(taken.id)?;
                self.on_taken(taken.held_bytes)
            }
            (Some(Reply::Done(done)), Phase::Offered | Phase::Ended) => {
                self.check_id(done.id)?;
                self.held_bytes = self.snapshot.total_bytes();
                self.phase = Phase::Done;
                Ok(())
            }
            (reply, phase) => Err(SendError::Unexpected(format!(
                "{} while {phase:?}",
                name_of(reply.as_ref())
            ))),
        }
    }

    /// Returns the next frame, if one may be sent now. Blocks on the disk to read a chunk.
    ///
    /// # Errors
    /// `Files` if the chunk cannot be read.
    pub fn next_frame(&mut self) -> Result<Option<SnapshotFrame>, SendError> {
        self.next_to_send().map(NextFrame::into_frame).transpose()
    }

    /// Like [`SnapshotSender::next_frame`], but does not read the chunk. The caller reads it with
    /// [`NextFrame::into_frame`], and may read several chunks concurrently. The frames must be sent
    /// in the order in which they were returned.
    #[must_use]
    pub fn next_to_send(&mut self) -> Option<NextFrame<F>> {
        let frame = match self.phase {
            Phase::New => {
                self.phase = Phase::Offered;
                Frame::Offer(SnapshotOffer {
                    message: Some(self.message.clone()),
                })
            }
            Phase::Sending => match self.next_file() {
                Some(_) if !self.window_has_space() => return None,
                Some(file) => {
                    let (offset, bytes) = (self.sent[file as usize], self.next_chunk_bytes(file));
                    self.sent[file as usize] += bytes;
                    self.chunks_sent += 1;
                    return Some(NextFrame(Source::File {
                        snapshot: self.snapshot.clone(),
                        file,
                        offset,
                        bytes,
                    }));
                }
                None => {
                    self.phase = Phase::Ended;
                    Frame::End(SnapshotEnd {
                        id: self.snapshot.meta().id,
                    })
                }
            },
            Phase::Offered | Phase::Ended | Phase::Done => return None,
        };
        let frame = SnapshotFrame { frame: Some(frame) };
        Some(NextFrame(Source::Ready(Box::new(frame))))
    }

    /// Restarts the stall timer at `now`. The transport calls this after waiting for the rate limit
    /// or the local disk, so that the receiver is not blamed for that time.
    pub fn reset_stall_timer(&mut self, now: Duration) {
        self.last_activity = self.last_activity.max(now);
    }

    /// Returns an error if a response is due and the receiver has been silent for too long.
    ///
    /// # Errors
    /// `Stalled` in that case.
    pub fn check_stall(&self, now: Duration) -> Result<(), SendError> {
        if self.phase == Phase::Done || now < self.stalls_at() {
            return Ok(());
        }
        let silent = now.saturating_sub(self.last_activity);
        Err(SendError::Stalled {
            silent_ms: silent.as_millis() as u64,
        })
    }

    /// Returns the time at which [`SnapshotSender::check_stall`] will fail, unless the receiver
    /// responds first.
    #[must_use]
    pub fn stalls_at(&self) -> Duration {
        let read_back = match self.phase {
            Phase::Offered | Phase::Ended => {
                self.snapshot.total_bytes() / READ_BACK_BYTES_PER_SECOND
            }
            Phase::New | Phase::Sending | Phase::Done => 0,
        };
        self.last_activity + self.stall_time + Duration::from_secs(read_back)
    }

    /// Returns whether the receiver has the whole snapshot.
    #[must_use]
    pub fn is_done(&self) -> bool {
        self.phase == Phase::Done
    }

    /// Returns the total number of bytes that the receiver has acknowledged.
    #[must_use]
    pub fn held_bytes(&self) -> u64 {
        self.held_bytes
    }

    /// Returns the number of chunks sent over this stream.
    #[must_use]
    pub fn chunks_sent(&self) -> u64 {
        self.chunks_sent
    }

    /// Handles the response to the offer. Fails if the receiver claims to have more bytes than the
    /// files contain.
    fn on_progress(&mut self, progress: &SnapshotProgress) -> Result<(), SendError> {
        self.check_id(progress.id)?;
        let files = &self.snapshot.meta().files;
        if progress.parts.len() != files.len() {
            return Err(SendError::Unexpected(format!(
                "it reports progress for {} files, but the snapshot has {}",
                progress.parts.len(),
                files.len()
            )));
        }
        for (part, file) in progress.parts.iter().zip(files) {
            if part.synced > file.length {
                return Err(SendError::Unexpected(format!(
                    "it reports {} bytes of {}, but the file has only {}",
                    part.synced, file.name, file.length
                )));
            }
        }
        self.sent = progress.parts.iter().map(|part| part.synced).collect();
        self.held_bytes = self.sent_bytes();
        self.phase = Phase::Sending;
        Ok(())
    }

    fn on_taken(&mut self, held_bytes: u64) -> Result<(), SendError> {
        if held_bytes < self.held_bytes || held_bytes > self.sent_bytes() {
            return Err(SendError::Unexpected(format!(
                "it acknowledges {held_bytes} bytes, expected between {} and {}",
                self.held_bytes,
                self.sent_bytes()
            )));
        }
        self.held_bytes = held_bytes;
        Ok(())
    }

    fn check_id(&self, found: u64) -> Result<(), SendError> {
        let expected = self.snapshot.meta().id;
        if found == expected {
            return Ok(());
        }
        Err(SendError::Unexpected(format!(
            "it refers to snapshot {found:016x}, expected {expected:016x}"
        )))
    }

    /// Returns the first file that has not been fully sent.
    fn next_file(&self) -> Option<u32> {
        (0..self.sent.len() as u32).find(|file| self.sent[*file as usize] < self.length(*file))
    }

    fn length(&self, file: u32) -> u64 {
        self.snapshot.meta().files[file as usize].length
    }

    fn sent_bytes(&self) -> u64 {
        self.sent.iter().sum()
    }

    /// Returns the size of the next chunk of a file that has not been fully sent.
    fn next_chunk_bytes(&self, file: u32) -> u64 {
        let left = self.length(file) - self.sent[file as usize];
        left.min(self.chunk_bytes as u64)
    }

    fn window_has_space(&self) -> bool {
        self.sent_bytes() - self.held_bytes < WINDOW_CHUNKS * self.chunk_bytes as u64
    }
}

/// Converts a refusal into an error, shortening its reason to fit on one log line.
fn refused(refusal: SnapshotRefusal) -> SendError {
    let reason = refusal.reason.replace(char::is_control, " ");
    SendError::Refused {
        kind: refusal.kind(),
        reason: reason.chars().take(REASON_CHARS_MAX).collect(),
    }
}

fn name_of(reply: Option<&Reply>) -> &'static str {
    match reply {
        None => "an empty response",
        Some(Reply::Hello(_)) => "a handshake response",
        Some(Reply::Progress(_)) => "progress",
        Some(Reply::Taken(_)) => "a chunk response",
        Some(Reply::Done(_)) => "done",
        Some(Reply::Refused(_)) => "a refusal",
    }
}
