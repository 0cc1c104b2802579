//! A node's command-line options, and the errors with which it refuses to start.
//!
//! Options are validated before anything is written. This module has all checks except those that
//! depend on the data directory, which run when the directory is opened.

use std::collections::{BTreeMap, BTreeSet};
use std::num::NonZeroU16;
use std::path::{Path, PathBuf};

use strata_diagnosis::flags::Flags;
use strata_proto::metapb::StoreLabel;

use crate::config::{Config, Switch};

/// Minimum number of user regions. Bootstrap always splits the key space at a few fixed keys, and
/// those splits alone create this many regions.
pub const REGIONS_MIN: u32 = 6;
/// Maximum number of user regions created at bootstrap.
pub const REGIONS_MAX: u32 = 10_000;
/// The cluster token if `--cluster-token` is not given.
pub const DEFAULT_CLUSTER_TOKEN: &str = "strata";
/// Default number of replicas per region, if the cluster has enough stores.
const DEFAULT_REPLICAS: u32 = 3;

/// The command line of `strata node`.
#[derive(Debug, Clone)]
pub struct NodeOptions {
    /// `--id`: this store's ID, which must be in `initial_cluster`. With `join`, 0 lets the cluster
    /// assign an ID.
    pub id: u64,
    /// `--addr HOST:PORT`: where the node listens.
    pub addr: String,
    /// `--advertise-addr HOST:PORT`: the address given to clients and other nodes. Defaults to
    /// `addr`.
    pub advertise_addr: Option<String>,
    /// `--data-dir`: the directory that holds all of the node's persistent state.
    pub data_dir: PathBuf,
    /// `--initial-cluster 1=HOST:PORT,2=...`: addresses by store id.
    pub initial_cluster: BTreeMap<u64, String>,
    /// `--join`: the addresses of nodes in a running cluster. Used instead of `initial_cluster`.
    pub join: Vec<String>,
    /// `--peers`: more addresses at which other nodes may listen.
    pub peers: Vec<String>,
    /// `--vouch`: the nodes that are members, although no other confirms it.
    pub vouch: Vec<String>,
    /// `--labels`: the store's labels.
    pub labels: Vec<StoreLabel>,
    /// `--cluster-token`, if given.
    pub cluster_token: Option<String>,
    /// `--regions`: the number of user regions at bootstrap, if given.
    pub regions: Option<u32>,
    /// `--replicas`: 1, 3 or 5, if given.
    pub replicas: Option<u32>,
    /// Settings, already loaded from file and environment.
    pub config: Config,
    /// Warnings of [`Config::load`], logged when the node starts.
    pub config_warnings: Vec<String>,
    /// `--config`, if given.
    pub config_file: Option<PathBuf>,
    /// The binary's version and commit. All nodes of a cluster should run the same build.
    pub build: String,
}

/// Why a node failed to start or had to stop. The message is one line that says what to do.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum NodeError {
    /// The command line is invalid.
    #[error("{0}")]
    Usage(String),
    /// The command line is valid, but the node cannot run: for example, the data directory belongs
    /// to another store, the port is in use, or the disk has failed.
    #[error("{0}")]
    Refused(String),
    /// Stored data is corrupt or missing. The node attempts a repair before it returns this error.
    #[error("{0}")]
    Damaged(String),
    /// The caller must start the process again with the same options, to continue a repair.
    #[error("the damaged store was removed; start the node again to rebuild its data")]
    Restart,
}

impl NodeOptions {
    /// Returns the address that is advertised to other nodes and clients.
    pub fn advertised(&self) -> &str {
        self.advertise_addr.as_deref().unwrap_or(&self.addr)
    }

    /// Returns the other nodes' addresses on the command line. A repair changes a node's store ID,
    /// so the IDs in `--initial-cluster` say little about who listens there.
    pub fn seeds(&self) -> Vec<String> {
        let initial = self
            .initial_cluster
            .iter()
            .filter(|(id, _)| **id != self.id);
        let listed = initial.map(|(_, address)| address);
        let mut all = BTreeSet::from_iter(listed.chain(&self.peers).chain(&self.join).cloned());
        all.remove(self.advertised());
        Vec::from_iter(all)
    }

