//! Runs the commands in `docs/security.md`, and creates certificates with OpenSSL, with or without
//! mistakes.

use std::process::Command;
use std::sync::Arc;

use strata_client::{CertificateFiles, Security};
use strata_tests::{Cluster, ClusterOptions, strata_binary};
use tempfile::TempDir;

const MANUAL: &str = include_str!("../../../../docs/security.md");

const OPENSSL_CA: &str = r#"
openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -sha256 -days 3650 \
  -subj "/CN=StrataKV CA" -addext keyUsage=critical,keyCertSign,cRLSign -keyout ca.key -out ca.pem
"#;
const OPENSSL_ISSUE: &str = r#"
issue() {
  name=$1; shift
  printf '%s\n' basicConstraints=CA:FALSE keyUsage=digitalSignature "$@" > "$name.ext"
  openssl req -new -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes \
    -subj "/CN=$name" -keyout "$name.key" -out "$name.csr"
  openssl x509 -req -in "$name.csr" -CA ca.pem -CAkey ca.key -CAcreateserial -sha256 -days 365 \
    -extfile "$name.ext" -out "$name.pem"
}
for node in node1 node2 node3; do
  issue "$node" extendedKeyUsage=serverAuth,clientAuth "subjectAltName=DNS:$node.example,IP:127.0.0.1"
done
for client in admin shop billing; do
  issue "$client" extendedKeyUsage=clientAuth
done
"#;

/// Text replacements to apply to the commands, as (old, new) pairs.
pub type Edits<'a> = &'a [(&'a str, &'a str)];

/// A directory with a CA and the certificates that it signed.
pub struct Recipe(TempDir);

impl Recipe {
    /// Creates all certificates as the guide does.
    pub fn from_guide() -> Self {
        let recipe = Recipe(TempDir::new().unwrap());
        recipe.with_only_strata(block("Create certificates", "sh"));
        recipe
    }

    /// Runs a script that can find no program but `strata`.
    pub fn with_only_strata(&self, script: &str) -> String {
        let binary = strata_binary();
        self.shell(&format!(
            "PATH=/nonexistent\nstrata() {{ '{}' --timeout 60 \"$@\"; }}\n{script}",
            binary.display()
        ))
    }

    /// Creates the CA with OpenSSL.
    pub fn new(edits: Edits) -> Self {
        let recipe = Recipe(TempDir::new().unwrap());
        recipe.shell(&edited(OPENSSL_CA, edits));
        recipe
    }

    /// Issues or renews the certificates of three nodes, an administrator and two applications.
    pub fn issue(&self, edits: Edits) {
        self.shell(&edited(OPENSSL_ISSUE, edits));
    }

    /// Runs the commands of one section of the guide against a cluster. The environment variables
    /// that the section "Enable access control" exports are set for every section, as they would be in an
    /// operator's shell.
    pub fn follow(&self, cluster: &Cluster, heading: &str) {
        let users = block("Enable access control", "sh");
        let export = users.lines().find(|line| line.starts_with("export "));
        self.with_only_strata(&format!(
            "export STRATA_ENDPOINTS={}\n{}\n{}",
            cluster.endpoints_flag(),
            export.unwrap(),
            block(heading, "sh")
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
        self.start_with(nodes, "off")
    }

    /// The same without access control, like a cluster that has just moved to TLS.
    pub fn start_open(&self, nodes: u64) -> Cluster {
        self.start_with(nodes, "on")
    }

    fn start_with(&self, nodes: u64, insecure: &str) -> Cluster {
        let mut cluster = Cluster::prepare(ClusterOptions {
            nodes,
            environment: vec![("STRATA_SECURITY_INSECURE".into(), insecure.into())],
            ..ClusterOptions::default()
        });
        for id in cluster.ids() {
            let dir = self.0.path().display().to_string();
            let settings = edited(
                block("TLS", "toml"),
                &[("/node.", &format!("/node{id}.")), ("/etc/strata", &dir)],
            );
            let file = format!("{dir}/node{id}.toml");
            std::fs::write(&file, settings).unwrap();
            cluster
                .spec_mut(id)
                .args
                .extend(["--config".to_owned(), file]);
        }
        cluster.security = Some(Arc::new(Security::read(self.files("admin")).unwrap()));
        cluster.start_all();
        cluster
    }
}

/// Returns the first code block in this language from the guide's section `heading`.
pub fn block(heading: &str, language: &str) -> &'static str {
    let (_, section) = MANUAL.split_once(&format!("\n## {heading}\n")).unwrap();
    let (_, block) = section.split_once(&format!("```{language}\n")).unwrap();
    block.split_once("```").unwrap().0
}

fn edited(script: &str, edits: Edits) -> String {
    edits.iter().fold(script.to_owned(), |script, (from, to)| {
        assert!(script.contains(from), "the recipe does not contain {from}");
        script.replace(from, to)
    })
}
