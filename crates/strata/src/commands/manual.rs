//! `strata completions`, `man` and `version`. Their output is generated from the same definitions
//! as the command-line parser.

use crate::args::{Cli, Global};
use crate::build_info;
use crate::exit::{Failure, Outcome};
use crate::output;
use clap::CommandFactory;
use serde_json::json;
use std::path::Path;

const NAME: &str = "strata";

/// Prints a completion script.
pub fn completions(shell: clap_complete::Shell) -> Outcome {
    let mut script = Vec::new();
    clap_complete::generate(shell, &mut Cli::command(), NAME, &mut script);
    output::write_out(&script)
}

/// Writes the manual pages of all commands to `dir`, and creates that directory if necessary.
/// Without `dir`, prints only the top-level page.
///
/// # Errors
/// If a page cannot be written.
pub fn pages(global: &Global, dir: Option<&Path>) -> Outcome {
    let Some(dir) = dir else {
        let mut page = Vec::new();
        clap_mangen::Man::new(Cli::command()).render(&mut page)?;
        return output::write_out(&page);
    };
    let written =
        std::fs::create_dir_all(dir).and_then(|()| clap_mangen::generate_to(Cli::command(), dir));
    written.map_err(|error| {
        Failure::error(format!(
            "cannot write the manual pages to {}: {error}; choose a writable directory",
            dir.display()
        ))
    })?;
    let line = json!({ "dir": dir.display().to_string() });
    output::print(global.format, &line, || {
        format!("pages written to {}", dir.display())
    })
}

/// Prints the version, as `--version` does.
pub fn version(global: &Global) -> Outcome {
    output::print(
        global.format,
        &json!({ "version": build_info::version() }),
        || format!("{NAME} {}", build_info::version()),
    )
}
