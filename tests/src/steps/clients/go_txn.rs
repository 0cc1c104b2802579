//! Builds and starts the Go program for transactions.

use crate::steps::clients::go::build;
use crate::{ClientProgram, Cluster};
use std::path::{Path, PathBuf};
use std::process::Command;

pub const API_VERSIONS: [&str; 2] = ["v1", "v2"];

pub async fn program(version: &str) -> PathBuf {
    let flags: &[&str] = match version {
        "v207" => &["-modfile=../seaweedfs/go.mod", "-tags=v207"],
        _ => &[],
    };
    build("go", &format!("txn-{version}"), flags, "./txn").await
}

pub fn start(program: &Path, what: &str, api: &str, cluster: &Cluster) -> ClientProgram {
    let mut command = Command::new(program);
    command.args([what, api]).args(cluster.endpoints());
    let name = program.file_name().unwrap().display();
    ClientProgram::start(&format!("go-{name}-{what}-{api}"), command)
}
