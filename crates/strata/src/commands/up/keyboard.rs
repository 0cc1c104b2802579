//! Notices that the user has pressed Enter, without reading from the terminal.
//!
//! `strata up` may share its terminal with a shell or a script. A read would take a line that is
//! meant for them, and the kernel would stop a background job for trying. This module therefore only
//! counts the input that is waiting. A terminal counts a line once Enter has completed it, so a
//! higher count means that Enter was pressed.

use std::io::stdin;
use std::time::Duration;

use nix::libc::{FIONREAD, STDIN_FILENO, c_int, ioctl};
use nix::unistd::{getpgrp, tcgetpgrp};

/// Pause between two counts of the waiting input.
const PAUSE: Duration = Duration::from_millis(100);

/// Prints `prompt` when this process is in the foreground, and returns if the user then presses
/// Enter. Lines that were typed before the prompt do not count.
pub async fn wait_for_enter(prompt: &str) {
    let mut previous = None;
    loop {
        let current = unread_bytes();
        match (previous, current) {
            (None, Some(_)) => crate::output::note(prompt),
            (Some(before), Some(now)) if now > before => return,
            _ => {}
        }
        previous = current;
        tokio::time::sleep(PAUSE).await;
    }
}

/// Returns the size of the complete lines that nobody has read yet. Returns `None` in the
/// background, where the input is meant for another job.
fn unread_bytes() -> Option<c_int> {
    let mut bytes: c_int = 0;
    // SAFETY: this request writes one integer.
    let is_counted = unsafe { ioctl(STDIN_FILENO, FIONREAD, &raw mut bytes) } == 0;
    (is_counted && tcgetpgrp(stdin()) == Ok(getpgrp())).then_some(bytes)
}
