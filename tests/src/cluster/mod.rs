//! A cluster of node processes in a temporary directory.

mod access;
mod bootstrap;
mod join;
mod options;

pub use access::{APPLICATIONS, SharingStep};
pub use options::{ClusterOptions, Host, STABLE_LEADERS};

use crate::http_get::page;
use crate::{HttpResponse, Node, NodeSpec, ReservedPort, SyncRecord, SyncShim, eventually};
use std::path::PathBuf;
use std::sync::{Arc, OnceLock};
use std::time::Duration;
use strata_client::{CertificateFiles, Options, RawClient, RegionInfo, Security};
use strata_net::authority::Authority;
use tempfile::TempDir;

/// A test cluster. Dropping it kills the nodes, and fails the test if one of them panicked. The
/// cluster's directory is kept only if the test has failed.
pub struct Cluster {
    specs: Vec<NodeSpec>,
    nodes: Vec<Option<Node>>,
    ports: Vec<ReservedPort>,
    pub(crate) dir: Option<TempDir>,
    authority: OnceLock<Authority>,
    /// The TLS configuration with which the test connects to the nodes.
    pub security: Option<Arc<Security>>,
}

/// The node that uses the Raft engine named `log`, unless the test chooses an engine itself. The
/// other nodes use the default engine, so that one cluster covers both engines.
const LOG_FILES_NODE: u64 = 2;
/// The common name (CN) of the certificates that [`Cluster::certificates`] returns.
const NODE_USER: &str = "node";
/// The environment variable that selects the Raft engine.
pub const RAFT_ENGINE: &str = "STRATA_STORAGE_RAFT_ENGINE";
/// The environment variable for a node's memory limit. The harness sets it for every node, so that
/// cache and queue sizes do not depend on the machine.
const MEMORY_LIMIT: &str = "STRATA_SERVER_MEMORY_LIMIT";

/// The environment variable that lets a new cluster begin without access control.
const INSECURE: &str = "STRATA_SECURITY_INSECURE";

/// Settings that prevent Raft log compaction in every region.
pub const WHOLE_LOGS: [(&str, &str); 3] = [
    ("STRATA_RAFT_LOG_GC_COUNT_LIMIT", "1073741824"),
    ("STRATA_RAFT_LOG_GC_SIZE_LIMIT", "1024GiB"),
    ("STRATA_RAFT_LOG_GC_THRESHOLD", "1048576"),
];

fn choose_log_files(environment: &mut Vec<(String, String)>) {
    let is_chosen = environment.iter().any(|(name, _)| name == RAFT_ENGINE);
    if !is_chosen && std::env::var_os(RAFT_ENGINE).is_none() {
        environment.push((RAFT_ENGINE.into(), "log".into()));
    }
}

impl Cluster {
    /// Starts three nodes and waits until they serve requests.
    ///
    /// # Panics
    /// If the nodes are not ready in time.
    pub async fn start() -> Self {
        Self::start_with(ClusterOptions::default()).await
    }

    /// Like [`Cluster::start`], with [`ClusterOptions::stable`].
    pub async fn start_stable() -> Self {
        Self::start_with(ClusterOptions::default().stable()).await
    }

    /// Starts a cluster and waits until it serves requests.
    ///
    /// # Panics
    /// If the cluster is not ready in time.
    pub async fn start_with(options: ClusterOptions) -> Self {
        let mut cluster = Self::prepare(options);
        cluster.start_all();
        cluster.wait_ready().await;
        cluster
    }

