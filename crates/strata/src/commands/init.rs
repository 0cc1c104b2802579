//! `strata init`: writes everything that a cluster with TLS needs, without contacting any machine.
//!
//! ```text
//! DIR/node1, ...   strata.toml, ca.pem, cert.pem, key.pem   for `strata node --config`
//! DIR/admin        endpoints, ca.pem, cert.pem, key.pem     for `--profile`
//! DIR/ca           ca.pem, ca.key, node1.pem, ...           for `strata cert --dir`
//! ```
//! Each directory works wherever it is copied. DIR appears complete or not at all, and only its owner
//! can enter it.

use std::error::Error;
use std::fs::{self, Permissions};
use std::net::IpAddr;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;

use serde_json::json;
use strata_diagnosis::flags::quote;
use strata_net::authority::Authority;
use strata_node::FIRST_ADMIN;
use strata_server::config::check_address;

use super::cert::{self, CA, CA_DAYS, CA_NAME, ISSUED_DAYS};
use crate::args::{Global, InitArgs};
use crate::environment::ENDPOINTS_FILE;
use crate::exit::{Context, Failure, Outcome};
use crate::output;
use crate::output_file::sync_directory_of;

/// The hosts by which probes and commands on a node's own machine reach it.
const LOCAL_HOSTS: [&str; 2] = ["127.0.0.1", "localhost"];

/// Writes the directories, and prints what to do with them.
pub fn run(global: &Global, args: &InitArgs) -> Outcome {
    for (index, address) in args.nodes.iter().enumerate() {
        check_address("--nodes ", address).map_err(|it| Failure::CommandLine(it.to_string()))?;
        let is_wildcard = ip_of(address).is_some_and(|ip| ip.is_unspecified());
        if is_wildcard || args.nodes[..index].contains(address) {
            return Err(Failure::CommandLine(format!(
                "--nodes {address}: each node needs its own address, at which the others reach it"
            )));
        }
    }
    create(args).context(format!("cannot create {}", args.dir.display()))?;
    let path = |name: &str| args.dir.join(name).display().to_string();
    let mut text =
        String::from("Copy each node's directory to its machine, and start the node there:\n");
    let mut nodes = Vec::new();
    for (id, address) in (1..).zip(&args.nodes) {
        let (name, host) = (node_name(id), host_of(address));
        let (source, target) = (quote(&path(&name)), quote(&format!("{host}:")));
        text += &format!("  scp -rp {source} {target}\n");
        text += &format!("  strata node --config {name}/strata.toml    # on {host}\n");
        nodes.push(json!({ "address": address, "dir": path(&name) }));
    }
    let (admin, ca) = (path(FIRST_ADMIN), path(CA));
    text += &format!(
        "Then administer the cluster from here:\n  export STRATA_PROFILE={}\n  strata status\n\
         Keep {ca} safe and off the nodes. It renews the certificates, which last {ISSUED_DAYS} days.",
        quote(&std::path::absolute(&admin)?.to_string_lossy())
    );
    let json = json!({ "nodes": nodes, "admin": admin, "ca": ca });
    output::print(global.format, &json, || text)
}

fn create(args: &InitArgs) -> Result<(), Box<dyn Error>> {
    if fs::read_dir(&args.dir).is_ok_and(|mut entries| entries.next().is_some()) {
        return Err(
            "it is not empty, and may hold another cluster's keys: choose a new one".into(),
        );
    }
    let target = std::path::absolute(&args.dir)?;
    let parent = target.parent().unwrap_or(&target);
    fs::create_dir_all(parent)?;
    let temporary = tempfile::Builder::new()
        .permissions(Permissions::from_mode(0o700))
        .tempdir_in(parent)?;
    write(temporary.path(), args)?;
    fs::rename(&temporary, &target)?;
    Ok(sync_directory_of(&target)?)
}

fn write(root: &Path, args: &InitArgs) -> Result<(), Box<dyn Error>> {
    let authority = Authority::create(CA_NAME, &cert::lasting(CA_DAYS))?;
    cert::save(&root.join(CA), CA, &authority.own())?;
    let issue = |name: &str, hosts| -> Result<_, Box<dyn Error>> {
        let signed = authority.issue(name, hosts, &cert::lasting(ISSUED_DAYS))?;
        signed.write(&authority, &root.join(name))?;
        // `strata cert renew` needs this copy.
        fs::write(
            root.join(CA).join(format!("{name}.pem")),
            signed.certificate,
        )?;
        Ok(root.join(name))
    };
    let admin = issue(FIRST_ADMIN, Vec::new())?;
    fs::write(admin.join(ENDPOINTS_FILE), args.nodes.join(",") + "\n")?;
    for (id, address) in (1..).zip(&args.nodes) {
        let own = host_of(address).trim_matches(['[', ']']);
        let hosts = [own].into_iter().chain(LOCAL_HOSTS).map(str::to_owned);
        let dir = issue(&node_name(id), hosts.chain(args.host.clone()).collect())?;
        fs::write(dir.join("strata.toml"), settings(id, address, &args.nodes))?;
    }
    Ok(())
}

fn settings(id: u64, address: &str, nodes: &[String]) -> String {
    let members = (1..).zip(nodes).map(|(id, node)| format!("{id}={node}"));
    let (host, members) = (host_of(address), Vec::from_iter(members).join(","));
    // Behind NAT, the advertised address is not one of the machine's own.
    let interface = match ip_of(address) {
        Some(ip) if ip.is_loopback() => host,
        Some(IpAddr::V6(_)) => "[::]",
        None if host == "localhost" => host,
        _ => "0.0.0.0",
    };
    let port = address.trim_prefix(host);
    format!(
        r#"# Relative paths start at this file's directory. `strata config show` lists all settings.
[node]
id = {id}
addr = "{interface}{port}"
advertise-addr = "{address}"
data-dir = "data"
initial-cluster = "{members}"

[security]
ca-path = "ca.pem"
cert-path = "cert.pem"
key-path = "key.pem"
"#
    )
}

fn node_name(id: u64) -> String {
    format!("node{id}")
}

fn host_of(address: &str) -> &str {
    address.rsplit_once(':').map_or(address, |(host, _)| host)
}

fn ip_of(address: &str) -> Option<IpAddr> {
    host_of(address).trim_matches(['[', ']']).parse().ok()
}
