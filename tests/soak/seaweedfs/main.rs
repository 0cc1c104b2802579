//! An unmodified SeaweedFS filer keeps its metadata in StrataKV while nodes are killed.
//!
//! Only `make soak` runs this test, because the first build of SeaweedFS takes minutes. SeaweedFS
//! stores small files inside their metadata entries. The test reads the files back through a second
//! filer whose local directory is empty. This proves that the files are stored in StrataKV.

use anyhow::{Context, ensure};
use std::io::{Read, Write};
use std::net::TcpStream;
use std::path::{Path, PathBuf};
use std::process::Command;
use strata_proto::stratapb::change_grant::Keys;
use strata_tests::{
    APPLICATIONS, ClientProgram, Cluster, DEADLINE, Repository, ReservedPort, client_dir,
    eventually_sync, has_tools, reserve_consecutive,
};

const FILES_PER_STEP: usize = 200;
/// A filer reads this key at startup, without prepending its `keyPrefix`, and exits if the read
/// fails.
const STORE_ID_KEY: &str = "filer.store.id";
/// The flags for all ports that `weed server` listens on. The first port serves files over HTTP.
const PORT_FLAGS: [&str; 6] = [
    "filer.port",
    "filer.port.grpc",
    "master.port",
    "master.port.grpc",
    "volume.port",
    "volume.port.grpc",
];

/// Builds `weed` with its TiKV backend, which the prebuilt packages do not include.
async fn build() -> PathBuf {
    // Read the path at run time, not compile time, because several checkouts may share one target
    // directory.
    let package = std::env::var_os("CARGO_MANIFEST_DIR").expect("run by cargo");
    let program = client_dir("go").join("weed");
    let mut command = Command::new("go");
    command
        .current_dir(Path::new(&package).join("clients/seaweedfs"))
        .env("GOCACHE", client_dir("go").join("cache"))
        .args(["build", "-buildvcs=false", "-tags=tikv", "-o"])
        .arg(&program)
        .arg("github.com/seaweedfs/seaweedfs/weed");
    ClientProgram::run_build("seaweedfs-build", command).await;
    program
}

/// A SeaweedFS process that runs a master, a volume server and a filer.
struct Filer {
    _process: ClientProgram,
    ports: Vec<ReservedPort>,
    _directory: tempfile::TempDir,
}

impl Filer {
    async fn start(program: &Path, cluster: &Cluster, one_pc: bool) -> Self {
        let (name, settings) = (format!("1pc-{one_pc}"), format!("enable_1pc = {one_pc}"));
        Self::start_with(program, cluster, &name, &settings).await
    }

    /// Starts a filer that connects with `user`'s certificate and stores its data under that user's
    /// key prefix.
    async fn start_as(program: &Path, cluster: &Cluster, user: &str) -> Self {
        let files = cluster.certificates_of(user);
        let settings = format!(
            "keyPrefix = \"{user}/\"\nca_path = {:?}\ncert_path = {:?}\nkey_path = {:?}",
            files.ca, files.certificate, files.key
        );
        Self::start_with(program, cluster, user, &settings).await
    }

    async fn start_with(program: &Path, cluster: &Cluster, name: &str, settings: &str) -> Self {
        let directory = tempfile::tempdir().unwrap();
        let endpoints = cluster.endpoints_flag();
        let settings = format!("[tikv]\nenabled = true\npdaddrs = \"{endpoints}\"\n{settings}\n");
        std::fs::write(directory.path().join("filer.toml"), settings).unwrap();
        let ports = reserve_consecutive(PORT_FLAGS.len() as u16).expect("free ports");
        let mut command = Command::new(program);
        command
            .current_dir(&directory)
            .env("TMPDIR", directory.path())
            // Override these defaults, because SeaweedFS would otherwise listen on a public address
            // and send telemetry.
            .args(["server", "-ip=127.0.0.1", "-master.telemetry=false"])
            .args(["-dir=.", "-filer", "-filer.saveToFilerLimit=65536"]);
        for (flag, port) in PORT_FLAGS.iter().zip(&ports) {
            command.arg(format!("-{flag}={}", port.number()));
        }
        let filer = Self {
            _process: ClientProgram::start(&format!("seaweedfs-{name}"), command),
            ports,
            _directory: directory,
        };
        eventually_sync("the filer", || filer.call("GET", "/", "")).await;
        filer
    }

