//! The `strata` binary. All of its code is in the library, which the package in `packaging/strata`
//! also uses.

fn main() -> std::process::ExitCode {
    strata_strata::run_command_line()
}