    /// Reserves ports and creates a directory, without starting any node.
    ///
    /// # Panics
    /// If no port is free or the directory cannot be created.
    pub fn prepare(options: ClusterOptions) -> Self {
        let dir = tempfile::Builder::new()
            .prefix("strata-test-")
            .tempdir()
            .expect("a temporary directory");
        let mut ports = Vec::new();
        // Only tests choose hosts beyond loopback, in their own network namespaces.
        let insecure = options
            .hosts
            .is_some()
            .then(|| (INSECURE.to_owned(), "on".to_owned()));
        let hosts = options.hosts.unwrap_or_else(|| {
            let on_port = |_| {
                let port = ReservedPort::any().expect("a free port");
                let host = Host::at(port.address());
                ports.push(port);
                host
            };
            (0..options.nodes).map(on_port).collect()
        });
        let members: Vec<String> = (1..)
            .zip(&hosts)
            .map(|(id, host): (u64, _)| format!("{id}={}", host.address))
            .collect();
        let mut args = vec!["--initial-cluster".to_string(), members.join(",")];
        for (flag, value) in [
            ("--replicas", options.replicas),
            ("--regions", options.regions),
        ] {
            if let Some(value) = value {
                args.extend([flag.to_string(), value.to_string()]);
            }
        }
        let shim = options.record_syncs.then(SyncShim::build);
        let specs: Vec<NodeSpec> = (1..)
            .zip(hosts)
            .map(|(id, host)| {
                let mut environment = vec![(MEMORY_LIMIT.into(), "1GiB".into())];
                environment.extend(insecure.clone());
                environment.extend(options.environment.clone());
                environment.extend(host.environment);
                if id == LOG_FILES_NODE {
                    choose_log_files(&mut environment);
                }
                if let Some(shim) = &shim {
                    environment.extend(shim.environment(&sync_log(&dir, id)));
                }
                NodeSpec {
                    id,
                    binary: None,
                    enter: host.enter,
                    address: host.address,
                    dir: dir.path().join(format!("node-{id}")),
                    log: dir.path().join(format!("node-{id}.out")),
                    args: args.clone(),
                    environment,
                }
            })
            .collect();
        let mut cluster = Self {
            nodes: specs.iter().map(|_| None).collect(),
            specs,
            ports,
            dir: Some(dir),
            authority: OnceLock::new(),
            security: None,
        };
        if options.tls {
            let files = cluster.certificates();
            cluster.security = Some(Arc::new(Security::read(files).expect("valid certificates")));
            for id in cluster.ids() {
                cluster.secure_node(id, "off");
            }
        }
        cluster
    }

    /// Returns the certificates for nodes and clients, creating them on first use.
    ///
    /// # Panics
    /// If the certificates cannot be written.
    pub fn certificates(&self) -> CertificateFiles {
        self.certificates_of(NODE_USER)
    }

    /// Returns the certificates with this common name, creating them on first use.
    ///
    /// # Panics
    /// If the certificates cannot be written.
    pub fn certificates_of(&self, user: &str) -> CertificateFiles {
        let dir = self.dir.as_ref().expect("the directory exists");
        let dir = dir.path().join("tls").join(user);
        if !dir.exists() {
            let create = || Authority::new("test").expect("an authority");
            let authority = self.authority.get_or_init(create);
            // As with `strata cert`, only a node's certificate has hosts.
            let hosts: &[&str] = if user == NODE_USER {
                &["127.0.0.1", "localhost"]
            } else {
                &[]
            };
            let signed = authority.sign(user, hosts, 4000);
            let signed = signed.expect("a certificate");
            signed.write(authority, &dir).expect("files");
        }
        CertificateFiles::in_dir(&dir)
    }

    /// Returns the settings with which TiKV's Rust client connects as this user.
    pub fn tikv_config(&self, user: &str) -> tikv_client::Config {
        let files = self.certificates_of(user);
        let config = tikv_client::Config::default().with_timeout(crate::DEADLINE);
        config.with_security(files.ca, files.certificate, files.key)
    }

    /// Makes the nodes and the test use the TLS settings of another cluster, if it has any.
    ///
    /// # Panics
    /// If this cluster already has certificates.
    pub fn share_certificates(&mut self, other: &Cluster) {
        if other.security.is_some() {
            let dir = |cluster: &Cluster| cluster.spec(1).dir.with_file_name("tls");
            std::os::unix::fs::symlink(dir(other), dir(self)).expect("a link");
            self.security.clone_from(&other.security);
            self.ids()
                .into_iter()
                .for_each(|id| self.secure_node(id, "off"));
        }
    }

    /// Enables TLS for a node from its next start. `transition` is the value of
    /// `security.transition`. Access control stays off until the test enables it.
    pub fn secure_node(&mut self, id: u64, transition: &str) {
        let files = self.certificates();
        let settings = [
            ("CA_PATH", files.ca.display().to_string()),
            ("CERT_PATH", files.certificate.display().to_string()),
            ("KEY_PATH", files.key.display().to_string()),
            ("TRANSITION", transition.to_owned()),
            ("INSECURE", "on".to_owned()),
        ];
        let environment = &mut self.spec_mut(id).environment;
        environment.retain(|(name, _)| !name.starts_with("STRATA_SECURITY_"));
        environment
            .extend(settings.map(|(name, value)| (format!("STRATA_SECURITY_{name}"), value)));
    }

