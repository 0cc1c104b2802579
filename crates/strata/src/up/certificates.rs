//! Certificates of a local cluster: made once, in `tls` of its folder.
//!
//! The authority signs one for all nodes, which listen on this machine alone, and one for clients.
//! Its key is not kept.

use crate::exit::Failure;
use std::path::{Path, PathBuf};
use strata_client::CertificateFiles;
use strata_socket::authority::Authority;

/// Names in the certificates.
const HOSTS: [&str; 2] = ["127.0.0.1", "localhost"];
/// Last year of validity. These certificates are for this machine only, so they need no renewal.
const LAST_YEAR: i32 = 4000;

/// Certificates of both sides.
pub struct Certificates {
    /// Those of the nodes.
    pub nodes: CertificateFiles,
    /// Those of clients.
    pub clients: CertificateFiles,
}

impl Certificates {
    /// The same certificate for both sides.
    pub fn all_alike(files: CertificateFiles) -> Self {
        Self {
            nodes: files.clone(),
            clients: files,
        }
    }
}

/// Finds the certificates in a cluster's folder, or makes them.
///
/// # Errors
/// When they cannot be written.
pub fn in_dir(root: &Path) -> Result<Option<Certificates>, Failure> {
    // The paths are printed for clients, which may run in other folders.
    let root = std::path::absolute(root)?;
    let dir = root.join("tls");
    if !dir.exists() {
        make(&root, &dir).map_err(|error| {
            Failure::error(format!(
                "cannot create certificates in {}: {error}",
                dir.display()
            ))
        })?;
    }
    Ok(Some(Certificates {
        nodes: CertificateFiles::in_dir(&dir.join("node")),
        clients: CertificateFiles::in_dir(&dir.join("client")),
    }))
}

/// Writes to a temporary folder and renames it, so that there are all certificates or none.
fn make(root: &Path, dir: &Path) -> std::io::Result<()> {
    let aside: PathBuf = root.join("tls.new");
    let authority = Authority::new("strata up").map_err(std::io::Error::other)?;
    for side in ["node", "client"] {
        let signed = authority.sign(side, &HOSTS, LAST_YEAR);
        let signed = signed.map_err(std::io::Error::other)?;
        signed.write(&authority, &aside.join(side))?;
    }
    std::fs::rename(aside, dir)
}

/// The flags that clients need, as a line of text.
pub fn for_clients(files: &CertificateFiles) -> String {
    format!(
        "clients need --ca-path {} --cert-path {} --key-path {}, or the variables \
         STRATA_SECURITY_CA_PATH, STRATA_SECURITY_CERT_PATH and STRATA_SECURITY_KEY_PATH",
        files.ca.display(),
        files.certificate.display(),
        files.key.display()
    )
}
