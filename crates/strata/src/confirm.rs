//! Asks before a destructive step.

use std::io::{self, IsTerminal, Write};

use crate::exit::{Failure, Outcome};

/// Returns whether a person runs the command. Any redirected stream indicates a script.
pub fn is_interactive() -> bool {
    io::stdin().is_terminal() && io::stderr().is_terminal() && io::stdout().is_terminal()
}

/// Asks whether to take an action, and blocks until the user responds.
pub fn ask(action: &str) -> io::Result<bool> {
    write!(io::stderr(), "{action}? [y/N] ")?;
    let mut reply = String::new();
    io::stdin().read_line(&mut reply)?;
    Ok(matches!(
        reply.trim().to_ascii_lowercase().as_str(),
        "y" | "yes"
    ))
}

/// Succeeds with `--yes`, or if the user agrees on a terminal.
pub fn require(is_confirmed: bool, action: &str) -> Outcome {
    if !is_confirmed && !is_interactive() {
        return Err(Failure::CommandLine(format!("add --yes to {action}")));
    }
    if !is_confirmed && !ask(action)? {
        return Err(Failure::No("nothing was changed".into()));
    }
    Ok(())
}
