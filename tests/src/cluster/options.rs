//! Options for starting a test cluster.

/// A setting that raises the election timeout to five seconds. With it, followers replace a running
/// leader only if the whole test machine stalls.
pub const STABLE_LEADERS: (&str, &str) = ("STRATA_RAFT_ELECTION_TICKS", "100");

/// The configuration of a test cluster.
#[derive(Debug, Clone)]
pub struct ClusterOptions {
    /// Number of nodes.
    pub nodes: u64,
    /// The value of `--replicas`.
    pub replicas: Option<u64>,
    /// The value of `--regions`.
    pub regions: Option<u64>,
    /// Record the syncs of every node.
    pub record_syncs: bool,
    /// Environment variables for every node.
    pub environment: Vec<(String, String)>,
    /// Where each node runs. With `None`, the nodes use kernel-assigned loopback ports.
    pub hosts: Option<Vec<Host>>,
    /// Use TLS for all connections.
    pub tls: bool,
}

/// The address, wrapper command and environment with which one node runs.
#[derive(Debug, Clone)]
pub struct Host {
    /// The address on which the node listens.
    pub address: String,
    /// A wrapper command that precedes the node's command line.
    pub enter: Vec<String>,
    /// Environment variables for this node only.
    pub environment: Vec<(String, String)>,
}

impl Default for ClusterOptions {
    fn default() -> Self {
        Self {
            nodes: 3,
            replicas: None,
            regions: None,
            record_syncs: false,
            environment: Vec::new(),
            hosts: None,
            tls: false,
        }
    }
}

impl ClusterOptions {
    /// Adds an environment variable for every node. If a variable is added twice, the later value
    /// is used.
    #[must_use]
    pub fn with(mut self, name: &str, value: impl ToString) -> Self {
        self.environment.push((name.into(), value.to_string()));
        self
    }

    /// Prevents unplanned leader changes and load-based splits, for tests that cannot tolerate
    /// them. If the test [runs alone](crate::runs_alone), the election timeout keeps its default, so
    /// elections can still occur.
    #[must_use]
    pub fn stable(self) -> Self {
        let options = self
            .with("STRATA_SCHEDULER_BALANCE_DELAY", "24h")
            .with("STRATA_STORE_REGION_SPLIT_LOAD", 0);
        match crate::runs_alone() {
            true => options,
            false => options.with(STABLE_LEADERS.0, STABLE_LEADERS.1),
        }
    }
}

impl Host {
    /// Returns a host with this address that runs the node without a wrapper command.
    pub fn at(address: String) -> Self {
        Self {
            address,
            enter: Vec::new(),
            environment: Vec::new(),
        }
    }
}