    /// Sends an HTTP request to the filer, and returns the response body if the request succeeds.
    fn call(&self, method: &str, path: &str, body: &str) -> anyhow::Result<String> {
        let mut stream = TcpStream::connect(("127.0.0.1", self.ports[0].number()))?;
        stream.set_read_timeout(Some(DEADLINE))?;
        let length = body.len();
        let headers = format!("Accept: application/json\r\nContent-Length: {length}\r\n");
        stream.write_all(format!("{method} {path} HTTP/1.0\r\n{headers}\r\n{body}").as_bytes())?;
        let mut response = String::new();
        stream.read_to_string(&mut response)?;
        ensure!(
            response.starts_with("HTTP/1.0 2"),
            "{method} {path}: {response}"
        );
        let (_, body) = response.split_once("\r\n\r\n").context("no body")?;
        Ok(body.to_owned())
    }

    /// Writes files and reads each one back. A write that fails with an unknown outcome is retried
    /// once. No other failure is allowed.
    fn write(&self, directory: &str, numbers: std::ops::Range<usize>) {
        for number in numbers {
            let (path, content) = (path(directory, number), content(number));
            if let Err(error) = self.call("PUT", &path, &content) {
                assert!(error.to_string().contains("undetermined"), "{error}");
                self.call("PUT", &path, &content).unwrap();
            }
            assert_eq!(self.call("GET", &path, "").unwrap(), content);
        }
    }

    fn list(&self, directory: &str) -> Vec<String> {
        let listing = self.call("GET", &format!("{directory}/?limit=100000"), "");
        let listing: serde_json::Value = serde_json::from_str(&listing.unwrap()).unwrap();
        let entries = listing["Entries"].as_array().into_iter().flatten();
        let paths = entries.map(|entry| entry["FullPath"].as_str().unwrap().to_owned());
        paths.collect()
    }
}

impl Drop for Filer {
    fn drop(&mut self) {
        // Remove the Unix sockets that SeaweedFS creates in `/tmp` for most of its ports. The
        // process is killed, so it cannot remove them itself.
        for (flag, port) in PORT_FLAGS.iter().zip(&self.ports) {
            let name = flag.replace(".port", "").replace('.', "-");
            let _ = std::fs::remove_file(format!("/tmp/seaweedfs-{name}-{}.sock", port.number()));
        }
    }
}

fn path(directory: &str, number: usize) -> String {
    format!("{directory}/{number:05}")
}

fn content(number: usize) -> String {
    format!("file {number}\n").repeat(1 + number % 100)
}

#[tokio::test]
async fn seaweedfs_keeps_its_metadata_while_each_node_is_killed() {
    if !has_tools("Go", &["go"]) {
        return;
    }
    let _lock = ClientProgram::lock("go");
    let program = build().await;
    for one_pc in [false, true] {
        let mut cluster = Cluster::start().await;
        let filer = Filer::start(&program, &cluster, one_pc).await;
        // Create the directory with a single upload first. Two concurrent uploads that both create
        // it would cause a write conflict, which SeaweedFS does not retry.
        filer.write("/data/incoming", 0..1);
        let mut files = 1;
        for id in cluster.ids() {
            let (middle, end) = (files + FILES_PER_STEP / 2, files + FILES_PER_STEP);
            std::thread::scope(|threads| {
                threads.spawn(|| filer.write("/data/incoming", middle..end));
                filer.write("/data/incoming", files..files + 10);
                cluster.kill(id);
                filer.write("/data/incoming", files + 10..middle);
            });
            files = end;
            cluster.start_node(id);
            cluster.wait_ready().await;
        }
        filer
            .call("POST", "/data/kept?mv.from=/data/incoming", "")
            .unwrap();
        filer.write("/data/deleted", 0..FILES_PER_STEP);
        filer
            .call("DELETE", "/data/deleted?recursive=true", "")
            .unwrap();
        drop(filer);

        let filer = Filer::start(&program, &cluster, one_pc).await;
        assert_eq!(filer.list("/data"), ["/data/kept"]);
        let paths: Vec<_> = (0..files)
            .map(|number| path("/data/kept", number))
            .collect();
        assert_eq!(filer.list("/data/kept"), paths);
        for (number, path) in paths.iter().enumerate() {
            assert_eq!(filer.call("GET", path, "").unwrap(), content(number));
        }
    }
}

