//! Starts the Python tests of the HTTP API, which are in `tests/http_api`.

use crate::process::strata_command;
use crate::steps::overload::assert_memory;
use crate::{ClientProgram, Cluster, ClusterOptions, has_tools, strata_binary};
use std::path::Path;

/// The users of `users.py`.
const USERS: [&str; 4] = ["alice", "bob", "carol", "stranger"];

impl Cluster {
    /// Runs these tests of `tests/http_api/run.py` in turn, on nodes with a memory limit of `mib`.
    ///
    /// # Panics
    /// If a test fails, or a node exceeds its limit.
    pub async fn check_http_memory(options: ClusterOptions, mib: u64, tests: &[&str]) {
        if !has_tools("HTTP API", &["python3"]) {
            return;
        }
        let options = options.with("STRATA_SERVER_MEMORY_LIMIT", format!("{mib}MiB"));
        let mut cluster = Cluster::start_with(options.stable()).await;
        for test in tests {
            cluster.start_http_tests(&[test]).succeeded().await;
            println!("{test}: {} MiB", assert_memory(&mut cluster, mib << 20));
        }
    }

    /// Starts these tests of `tests/http_api/run.py`, which enables the HTTP API.
    ///
    /// # Panics
    /// If Python cannot be started.
    pub fn start_http_tests(&self, tests: &[&str]) -> ClientProgram {
        let package = std::env::var_os("CARGO_MANIFEST_DIR").expect("run by cargo");
        let mut command = strata_command("python3");
        let mut scheme = "http";
        if self.security.is_some() {
            scheme = "https";
            command.env("STRATA_SECURITY_CA_PATH", self.certificates().ca);
            let admin = ("STRATA_SECURITY".to_owned(), self.certificates());
            let users = USERS.map(|user| (user.to_uppercase(), self.certificates_of(user)));
            for (name, files) in users.into_iter().chain([admin]) {
                command.env(format!("{name}_CERT_PATH"), files.certificate);
                command.env(format!("{name}_KEY_PATH"), files.key);
            }
        }
        let url = |address: String| format!("{scheme}://{address}");
        let urls: Vec<String> = self.endpoints().into_iter().map(url).collect();
        command
            .arg("-B")
            .arg(Path::new(&package).join("http_api/run.py"))
            .arg(urls.join(","))
            .args(tests)
            .envs(crate::is_soak().then_some(("SOAK", "1")))
            .env("STRATA_BIN", strata_binary());
        // The output carries signals, which another copy of the test must not see.
        let dir = self.dir.as_ref().expect("the cluster has a directory");
        ClientProgram::start_in(
            dir.path(),
            &format!("{scheme}-{}", tests.join("-")),
            command,
        )
    }
}