    /// Fetches an HTTP page from a node.
    ///
    /// # Errors
    /// See [`crate::http_get()`].
    pub fn page(&self, id: u64, path: &str) -> anyhow::Result<HttpResponse> {
        page(&self.spec(id).address, path, self.security.as_deref())
    }

    /// Returns the value of a node's metric.
    ///
    /// # Panics
    /// If the node does not report it.
    pub fn metric(&self, id: u64, name: &str) -> f64 {
        let page = self.page(id, "/metrics").expect("metrics").body;
        let value = |line: &str| line.strip_prefix(name)?.strip_prefix(' ')?.parse().ok();
        page.lines().find_map(value).expect(name)
    }

    /// Returns the kinds of problems ("findings") that a node reports in `GET /why`, most severe
    /// first.
    ///
    /// # Errors
    /// If the node does not respond or has no findings yet.
    pub fn findings(&self, id: u64) -> anyhow::Result<Vec<String>> {
        let why: serde_json::Value = serde_json::from_str(&self.page(id, "/why")?.body)?;
        anyhow::ensure!(why["known"] == true, "it does not know yet");
        let found = why["findings"].as_array().into_iter().flatten();
        let kinds = found.filter_map(|finding| finding["kind"].as_str());
        Ok(kinds.map(str::to_owned).collect())
    }

    /// Waits until a node reports a problem of this kind in `GET /why`.
    ///
    /// # Panics
    /// If the wait times out.
    pub async fn wait_finding(&self, id: u64, kind: &str) {
        self.wait_for_finding(id, kind, true).await;
    }

    /// Waits until a node no longer reports a problem of this kind in `GET /why`.
    ///
    /// # Panics
    /// If the wait times out.
    pub async fn wait_no_finding(&self, id: u64, kind: &str) {
        self.wait_for_finding(id, kind, false).await;
    }

    async fn wait_for_finding(&self, id: u64, kind: &str, expected: bool) {
        crate::eventually_sync(kind, || {
            let kinds = self.findings(id)?;
            let found = kinds.iter().any(|found| found == kind);
            anyhow::ensure!(found == expected, "{kinds:?}");
            Ok(())
        })
        .await;
    }

    /// Waits until a node exchanges pulses (liveness messages) with all other nodes.
    ///
    /// # Panics
    /// If the wait times out.
    pub async fn wait_for_pulses(&self, id: u64) {
        crate::eventually_sync("pulses", || {
            let status: serde_json::Value = serde_json::from_str(&self.page(id, "/status")?.body)?;
            let silent = status["connectivity"]["silent"].as_array();
            anyhow::ensure!(silent.is_some_and(Vec::is_empty), "{status}");
            Ok(())
        })
        .await;
    }

    fn place(id: u64) -> usize {
        usize::try_from(id - 1).expect("a small id")
    }

    /// Returns the ids of all nodes.
    pub fn ids(&self) -> Vec<u64> {
        self.specs.iter().map(|spec| spec.id).collect()
    }

    /// Returns the ids of the nodes that have been started and not stopped.
    pub fn running(&self) -> Vec<u64> {
        let ids = self.ids().into_iter();
        ids.filter(|id| self.nodes[Self::place(*id)].is_some())
            .collect()
    }

    /// Returns a node's launch configuration, which may be changed while the node is down.
    pub fn spec_mut(&mut self, id: u64) -> &mut NodeSpec {
        &mut self.specs[Self::place(id)]
    }

    /// Returns a node's launch configuration.
    pub fn spec(&self, id: u64) -> &NodeSpec {
        &self.specs[Self::place(id)]
    }

    /// Returns the address on which a node listens.
    pub fn address(&self, id: u64) -> String {
        self.spec(id).address.clone()
    }

    /// Returns the addresses of all nodes.
    pub fn endpoints(&self) -> Vec<String> {
        self.specs.iter().map(|spec| spec.address.clone()).collect()
    }

