//! What a test asks of its cluster.

/// An election timeout of five seconds: only a machine that hangs is silent for so long.
pub const STABLE_LEADERS: (&str, &str) = ("STRATA_RAFT_ELECTION_TICKS", "100");

/// Which cluster to start.
#[derive(Debug, Clone)]
pub struct ClusterOptions {
    /// Number of nodes.
    pub nodes: u64,
    /// `--replicas`.
    pub replicas: Option<u64>,
    /// `--regions`.
    pub regions: Option<u64>,
    /// Record the syncs of every node.
    pub record_syncs: bool,
    /// Variables of every node.
    pub environment: Vec<(String, String)>,
    /// Where each node runs; `None`: on ports of the loopback that the kernel gives.
    pub hosts: Option<Vec<Host>>,
    /// All connections are under TLS.
    pub tls: bool,
}

/// Where one node runs.
#[derive(Debug, Clone)]
pub struct Host {
    /// Where it listens.
    pub address: String,
    /// Words in front of its command.
    pub enter: Vec<String>,
    /// Variables of its own.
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
    /// Adds an environment variable for every node. The last value of a name wins.
    #[must_use]
    pub fn with(mut self, name: &str, value: impl ToString) -> Self {
        self.environment.push((name.into(), value.to_string()));
        self
    }

    /// For tests that an unplanned change of leader or a split by load would fail. `make soak` keeps the
    /// default election timeout.
    #[must_use]
    pub fn stable(self) -> Self {
        let options = self
            .with("STRATA_SCHEDULER_BALANCE_DELAY", "24h")
            .with("STRATA_STORE_REGION_SPLIT_LOAD", 0);
        match crate::is_soak() {
            true => options,
            false => options.with(STABLE_LEADERS.0, STABLE_LEADERS.1),
        }
    }
}

impl Host {
    /// A node like the test itself, at this address.
    pub fn at(address: String) -> Self {
        Self {
            address,
            enter: Vec::new(),
            environment: Vec::new(),
        }
    }
}
