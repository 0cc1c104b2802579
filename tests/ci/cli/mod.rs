//! The commands of `strata`.

mod causes;
mod check;
mod command_line;
mod debug;
pub mod first_use;
mod forwarded_port;
mod help_examples;
mod import_export;
mod keyspace;
mod lock_command;
mod pid_1;
mod slow;
mod test_keys;
mod txn_cli;
mod txn_operator;
mod up_terminal;
mod watch;
mod watch_command;