    /// Returns the addresses of all nodes as a value for `--endpoints`.
    pub fn endpoints_flag(&self) -> String {
        self.endpoints().join(",")
    }

    /// Returns a node's process.
    ///
    /// # Panics
    /// If the node is down.
    pub fn node(&mut self, id: u64) -> &mut Node {
        self.nodes[Self::place(id)].as_mut().expect("the node runs")
    }

    /// Starts a node that is down, without waiting.
    ///
    /// # Panics
    /// If the node is already running.
    pub fn start_node(&mut self, id: u64) {
        let place = Self::place(id);
        assert!(self.nodes[place].is_none(), "node {id} runs already");
        self.nodes[place] = Some(Node::start(&self.specs[place]));
    }

    /// Starts all nodes that are down, without waiting.
    pub fn start_all(&mut self) {
        for id in self.ids() {
            if self.nodes[Self::place(id)].is_none() {
                self.start_node(id);
            }
        }
    }

    /// Kills a node with SIGKILL.
    pub fn kill(&mut self, id: u64) {
        self.nodes[Self::place(id)] = None;
    }

    /// Waits for `work`. If the environment variable `RESTART_EVERY` is set to a number of seconds,
    /// restarts the nodes in turn at that interval while waiting.
    ///
    /// # Panics
    /// If a node does not stop, or does not become ready again.
    pub async fn while_restarting<T>(&mut self, work: impl Future<Output = T>) -> T {
        let every = std::env::var("RESTART_EVERY").ok();
        let every = every.filter(|text| !text.is_empty());
        let Some(every) = every.map(|text| text.parse().expect("RESTART_EVERY is in seconds"))
        else {
            return work.await;
        };
        let mut work = std::pin::pin!(work);
        let mut ids = self.ids().into_iter().cycle();
        loop {
            tokio::select! {
                done = &mut work => return done,
                () = tokio::time::sleep(Duration::from_secs(every)) => {}
            }
            let id = ids.next().expect("a cluster has nodes");
            self.stop(id, nix::sys::signal::Signal::SIGTERM).await;
            self.start_node(id);
            self.wait_ready().await;
        }
    }

    /// Stops a node gracefully with `signal`, and waits for it to exit.
    ///
    /// # Panics
    /// If the node does not exit in time, or exits with a non-zero code.
    pub async fn stop(&mut self, id: u64, signal: nix::sys::signal::Signal) {
        let pid = nix::unistd::Pid::from_raw(self.node(id).pid() as i32);
        nix::sys::signal::kill(pid, signal).expect("the node runs");
        let status = self.ended(id).await;
        assert!(status.success(), "node {id} ended with {status}");
    }

    /// Waits until a node has exited, and marks it as stopped.
    ///
    /// # Panics
    /// If the node does not exit in time.
    pub async fn ended(&mut self, id: u64) -> std::process::ExitStatus {
        let place = Self::place(id);
        let node = self.nodes[place].as_mut().expect("the node runs");
        let status =
            crate::eventually_sync("the node to end", || node.ended().ok_or("it runs")).await;
        self.nodes[place] = None;
        status
    }

    /// Kills all nodes at nearly the same moment.
    pub fn kill_all(&mut self) {
        for node in self.nodes.iter().flatten() {
            let pid = nix::unistd::Pid::from_raw(node.pid() as i32);
            // Ignore errors: a node may already have exited, and is reaped below either way.
            let _ = nix::sys::signal::kill(pid, nix::sys::signal::Signal::SIGKILL);
        }
        for node in &mut self.nodes {
            *node = None;
        }
    }

    /// Waits until all running nodes respond and every region has a leader that serves reads.
    ///
    /// # Panics
    /// If the wait times out.
    pub async fn wait_ready(&mut self) {
        for spec in &self.specs {
            let place = Self::place(spec.id);
            if self.nodes[place].is_none() {
                continue;
            }
            let security = self.security.clone();
            let node = &mut self.nodes[place];
            crate::eventually_sync(&format!("node {} to respond", spec.id), || {
                if let Some(status) = node.as_mut().and_then(Node::ended) {
                    panic!("node {} ended with {status}:\n{}", spec.id, tail(spec));
                }
                match page(&spec.address, "/healthz", security.as_deref()) {
                    Ok(response) if response.status == 200 => Ok(()),
                    other => Err(format!("{other:?}")),
                }
            })
            .await;
        }
        let client = self.client().await;
        eventually("every region to serve", || serve(&client)).await;
    }

