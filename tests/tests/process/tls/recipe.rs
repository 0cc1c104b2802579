//! Runs the commands in `docs/security.md`, as written or with mistakes.

use std::process::Command;
use std::sync::Arc;

use strata_client::{CertificateFiles, Security};
use strata_tests::{Cluster, ClusterOptions, strata_binary};
use tempfile::TempDir;

const MANUAL: &str = include_str!("../../../../docs/security.md");

/// Text replacements to apply to the commands, as (old, new) pairs.
pub type Edits<'a> = &'a [(&'a str, &'a str)];

/// A directory with a CA and the certificates that it signed.
pub struct Recipe(TempDir);

impl Recipe {
    /// Creates the CA.
    pub fn new(edits: Edits) -> Self {
        let recipe = Recipe(TempDir::new().unwrap());
        recipe.shell(&block("Create certificates", 0, edits));
        recipe
    }

    /// Issues or renews the certificates of three nodes, an administrator and two applications.
    pub fn issue(&self, edits: Edits) {
        self.shell(&block("Create certificates", 1, edits));
    }

    /// Runs the commands of one section of the guide against a cluster. The environment variables
    /// that the section "Add users" exports are also set for later sections, as they would be in an
    /// operator's shell.
    pub fn follow(&self, cluster: &Cluster, heading: &str) {
        let users = block("Add users", 0, &[]);
        let export = users.lines().find(|line| line.starts_with("export "));
        self.shell(&format!(
            "strata() {{ '{}' --endpoints {} --timeout 60 \"$@\"; }}\n{}\n{}",
            strata_binary().display(),
            cluster.endpoints_flag(),
            export.unwrap(),
            block(heading, 0, &[])
        ));
    }

    /// Runs commands in the directory and returns their output.
    pub fn shell(&self, script: &str) -> String {
        let output = Command::new("sh")
            .args(["-ec", script])
            .env("no_proxy", "*")
            .current_dir(&self.0)
            .output()
            .unwrap();
        assert!(output.status.success(), "{script}\n{output:?}");
        String::from_utf8(output.stdout).unwrap()
    }

    pub fn files(&self, name: &str) -> CertificateFiles {
        let dir = self.0.path();
        CertificateFiles {
            ca: dir.join("ca.pem"),
            certificate: dir.join(format!("{name}.pem")),
            key: dir.join(format!("{name}.key")),
        }
    }

    /// Starts nodes with these certificates, without waiting for them.
    pub fn start(&self, nodes: u64) -> Cluster {
        let mut cluster = Cluster::prepare(ClusterOptions {
            nodes,
            ..ClusterOptions::default()
        });
        for id in cluster.ids() {
            let flags = super::flags(&self.files(&format!("node{id}")));
            cluster.spec_mut(id).args.extend(flags);
        }
        cluster.security = Some(Arc::new(Security::read(self.files("admin")).unwrap()));
        cluster.start_all();
        cluster
    }
}

/// Returns shell script number `index` from the guide's section `heading`, with `edits` applied.
fn block(heading: &str, index: usize, edits: Edits) -> String {
    let (_, section) = MANUAL.split_once(&format!("\n## {heading}\n")).unwrap();
    let block = section.split("```sh\n").nth(index + 1).unwrap();
    let (script, _) = block.split_once("```").unwrap();
    edits.iter().fold(script.to_owned(), |script, (from, to)| {
        assert!(script.contains(from), "the recipe does not contain {from}");
        script.replace(from, to)
    })
}