    /// Returns the flags that start this node again, from any working directory.
    pub fn flags(&self) -> Flags {
        let path = |path: &Path| {
            std::path::absolute(path)
                .unwrap_or_default()
                .display()
                .to_string()
        };
        let number = |number: Option<u32>| number.map(|it| it.to_string()).unwrap_or_default();
        let initial = self.initial_cluster.iter().filter(|_| self.join.is_empty());
        let initial = initial.map(|(id, address)| format!("{id}={address}"));
        let labels = self
            .labels
            .iter()
            .map(|label| format!("{}={}", label.key, label.value));
        let security = &self.config.security;
        let insecure = match security.insecure {
            Switch::On => "true",
            Switch::Off => "",
        };
        let all = [
            (
                "id",
                if self.id == 0 {
                    String::new()
                } else {
                    self.id.to_string()
                },
            ),
            ("addr", self.addr.clone()),
            (
                "advertise-addr",
                self.advertise_addr.clone().unwrap_or_default(),
            ),
            ("data-dir", path(&self.data_dir)),
            ("initial-cluster", Vec::from_iter(initial).join(",")),
            ("join", self.join.join(",")),
            ("peers", self.peers.join(",")),
            ("labels", Vec::from_iter(labels).join(",")),
            (
                "cluster-token",
                self.cluster_token.clone().unwrap_or_default(),
            ),
            ("regions", number(self.regions)),
            ("replicas", number(self.replicas)),
            (
                "config",
                self.config_file.as_deref().map(path).unwrap_or_default(),
            ),
            ("ca-path", path(security.ca_path.as_ref())),
            ("cert-path", path(security.cert_path.as_ref())),
            ("key-path", path(security.key_path.as_ref())),
            ("insecure", insecure.to_owned()),
        ];
        let given = all.into_iter().filter(|(_, value)| !value.is_empty());
        given
            .map(|(name, value)| (name.to_owned(), value))
            .collect()
    }

    /// Runs the checks that do not need the data directory.
    ///
    /// # Errors
    /// [`NodeError::Usage`].
    pub fn check(&self) -> Result<(), NodeError> {
        let refuse = |text: String| Err(NodeError::Usage(text));
        strata_scheduler::check_labels(&self.labels)
            .or_else(|line| refuse(format!("--labels: {line}")))?;
        for address in &self.join {
            check_address("--join ", address)?;
        }
        if self.join.is_empty() && self.id == 0 {
            return refuse("--id must be at least 1".to_owned());
        }
        if self.join.is_empty() && !self.initial_cluster.contains_key(&self.id) {
            return refuse(format!(
                "--initial-cluster does not include store {}; add {}=HOST:PORT to it",
                self.id, self.id
            ));
        }
        if self.initial_cluster.contains_key(&0) {
            return refuse("--initial-cluster includes store 0; IDs start at 1".to_owned());
        }
        for (id, address) in &self.initial_cluster {
            check_address(&format!("--initial-cluster {id}="), address)?;
        }
        check_address("--addr ", &self.addr)?;
        check_address("--advertise-addr ", self.advertised())?;
        if let Some((host, _)) = self.advertised().rsplit_once(':')
            && matches!(host, "0.0.0.0" | "[::]")
        {
            return refuse(format!(
                "clients cannot reach {host}; specify a reachable address with --advertise-addr"
            ));
        }
        if let Some(regions) = self.regions
            && !(REGIONS_MIN..=REGIONS_MAX).contains(&regions)
        {
            return refuse(format!(
                "--regions must be {REGIONS_MIN} to {REGIONS_MAX}, not {regions}"
            ));
        }
        match self.join.is_empty() {
            true => self.replica_count().map(|_| ()),
            false => Ok(()),
        }
    }

    /// Returns the number of user regions for a new cluster.
    pub fn region_count(&self) -> u32 {
        self.regions.unwrap_or(REGIONS_MIN)
    }

