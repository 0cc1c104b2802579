//! Runs the OpenSSL commands in `docs/operating.md`, as written or with mistakes.

use std::process::Command;
use std::sync::Arc;

use strata_client::{CertificateFiles, Security};
use strata_tests::{Cluster, ClusterOptions};
use tempfile::TempDir;

const MANUAL: &str = include_str!("../../../../docs/operating.md");

/// Text replacements to apply to the commands, as (old, new) pairs.
pub type Edits<'a> = &'a [(&'a str, &'a str)];

/// A directory with a CA and the certificates that it signed.
pub struct Recipe(TempDir);

impl Recipe {
    /// Creates the CA.
    pub fn new(edits: Edits) -> Self {
        let recipe = Recipe(TempDir::new().unwrap());
        recipe.shell(&block(0, edits));
        recipe
    }

    /// Issues or renews the certificates of three nodes and a client.
    pub fn issue(&self, edits: Edits) {
        self.shell(&block(1, edits));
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
        cluster.security = Some(Arc::new(Security::read(self.files("client")).unwrap()));
        cluster.start_all();
        cluster
    }
}

fn block(index: usize, edits: Edits) -> String {
    let (_, section) = MANUAL.split_once("#### Create certificates").unwrap();
    let block = section.split("```sh\n").nth(index + 1).unwrap();
    let (script, _) = block.split_once("```").unwrap();
    edits.iter().fold(script.to_owned(), |script, (from, to)| {
        assert!(script.contains(from), "the recipe does not contain {from}");
        script.replace(from, to)
    })
}
