//! The directory of a local cluster. Its `cluster.json` records the number of nodes and the cluster
//! token.
//!
//! The file is written before the first node starts, and again when the cluster grows or a node is
//! replaced. The token is random, so two directories never bootstrap the same cluster.

use crate::args::{NODES_MAX, REGIONS_RANGE, REPLICAS, UpArgs};
use crate::exit::{Context, Failure};
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;
use std::fs::File;
use std::io::Read;
use std::path::{Path, PathBuf};
use strata_storage::members::{is_unused, read_ident};

/// Default number of nodes in a new cluster.
const NODES: u64 = 3;
/// Default number of regions in a new cluster.
const REGIONS: u64 = 6;
const FILE: &str = "cluster.json";
/// Maximum number of bytes to read from `cluster.json`. A valid file has about 100.
const RECORD_BYTES_MAX: u64 = 64 << 10;

/// The contents of `cluster.json`.
#[derive(Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Record {
    /// Distinguishes this cluster from others.
    pub token: String,
    /// Number of bootstrap nodes.
    pub nodes: u64,
    /// Number of nodes that joined after the bootstrap.
    #[serde(default)]
    pub joined: u64,
    /// Number of replicas per region.
    pub replicas: u64,
    /// Initial number of regions.
    pub regions: u64,
    /// The nodes that join without `--id`, because their number may be another store's ID.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub without_id: BTreeSet<u64>,
    /// Whether the HTTP API has yet to be enabled. This outlasts an interrupted first start.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub enable_http_api: bool,
}

/// The directory of a local cluster.
#[derive(Debug)]
pub struct ClusterDir {
    root: PathBuf,
    /// The cluster that the directory holds.
    pub cluster: Record,
    /// The nodes that join as new stores, because their directories were emptied.
    pub emptied: Vec<u64>,
    /// Whether the record is new or has changed, and must be written to `cluster.json`.
    is_new: bool,
}

impl ClusterDir {
    /// Opens the directory. A new directory is not created until [`ClusterDir::save`] is called.
    ///
    /// # Errors
    /// A usage error if more replicas than nodes are requested. Also fails if the directory has
    /// more nodes than requested, or cannot be used.
    pub fn open(args: &UpArgs) -> Result<Self, Failure> {
        let file = args.data_dir.join(FILE);
        let mut is_new = false;
        let mut cluster = match read(&file) {
            Ok(text) => parse(&text).map_err(|reason| {
                Failure::error(format!(
                    "{} is damaged ({reason}): restore it, or choose another --data-dir",
                    file.display()
                ))
            })?,
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => {
                check_no_nodes(&args.data_dir)?;
                is_new = true;
                new_record(args)?
            }
            Err(error) => {
                return Err(Failure::error(format!(
                    "{} cannot be read ({error}): restore it, or choose another --data-dir",
                    file.display()
                )));
            }
        };
        let existing = cluster.nodes + cluster.joined;
        if let Some(nodes) = args.nodes
            && nodes < existing
        {
            return Err(Failure::error(format!(
                "{} holds a cluster of {existing} nodes, not {nodes}: omit --nodes, or choose \
                 another --data-dir",
                args.data_dir.display()
            )));
        }
        if let Some(nodes) = args.nodes.filter(|nodes| *nodes > existing) {
            cluster.joined = nodes - cluster.nodes;
            is_new = true;
        }
        let mut dir = Self {
            root: args.data_dir.clone(),
            cluster,
            emptied: Vec::new(),
            is_new,
        };
        dir.replace_emptied(existing);
        Ok(dir)
    }

    /// Lets those of the first `existing` nodes that have lost their data join as new stores.
    fn replace_emptied(&mut self, existing: u64) {
        let stores = (1..=existing).filter_map(|id| read_ident(&self.node(id)));
        let stores = Vec::from_iter(stores);
        // Until a store is admitted, an interrupted bootstrap can still be completed.
        if stores.iter().any(|store| store.admitted) {
            self.emptied = Vec::from_iter((1..=existing).filter(|id| is_unused(&self.node(*id))));
        }
        self.is_new |= !self.emptied.is_empty();
        let cluster = &mut self.cluster;
        cluster.without_id.extend(&self.emptied);
        let added = existing + 1..=cluster.nodes + cluster.joined;
        let is_taken = stores.iter().any(|store| added.contains(&store.store_id));
        if is_taken || !cluster.without_id.is_empty() {
            cluster.without_id.extend(added);
        }
    }