#[tokio::test]
async fn filers_of_two_users_share_a_cluster_while_a_node_restarts() {
    if !has_tools("Go", &["go"]) {
        return;
    }
    let _lock = ClientProgram::lock("go");
    let program = build().await;
    let mut cluster = Cluster::start_shared().await;
    let mut filers = Vec::new();
    for (user, _) in APPLICATIONS {
        cluster.grant(user, Keys::Prefix(STORE_ID_KEY.into())).await;
        filers.push(Filer::start_as(&program, &cluster, user).await);
    }
    // Both filers use the same directory, with different files.
    let write = |numbers: std::ops::Range<usize>| {
        for (index, filer) in filers.iter().enumerate() {
            let first = index * FILES_PER_STEP;
            filer.write("/data", first + numbers.start..first + numbers.end);
        }
    };
    write(0..FILES_PER_STEP / 4);
    cluster.kill(2);
    write(FILES_PER_STEP / 4..FILES_PER_STEP / 2);
    cluster.start_node(2);
    write(FILES_PER_STEP / 2..FILES_PER_STEP);
    cluster.wait_ready().await;

    // SeaweedFS scans without an end key when it lists or deletes a directory. Even so, deleting
    // the first filer's directory must leave the second filer's files intact.
    for (index, filer) in filers.iter().enumerate() {
        let numbers = index * FILES_PER_STEP..(index + 1) * FILES_PER_STEP;
        let paths: Vec<_> = numbers.map(|number| path("/data", number)).collect();
        assert_eq!(filer.list("/data"), paths);
        filer.call("DELETE", "/data?recursive=true", "").unwrap();
        assert!(filer.call("GET", &paths[0], "").is_err());
    }
}

#[tokio::test]
async fn removed_directory_returns_from_a_continuous_backup() {
    if !has_tools("Go", &["go"]) {
        return;
    }
    let _lock = ClientProgram::lock("go");
    let program = build().await;
    let mut cluster = Cluster::start().await;
    cluster.wait_bootstrapped().await;
    let dir = tempfile::tempdir().unwrap();
    let repository = Repository::in_dir(dir.path());
    let filer = Filer::start(&program, &cluster, true).await;
    // Half of the files reach the repository in its base, and half as changes.
    filer.write("/data/photos", 0..FILES_PER_STEP / 2);
    let follower = repository.follow(&cluster);
    repository.wait_current(&cluster).await;
    follower.kill();
    cluster.kill(1);
    filer.write("/data/photos", FILES_PER_STEP / 2..FILES_PER_STEP);
    cluster.start_node(1);
    cluster.wait_ready().await;
    let follower = repository.follow(&cluster);
    let before = *repository.wait_current(&cluster).await.end();

    filer
        .call("DELETE", "/data/photos?recursive=true", "")
        .unwrap();
    filer.write("/data/later", 0..1);
    assert_eq!(filer.list("/data"), ["/data/later"]);
    drop(filer);
    repository.wait_current(&cluster).await;

    let restore = async |cluster: &Cluster, flags: &str| {
        let line = format!("restore --at {before} {flags}");
        repository.run(cluster, &line).expect(0);
        let filer = Filer::start(&program, cluster, true).await;
        assert_eq!(filer.list("/data"), ["/data/photos"]);
        let paths = Vec::from_iter((0..FILES_PER_STEP).map(|number| path("/data/photos", number)));
        assert_eq!(filer.list("/data/photos"), paths);
        for (number, path) in paths.iter().enumerate() {
            assert_eq!(filer.call("GET", path, "").unwrap(), content(number));
        }
    };
    restore(&cluster, "--overwrite").await;
    follower.kill();
    drop(cluster);
    restore(&Cluster::start().await, "").await;
}
