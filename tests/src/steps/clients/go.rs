//! Builds and starts the Go programs in `tests/clients` and `examples`.

use crate::{ClientProgram, Cluster, ClusterOptions, Splits, client_dir, runs_alone};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;
use strata_client::CertificateFiles;

pub const REGIONS: u64 = 50;

pub fn source(module: &str) -> PathBuf {
    // Read the path at run time, because several checkouts may share one target directory.
    let package = std::env::var_os("CARGO_MANIFEST_DIR").expect("run by cargo");
    Path::new(&package).join("clients").join(module)
}

/// Returns a `go` command that runs in a module's directory, with its build cache in Cargo's target
/// directory.
pub fn go(module: &str, args: &[&str]) -> Command {
    let mut command = Command::new("go");
    command
        .current_dir(source(module))
        .env("GOCACHE", client_dir("go").join("cache"))
        .args(args);
    command
}

/// Builds a package of a module with these flags and returns the path of the binary.
pub async fn build(module: &str, name: &str, flags: &[&str], package: &str) -> PathBuf {
    let program = client_dir("go").join(name);
    let mut command = go(module, &["build", "-buildvcs=false", "-o"]);
    command.arg(&program).args(flags).arg(package);
    ClientProgram::run_build(&format!("go-build-{name}"), command).await;
    program
}

/// Builds the test program with the given version of the client.
pub async fn caller(version: &str) -> PathBuf {
    let flags: &[&str] = match version {
        "old" => &["-modfile=../ycsb/go.mod", "-tags=old"],
        _ => &[],
    };
    build("go", version, flags, ".").await
}

pub fn start(program: &Path, name: &str, what: &str, cluster: &Cluster) -> ClientProgram {
    let mut command = Command::new(program);
    command.arg(what).args(cluster.endpoints());
    if !runs_alone() {
        // Give the client five times its default retry budget, so that the client runs out of
        // retries only if the cluster hangs.
        command.env("BACKOFF_WEIGHT", "10");
    }
    if cluster.security.is_some() {
        secure(&mut command, cluster.certificates());
    }
    ClientProgram::start(name, command)
}

/// Makes a program connect with these certificates.
pub fn secure(command: &mut Command, files: CertificateFiles) {
    command
        .env("STRATA_SECURITY_CA_PATH", files.ca)
        .env("STRATA_SECURITY_CERT_PATH", files.certificate)
        .env("STRATA_SECURITY_KEY_PATH", files.key);
}

/// Starts a cluster, and splits regions in the background with `pause` between splits.
pub async fn cluster_with(options: ClusterOptions, pause: Duration) -> (Cluster, Splits) {
    let options = ClusterOptions {
        regions: Some(REGIONS),
        ..options
    };
    let cluster = Cluster::start_with(options).await;
    let splits = Splits::with_merges(cluster.endpoints(), pause, 1).await;
    (cluster, splits)
}

/// Waits until the load program has completed more calls.
pub async fn progress(load: &mut ClientProgram) {
    load.write_line("progress");
    load.wait_for_line("under load").await;
}
