//! An in-process transport for stores that run on real threads.

// These stores run on real threads, so the ban on spawning threads and using the real clock does
// not apply.
#![allow(clippy::disallowed_methods)]

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};

use strata_proto::raft_serverpb::RaftMessage;
use strata_proto::stratapb::SnapshotForm;
use strata_raftstore::{Notice, StoreHandle, Transport};
use strata_storage::snapshot::{DiskFiles, Offered, SnapshotError, SnapshotManager, from_raft};

/// The handles and snapshot managers through which stores reach each other.
#[derive(Default)]
pub struct Wires {
    pub handles: OnceLock<Vec<StoreHandle>>,
    pub managers: OnceLock<Vec<SnapshotManager<DiskFiles>>>,
    /// The store whose messages are dropped in both directions, or 0 for none.
    pub cut: AtomicU64,
}

pub struct Direct {
    pub own: u64,
    pub wires: Arc<Wires>,
}

impl Direct {
    fn is_cut(&self, to: u64) -> bool {
        let cut = self.wires.cut.load(Ordering::SeqCst);
        cut == self.own || cut == to
    }
}

/// Copies a snapshot's files from one manager to another.
fn copy_files(
    from: &SnapshotManager<DiskFiles>,
    to: &SnapshotManager<DiskFiles>,
    message: &RaftMessage,
) -> Result<(), SnapshotError> {
    let snapshot = message.message.as_ref().and_then(|m| m.snapshot.clone());
    let meta = from_raft(&snapshot.unwrap_or_default(), SnapshotForm::Sst)?;
    let generated = from.list().into_iter().find(|info| info.key.id == meta.id);
    let Some(files) = generated.and_then(|info| from.get(&info.key)) else {
        return Err(SnapshotError::NoSuchRegion { region_id: 0 });
    };
    let Offered::Receive(mut receiver) = to.receive(&meta)? else {
        return Ok(());
    };
    for (file, described) in meta.files.iter().enumerate() {
        let mut offset = 0;
        while offset < described.length {
            let chunk = files.read_chunk(file as u32, offset)?;
            offset += chunk.data.len() as u64;
            receiver.accept(&chunk)?;
        }
    }
    receiver.finish().map(drop)
}

impl Transport for Direct {
    fn send(&self, to_store_id: u64, messages: Vec<RaftMessage>) {
        if let Some(handles) = self
            .wires
            .handles
            .get()
            .filter(|_| !self.is_cut(to_store_id))
        {
            handles[to_store_id as usize - 1].deliver(messages);
        }
    }

    fn send_snapshot(&self, to_store_id: u64, message: RaftMessage) {
        let (wires, own, cut) = (self.wires.clone(), self.own, self.is_cut(to_store_id));
        std::thread::spawn(move || {
            let (handles, managers) = (wires.handles.wait(), wires.managers.wait());
            let (from, to) = (own as usize - 1, to_store_id as usize - 1);
            let copied = !cut && copy_files(&managers[from], &managers[to], &message).is_ok();
            let (region_id, to_peer) = (message.region_id, message.to_peer.unwrap().id);
            if copied {
                handles[to].deliver(vec![message]);
            }
            handles[from].notify(Notice::SnapshotSent {
                region_id,
                to_peer_id: to_peer,
                ok: copied,
            });
        });
    }
}
