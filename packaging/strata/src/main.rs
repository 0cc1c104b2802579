//! The `strata` binary.

fn main() -> std::process::ExitCode {
    strata_strata::run_command_line()
}
