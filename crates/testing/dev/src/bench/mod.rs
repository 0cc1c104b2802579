//! `strata-dev bench`: measures what the results of `strata bench` are compared with.
//!
//! `etcd` and `noop` are targets for the load generator of `strata bench`, so they get the same load
//! and print the same report. `iterator` reads a data engine without a server.

mod args;
mod etcd;
mod iterator;
mod noop;

use strata::Format;
use strata::bench::{Api, Kind};
use strata::exit::Outcome;

pub use args::BenchCommand;
use args::EtcdKind;

/// Runs one benchmark.
pub fn run(format: Format, command: BenchCommand) -> Outcome {
    match command {
        BenchCommand::Etcd(args) => {
            let kind = match args.kind {
                EtcdKind::Put => Kind::Put,
                EtcdKind::Get => Kind::Get,
                // etcd has only one key space, so the API version has no effect.
                EtcdKind::Transfer => Kind::Transfer(Api::V1),
            };
            etcd::run(format, &args.endpoints, kind, &args.load)
        }
        BenchCommand::Iterator(args) => iterator::run(format, &args),
        BenchCommand::Noop(args) => noop::run(format, args),
        BenchCommand::NoopServer(args) => noop::serve(args),
    }
}
