//! `strata cert`: keeps a CA and its certificates in one directory, as `NAME.pem` and `NAME.key`.

use std::fs::{self, Permissions};
use std::io::{self, Write};
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::time::{Duration, UNIX_EPOCH};

use serde_json::json;
use strata_net::authority::{Authority, Signed, Validity};

use crate::args::{CertArgs, CertCommand, Global};
use crate::exit::{Context, Outcome};
use crate::output;
use crate::output_file::{Access, OutputFile, sync_directory_of};

/// The common name of a new CA.
pub const CA_NAME: &str = "StrataKV CA";
/// The name of the CA's files.
pub const CA: &str = "ca";
pub const CA_DAYS: u32 = 3650;
pub const ISSUED_DAYS: u32 = 365;
const DAY: Duration = Duration::from_secs(24 * 3600);
/// A certificate is valid from this long ago, so that a machine with a slow clock accepts it.
const CLOCK_SKEW: Duration = Duration::from_secs(3600);

/// Runs one subcommand.
pub fn run(global: &Global, args: &CertArgs) -> Outcome {
    let (name, hosts, days) = match &args.command {
        CertCommand::Ca => (CA, Vec::new(), CA_DAYS),
        CertCommand::Node { name, host } => (name.as_str(), host.clone(), ISSUED_DAYS),
        CertCommand::User { name } | CertCommand::Renew { name } => {
            (name.as_str(), Vec::new(), ISSUED_DAYS)
        }
    };
    let (dir, now) = (&args.dir, UNIX_EPOCH.elapsed().unwrap_or_default());
    let mut validity = lasting(args.days.unwrap_or(days));
    let [certificate, key] = paths(dir, name);
    let is_renewal = matches!(args.command, CertCommand::Renew { .. });
    let mut write = || -> Result<(), Box<dyn std::error::Error>> {
        if name == CA {
            let authority = Authority::create(CA_NAME, &validity)?;
            return Ok(save(dir, CA, &authority.own())?);
        }
        let authority = open(dir, now)?;
        if authority.expiry < validity.end {
            output::note(
                "warning: the CA expires sooner than requested, and this certificate with it: see 'Replace the CA' in docs/security.md",
            );
            validity.end = authority.expiry;
        }
        if !is_renewal {
            return Ok(save(
                dir,
                name,
                &authority.issue(name, hosts.clone(), &validity)?,
            )?);
        }
        let renewed = authority.renew(name, &fs::read_to_string(&certificate)?, &validity)?;
        let mut output = OutputFile::create(&certificate, Access::Kept)?;
        output.file.write_all(renewed.as_bytes())?;
        Ok(output.finish()?)
    };
    let (shown, key) = (certificate.display().to_string(), key.display().to_string());
    let verb = if is_renewal { "renew" } else { "create" };
    write().context(format!("cannot {verb} {shown}"))?;
    let expiry = jiff::Timestamp::try_from(UNIX_EPOCH + validity.end)
        .context("the expiry is out of range")?;
    let key = (!is_renewal).then_some(key);
    let json = json!({ "certificate": shown, "key": key, "expires_ms": expiry.as_second() * 1000 });
    output::print(global.format, &json, || {
        let key = key.map_or(String::new(), |key| format!(" and {key}"));
        format!("wrote {shown}{key}, valid until {}", expiry.strftime("%F"))
    })
}

/// Returns the validity of a certificate that is issued now.
pub fn lasting(days: u32) -> Validity {
    let now = UNIX_EPOCH.elapsed().unwrap_or_default();
    now.saturating_sub(CLOCK_SKEW)..now + DAY * days
}

fn paths(dir: &Path, name: &str) -> [PathBuf; 2] {
    ["pem", "key"].map(|kind| dir.join(format!("{name}.{kind}")))
}

fn open(dir: &Path, now: Duration) -> Result<Authority, String> {
    let [certificate, key] = paths(dir, CA).map(|path| {
        fs::read_to_string(&path).map_err(|error| {
            format!(
                "{}: {error}; check --dir, or create a CA with `strata cert ca`",
                path.display()
            )
        })
    });
    let authority = Authority::load(&certificate?, &key?).map_err(|error| {
        format!("ca.pem or ca.key, which must be PEM without a passphrase: {error}")
    })?;
    if authority.expiry <= now {
        return Err("ca.pem has expired; create a new CA in another directory".into());
    }
    Ok(authority)
}

/// Writes a certificate and its key, unless either file exists.
pub fn save(dir: &Path, name: &str, signed: &Signed) -> io::Result<()> {
    let [certificate, key] = paths(dir, name);
    let files = [
        (&key, &signed.key, 0o600),
        (&certificate, &signed.certificate, 0o644),
    ];
    if let Some((path, ..)) = files
        .iter()
        .find(|(path, ..)| path.symlink_metadata().is_ok())
    {
        let help = if name == CA {
            "'Replace the CA' in docs/security.md"
        } else {
            "`strata cert renew --help`"
        };
        return Err(io::Error::other(format!(
            "{} already exists; move it away, or see {help}",
            path.display()
        )));
    }
    fs::create_dir_all(dir)?;
    for (path, text, mode) in files {
        let mut file = tempfile::Builder::new()
            .permissions(Permissions::from_mode(mode))
            .tempfile_in(dir)?;
        file.write_all(text.as_bytes())?;
        file.as_file().sync_all()?;
        file.persist_noclobber(path)?;
    }
    sync_directory_of(&key)
}