    /// Creates the directory and writes the record, if it is new or has changed. Call this after
    /// all checks have passed, so that a rejected command leaves no files.
    ///
    /// # Errors
    /// If the directory cannot be created or written.
    pub fn save(&self) -> Result<(), Failure> {
        if !self.is_new {
            return Ok(());
        }
        write(&self.root, &self.cluster).map_err(|error| {
            Failure::error(format!(
                "{} cannot be used ({error}): choose another --data-dir",
                self.root.display()
            ))
        })
    }

    /// Records that the HTTP API was enabled, so that later starts keep the user's choice.
    ///
    /// # Errors
    /// If the directory cannot be written.
    pub fn record_http_api(&mut self) -> Result<(), Failure> {
        self.cluster.enable_http_api = false;
        self.is_new = true;
        self.save()
    }

    /// Returns a node's data directory.
    pub fn node(&self, id: u64) -> PathBuf {
        self.root.join(format!("node-{id}"))
    }

    /// Returns the path of a node's log file.
    pub fn log(&self, id: u64) -> PathBuf {
        self.root.join(format!("node-{id}.log"))
    }
}

/// Reads the record file. Fails if it is not a regular file, such as a directory or a pipe.
fn read(file: &Path) -> std::io::Result<Vec<u8>> {
    if !std::fs::metadata(file)?.is_file() {
        return Err(std::io::Error::other("it is not a regular file"));
    }
    let mut text = Vec::new();
    File::open(file)?
        .take(RECORD_BYTES_MAX)
        .read_to_end(&mut text)?;
    Ok(text)
}

/// Parses the contents of `cluster.json`, and checks that its counts are valid.
fn parse(text: &[u8]) -> Result<Record, String> {
    let record: Record = serde_json::from_slice(text).map_err(|error| error.to_string())?;
    let (nodes, replicas, regions) = (record.nodes, record.replicas, record.regions);
    if !(1..=NODES_MAX).contains(&nodes) || record.joined > NODES_MAX - nodes {
        return Err(format!("it specifies {nodes} nodes"));
    }
    if !REPLICAS.contains(&replicas) || replicas > nodes {
        return Err(format!(
            "it specifies {replicas} replicas for {nodes} nodes"
        ));
    }
    if !REGIONS_RANGE.contains(&regions) {
        return Err(format!("it specifies {regions} regions"));
    }
    let is_word = |token: &str| token.bytes().all(|byte| byte.is_ascii_graphic());
    if record.token.is_empty() || !is_word(&record.token) {
        return Err("its token is invalid".into());
    }
    Ok(record)
}

/// Rejects a directory that contains node data but no `cluster.json`. A new `cluster.json` would
/// have a new cluster token, which would not match the token of the existing nodes.
fn check_no_nodes(dir: &Path) -> Result<(), Failure> {
    let first = dir.join("node-1");
    if !first.join("FORMAT").exists() {
        return Ok(());
    }
    Err(Failure::error(format!(
        "{} holds nodes, but {FILE} is missing: restore it, or choose another --data-dir",
        dir.display()
    )))
}

fn new_record(args: &UpArgs) -> Result<Record, Failure> {
    let nodes = args.nodes.unwrap_or(NODES);
    let replicas = args.replicas.unwrap_or(if nodes >= 3 { 3 } else { 1 });
    if replicas > nodes {
        return Err(Failure::CommandLine(format!(
            "--replicas {replicas} needs at least {replicas} nodes: raise --nodes or lower --replicas"
        )));
    }
    Ok(Record {
        token: random_token()?,
        nodes,
        joined: 0,
        without_id: BTreeSet::new(),
        enable_http_api: true,
        replicas,
        regions: args.regions.unwrap_or(REGIONS),
    })
}

fn random_token() -> Result<String, Failure> {
    let mut bytes = [0; 16];
    File::open("/dev/urandom")
        .and_then(|mut source| source.read_exact(&mut bytes))
        .context("cannot get random numbers from the system")?;
    Ok(hex::encode(bytes))
}

