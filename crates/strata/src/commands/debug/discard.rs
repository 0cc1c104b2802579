//! `strata debug discard`: empties a data directory that has never held data.
//!
//! `strata why` advises this for a refused node. If it advised `kill` and `rm` instead, they would destroy a
//! member when pasted on the wrong machine, or after the node's real disk was mounted again.

use std::path::Path;
use std::time::{Duration, Instant};

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use serde_json::json;
use strata_storage::{DataDirError, discard_unadmitted};

use crate::args::Global;
use crate::exit::{Context, Failure, Outcome};
use crate::output;

/// How long `strata debug discard` waits for the node that uses the data directory to stop.
const STOP_TIME: Duration = Duration::from_secs(30);
const STOP_POLL: Duration = Duration::from_millis(100);

pub fn run(global: &Global, path: &Path) -> Outcome {
    let (deadline, mut has_signalled) = (Instant::now() + STOP_TIME, false);
    let is_discarded = loop {
        match discard_unadmitted(path) {
            Err(DataDirError::InUse {
                process_id: Some(id),
                ..
            }) if !has_signalled && holds(id, path) => {
                kill(Pid::from_raw(id as i32), Signal::SIGTERM)
                    .context(format!("cannot stop the node, process {id}"))?;
                has_signalled = true;
            }
            Err(DataDirError::InUse { .. }) if has_signalled && Instant::now() < deadline => {
                std::thread::sleep(STOP_POLL);
            }
            result => break result?,
        }
    };
    let path = path.display();
    if !is_discarded {
        return Err(Failure::No(format!(
            "{path} belongs to a member of a cluster and may hold data, so it is unchanged: run `strata why` again"
        )));
    }
    output::print(global.format, &json!({ "stopped": has_signalled }), || {
        format!("{path} holds no store now")
    })
}

/// Returns whether a process has the directory's lock file open. The process ID comes from that
/// file, and if the node runs in a container, the same ID means an unrelated process here, which
/// must not be stopped.
fn holds(process_id: u32, path: &Path) -> bool {
    let Ok(path) = path.canonicalize() else {
        return false;
    };
    let files = std::fs::read_dir(format!("/proc/{process_id}/fd"))
        .into_iter()
        .flatten()
        .flatten();
    files
        .filter_map(|file| file.path().read_link().ok())
        .any(|target| target == path.join("LOCK"))
}
