//! The `strata` binary. All of its code is in the library, so that the package in
//! `packaging/strata` can share it.

fn main() -> std::process::ExitCode {
    strata::run_command_line()
}