/// Writes the record, so that a crash never leaves a part of it.
fn write(dir: &Path, record: &Record) -> std::io::Result<()> {
    std::fs::create_dir_all(dir)?;
    crate::output_file::replace(&dir.join(FILE), &serde_json::to_string_pretty(record)?)?;
    File::open(dir)?.sync_all()
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    fn args(dir: &Path, nodes: Option<u64>, replicas: Option<u64>) -> UpArgs {
        UpArgs {
            config: None,
            nodes,
            replicas,
            regions: None,
            port: 2379,
            data_dir: dir.join("data"),
            tls: false,
        }
    }

    fn scratch(name: &str) -> PathBuf {
        let dir = std::env::temp_dir().join(format!("strata-up-{name}-{}", std::process::id()));
        let _ = std::fs::remove_dir_all(&dir);
        dir
    }

    #[test]
    fn reopened_directory_has_the_same_cluster() {
        let root = scratch("remember");
        let first = ClusterDir::open(&args(&root, Some(5), Some(5))).unwrap();
        assert_eq!(first.cluster.token.len(), 32);
        assert!(!root.exists(), "the directory must not exist before `save`");
        first.save().unwrap();
        let again = ClusterDir::open(&args(&root, None, None)).unwrap();
        assert_eq!((again.cluster.nodes, again.cluster.replicas), (5, 5));
        assert_eq!(again.cluster, first.cluster);
        assert!(matches!(
            ClusterDir::open(&args(&root, Some(3), None)),
            Err(Failure::Error(_))
        ));
        std::fs::remove_dir_all(&root).unwrap();
    }

    fn check_refusal(refused: Failure) {
        let Failure::Error(line) = refused else {
            panic!("expected an error, got {refused:?}");
        };
        assert!(line.contains(FILE) && line.contains("restore it"), "{line}");
        assert!(!line.contains('\n'), "{line:?}");
    }

    #[test]
    fn fuzz_local_cluster_records() {
        let whole = new_record(&args(Path::new("."), Some(5), Some(3))).unwrap();
        let whole = serde_json::to_vec_pretty(&whole).unwrap();
        let (mut accepted, mut refused) = (0, 0);
        strata_mutator::run("records of a local cluster", 5_000, |mutator| {
            let mut text = mutator.bytes(&whole);
            if mutator.one_in(2) {
                let record = json!({
                    "token": mutator.text(&["a"]), "nodes": mutator.near(3),
                    "replicas": mutator.near(3), "regions": mutator.near(9),
                });
                text = record.to_string().into();
            }
            match parse(&text) {
                Ok(record) => {
                    accepted += 1;
                    assert!((1..=NODES_MAX).contains(&record.nodes));
                    assert!(record.replicas <= record.nodes && record.replicas % 2 == 1);
                    assert!(REGIONS_RANGE.contains(&record.regions));
                    assert!(!record.token.is_empty());
                }
                Err(reason) => {
                    refused += 1;
                    assert!(!reason.is_empty() && !reason.contains('\n'), "{reason:?}");
                }
            }
        });
        if strata_mutator::is_whole_run() {
            assert!(
                accepted > 100 && refused > 1_000,
                "{accepted} accepted, {refused} refused"
            );
        }
    }

    #[test]
    fn bad_input_damaged_or_missing_cluster_record_is_refused() {
        let root = scratch("missing");
        ClusterDir::open(&args(&root, None, None))
            .unwrap()
            .save()
            .unwrap();
        let record = root.join("data").join(FILE);
        let open = || ClusterDir::open(&args(&root, None, None));
        let damaged = r#"{"token": "t", "nodes": 0, "replicas": 1, "regions": 6}"#;
        std::fs::write(&record, damaged).unwrap();
        check_refusal(open().unwrap_err());
        std::fs::remove_file(&record).unwrap();
        std::fs::create_dir(&record).unwrap();
        check_refusal(open().unwrap_err());
        std::fs::remove_dir(&record).unwrap();
        nix::unistd::mkfifo(&record, nix::sys::stat::Mode::S_IRWXU).unwrap();
        check_refusal(open().unwrap_err());
        std::fs::remove_file(&record).unwrap();
        // A directory with neither a record nor node data is treated as new.
        open().unwrap();
        std::fs::create_dir(root.join("data/node-1")).unwrap();
        std::fs::write(root.join("data/node-1/FORMAT"), "strata 1\n").unwrap();
        check_refusal(open().unwrap_err());
        std::fs::remove_dir_all(&root).unwrap();
    }

    #[test]
    fn replica_count_cannot_exceed_node_count() {
        let root = scratch("replicas");
        assert!(matches!(
            ClusterDir::open(&args(&root, Some(1), Some(3))),
            Err(Failure::CommandLine(_))
        ));
        assert!(!root.exists(), "a usage error must not create files");
        let two = ClusterDir::open(&args(&root, Some(2), None)).unwrap();
        assert_eq!(two.cluster.replicas, 1);
    }
}