    /// Returns the number of replicas per region for a new cluster. The default is 3, or 1 if there
    /// are fewer than three stores.
    ///
    /// # Errors
    /// [`NodeError::Usage`] if the given number is not 1, 3 or 5, or exceeds the number of stores.
    pub fn replica_count(&self) -> Result<u32, NodeError> {
        let stores = self.initial_cluster.len();
        let Some(replicas) = self.replicas else {
            return Ok(if stores >= DEFAULT_REPLICAS as usize {
                DEFAULT_REPLICAS
            } else {
                1
            });
        };
        if !matches!(replicas, 1 | 3 | 5) {
            return Err(NodeError::Usage(format!(
                "--replicas must be 1, 3 or 5, not {replicas}"
            )));
        }
        if replicas as usize > stores {
            return Err(NodeError::Usage(format!(
                "--replicas {replicas} needs at least {replicas} stores and the cluster has {stores}"
            )));
        }
        Ok(replicas)
    }
}

/// Checks that `address` is `HOST:PORT` with a nonzero port.
///
/// # Errors
/// [`NodeError::Usage`], whose message begins with `what`.
pub fn check_address(what: &str, address: &str) -> Result<(), NodeError> {
    let (host, port) = address.rsplit_once(':').unwrap_or_default();
    if host.contains(':') && !(host.starts_with('[') && host.ends_with(']')) {
        return Err(NodeError::Usage(format!(
            "{what}{address}: an IPv6 address must be in brackets, [{host}]:{port}"
        )));
    }
    if host.is_empty() || host.contains('/') || port.parse::<NonZeroU16>().is_err() {
        return Err(NodeError::Usage(format!(
            "{what}{address} is not HOST:PORT"
        )));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn options(stores: u64) -> NodeOptions {
        NodeOptions {
            id: 1,
            addr: "127.0.0.1:2379".to_owned(),
            advertise_addr: None,
            data_dir: PathBuf::from("data"),
            initial_cluster: (1..=stores)
                .map(|id| (id, format!("127.0.0.1:{}", 2378 + id)))
                .collect(),
            join: Vec::new(),
            peers: Vec::new(),
            vouch: Vec::new(),
            labels: Vec::new(),
            cluster_token: None,
            regions: None,
            replicas: None,
            config: Config::default(),
            config_warnings: Vec::new(),
            config_file: None,
            build: String::new(),
        }
    }

    #[test]
    fn default_replica_count_depends_on_the_number_of_stores() {
        for (stores, replicas) in [(1, 1), (2, 1), (3, 3), (5, 3)] {
            assert_eq!(options(stores).replica_count(), Ok(replicas), "{stores}");
        }
        let mut given = options(5);
        given.replicas = Some(5);
        assert_eq!(given.replica_count(), Ok(5));
        for wrong in [0, 2, 4, 7] {
            given.replicas = Some(wrong);
            assert!(matches!(given.check(), Err(NodeError::Usage(_))), "{wrong}");
        }
        let mut few = options(1);
        few.replicas = Some(3);
        assert!(matches!(few.check(), Err(NodeError::Usage(_))));
    }

    #[test]
    fn invalid_options_are_explained_in_the_error() {
        options(3).check().unwrap();
        let wrong = |change: &dyn Fn(&mut NodeOptions)| {
            let mut options = options(3);
            change(&mut options);
            options.check().unwrap_err().to_string()
        };
        assert!(wrong(&|o| o.id = 4).contains("does not include store 4"));
        assert!(wrong(&|o| o.regions = Some(5)).contains("6 to 10000"));
        assert!(wrong(&|o| o.regions = Some(10_001)).contains("6 to 10000"));
        assert!(wrong(&|o| o.addr = "localhost".to_owned()).contains("HOST:PORT"));
        assert!(wrong(&|o| o.addr = "::1:2379".to_owned()).contains("[::1]:2379"));
        assert!(wrong(&|o| o.addr = "0.0.0.0:2379".to_owned()).contains("--advertise-addr"));
        assert!(
            wrong(&|o| {
                o.initial_cluster.insert(2, "http://a:1".to_owned());
            })
            .contains("--initial-cluster 2=")
        );
    }

    #[test]
    fn no_seed_is_repeated() {
        let mut options = options(2);
        options.join = ["a:1", "a:1"].map(String::from).into();
        options.peers = ["a:1", "b:1", "b:1"].map(String::from).into();
        assert_eq!(options.seeds(), ["127.0.0.1:2380", "a:1", "b:1"]);
        // A repair does this.
        options.join = options.seeds();
        assert_eq!(options.seeds(), options.join);
    }
}
