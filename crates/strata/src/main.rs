//! The `strata` binary. Its code is in the library, so that a new commit recompiles only this file.

fn main() -> std::process::ExitCode {
    strata::run_command_line(option_env!("BUILD_COMMIT").unwrap_or_default())
}
