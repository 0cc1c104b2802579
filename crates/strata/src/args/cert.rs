//! Arguments of `strata cert`.

use std::path::PathBuf;

use clap::{Args, Subcommand};

#[derive(Debug, Args)]
#[command(after_help = "Examples:
  strata cert ca
  strata cert node node1 --host node1.example,10.0.0.1
  strata cert user shop
  strata cert renew shop

These commands need no cluster. Only its owner can read a key, and no key is ever overwritten.")]
pub struct CertArgs {
    /// Directory of the CA and its certificates.
    #[arg(long, global = true, default_value = ".")]
    pub dir: PathBuf,
    /// Days until the certificate expires, at the latest with its CA (default: 365, or 3650 for a CA).
    #[arg(long, global = true, value_parser = clap::value_parser!(u32).range(1..=36_500))]
    pub days: Option<u32>,
    #[command(subcommand)]
    pub command: CertCommand,
}

#[derive(Debug, Subcommand)]
pub enum CertCommand {
    /// Create a certificate authority (CA): ca.pem and ca.key.
    #[command(after_help = "Examples:
  strata cert ca --dir certificates

Whoever has ca.key can act as any user. Keep it off the nodes.")]
    Ca,
    /// Issue a node's certificate: NAME.pem and NAME.key.
    #[command(after_help = "Examples:
  strata cert node node1 --host node1.example,10.0.0.1
  strata cert node strata --host '*.strata-peers.default.svc'")]
    Node {
        /// The node's user.
        #[arg(value_parser = name)]
        name: String,
        /// The host of --advertise-addr, and every other name or IP address that clients use.
        #[arg(long, required = true, value_delimiter = ',')]
        host: Vec<String>,
    },
    /// Issue the certificate of an application or administrator: NAME.pem and NAME.key.
    #[command(after_help = "Examples:
  strata cert user shop
  strata cert user shop --dir strata-data/tls      for the cluster of `strata up --tls`")]
    User {
        /// The user, as in `strata user add`.
        #[arg(value_parser = name)]
        name: String,
    },
    /// Replace NAME.pem with a new certificate for the same name, hosts and key.
    #[command(after_help = "Examples:
  strata cert renew node1 --days 90

The directory need not hold NAME.key. To change the hosts or the key, move both files away and issue
a new certificate.")]
    Renew {
        /// The node or user.
        #[arg(value_parser = name)]
        name: String,
    },
}

fn name(word: &str) -> Result<String, String> {
    strata_access::check_user_name(word)?;
    if word.contains('/') || word == "ca" {
        return Err("the name is also a file's, so it cannot be `ca` or contain a slash".into());
    }
    Ok(word.to_owned())
}
