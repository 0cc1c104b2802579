//! The certificates of a local cluster. They are created once, in the `tls` subdirectory.
//!
//! The CA signs one certificate for the administrator and one for the nodes. The nodes can share a
//! certificate because they all listen only on this machine. The CA is kept, so that `strata cert`
//! can issue more.

use crate::commands::cert;
use crate::exit::{Context, Failure};
use crate::output;
use std::path::{Path, PathBuf};
use strata_client::CertificateFiles;
use strata_net::authority::Authority;
use strata_node::FIRST_ADMIN;

/// Host names in the certificates.
const HOSTS: [&str; 2] = ["127.0.0.1", "localhost"];
/// Last year in which the certificates are valid. They are used only on this machine, so the year
/// is far in the future to avoid renewals.
const LAST_YEAR: i32 = 4000;

/// The certificates for nodes and clients.
pub struct Certificates {
    /// The certificate files that the nodes use.
    pub nodes: CertificateFiles,
    /// The certificate files that clients use.
    pub clients: CertificateFiles,
}

impl Certificates {
    /// Uses the same certificate for nodes and clients.
    pub fn shared(files: CertificateFiles) -> Self {
        Self {
            nodes: files.clone(),
            clients: files,
        }
    }
}

/// Returns the certificates in a cluster's directory, creating them if necessary.
///
/// # Errors
/// If they cannot be written.
pub fn in_dir(root: &Path) -> Result<Option<Certificates>, Failure> {
    // Use absolute paths: they are printed for clients, which may run in other directories.
    let root = std::path::absolute(root)?;
    let dir = root.join("tls");
    if !dir.exists() {
        create(&root, &dir).context(format!("cannot create certificates in {}", dir.display()))?;
    }
    // Versions before 0.5.0 kept no key.
    if dir.join("ca.key").exists() {
        output::note(&format!(
            "for another user: strata user add NAME, and strata cert user NAME --dir {}",
            dir.display()
        ));
    }
    Ok(Some(Certificates {
        nodes: CertificateFiles::in_dir(&dir.join("node")),
        clients: CertificateFiles::in_dir(&dir.join("client")),
    }))
}

/// Writes the certificates to a temporary directory and then renames that directory, so that `dir`
/// never holds only some of them.
fn create(root: &Path, dir: &Path) -> std::io::Result<()> {
    let temporary: PathBuf = root.join("tls.new");
    let authority = Authority::new("strata up").map_err(std::io::Error::other)?;
    if temporary.exists() {
        std::fs::remove_dir_all(&temporary)?;
    }
    cert::save(&temporary, cert::CA, &authority.own())?;
    for (side, user) in [("node", "node"), ("client", FIRST_ADMIN)] {
        let signed = authority.sign(user, &HOSTS, LAST_YEAR);
        let signed = signed.map_err(std::io::Error::other)?;
        signed.write(&authority, &temporary.join(side))?;
    }
    std::fs::rename(temporary, dir)
}

/// Returns a message that tells the user which TLS flags to pass to client commands.
pub fn for_clients(files: &CertificateFiles) -> String {
    format!(
        "clients need --ca-path {} --cert-path {} --key-path {}, or the variables \
         STRATA_SECURITY_CA_PATH, STRATA_SECURITY_CERT_PATH and STRATA_SECURITY_KEY_PATH",
        files.ca.display(),
        files.certificate.display(),
        files.key.display()
    )
}