    /// Returns a client for this cluster. Its operation timeout is a quarter of
    /// [`crate::DEADLINE`]. Only a hung operation takes that long, and a test still has time to
    /// retry the operation.
    ///
    /// # Panics
    /// If no node responds in time.
    pub async fn client(&self) -> RawClient {
        let options = Options {
            operation_timeout: crate::DEADLINE / 4,
            ..Options::default()
        };
        self.client_with(options).await
    }

    /// Returns a client with these options.
    ///
    /// # Panics
    /// If no node responds in time.
    pub async fn client_with(&self, options: Options) -> RawClient {
        let endpoints = self.endpoints();
        eventually("a client to connect", || {
            RawClient::connect_with(&endpoints, options.clone(), self.security.clone())
        })
        .await
    }

    /// Waits until the region that holds `key` has a leader, and returns the region.
    ///
    /// # Panics
    /// If the region has no leader in time.
    pub async fn region_of(&self, client: &RawClient, key: &[u8]) -> RegionInfo {
        eventually("a region with a leader", || async {
            let info = client.scheduler().region(key).await;
            let info = info.map_err(|error| error.to_string())?;
            match info.leader {
                Some(_) => Ok(info),
                None => Err("no leader".to_string()),
            }
        })
        .await
    }

    /// Returns a node's response to `GET /debug/regions/ID`.
    ///
    /// # Errors
    /// If the node does not respond with JSON.
    pub fn region_state(&self, id: u64, region_id: u64) -> anyhow::Result<serde_json::Value> {
        let response = self.page(id, &format!("/debug/regions/{region_id}"))?;
        anyhow::ensure!(response.status == 200, "{response:?}");
        Ok(serde_json::from_str(&response.body)?)
    }

    /// Returns a node's log output.
    pub fn output(&self, id: u64) -> String {
        output(self.spec(id))
    }

    /// Returns the syncs that a node has completed so far.
    ///
    /// # Panics
    /// If the cluster does not record syncs.
    pub fn syncs(&self, id: u64) -> Vec<SyncRecord> {
        let dir = self.dir.as_ref().expect("the directory exists");
        let path = sync_log(dir, id);
        assert!(path.exists(), "the syncs of node {id} are not recorded");
        SyncShim::read(&path)
    }
}

fn sync_log(dir: &TempDir, id: u64) -> PathBuf {
    dir.path().join(format!("node-{id}.syncs"))
}

/// Sends one get to each region, which succeeds only if the region's leader serves reads.
async fn serve(client: &RawClient) -> Result<(), String> {
    let regions = client.scheduler().all_regions().await;
    let regions = regions.map_err(|error| error.to_string())?;
    if regions.is_empty() {
        return Err("no region".into());
    }
    for info in regions {
        if info.leader.is_none() {
            return Err(format!("region {} has no leader", info.region.id));
        }
        let key = [info.region.start_key.as_ref(), b"\0"].concat();
        client.get(&key).await.map_err(|error| error.to_string())?;
    }
    Ok(())
}

fn output(spec: &NodeSpec) -> String {
    let bytes = std::fs::read(&spec.log).unwrap_or_default();
    String::from_utf8_lossy_owned(bytes)
}

fn tail(spec: &NodeSpec) -> String {
    let text = output(spec);
    let lines: Vec<&str> = text.lines().collect();
    lines[lines.len().saturating_sub(20)..].join("\n")
}

impl Drop for Cluster {
    fn drop(&mut self) {
        for node in &mut self.nodes {
            *node = None;
        }
        if !std::thread::panicking() {
            for spec in &self.specs {
                let text = output(spec);
                let line = text.lines().find(|line| line.contains("panicked at"));
                assert!(line.is_none(), "node {} panicked: {line:?}", spec.id);
            }
        }
        if std::thread::panicking() {
            for spec in &self.specs {
                eprintln!("--- end of the output of node {}\n{}", spec.id, tail(spec));
            }
            if let Some(dir) = self.dir.take() {
                eprintln!("--- the directory is kept: {}", dir.keep().display());
            }
        }
    }
}
