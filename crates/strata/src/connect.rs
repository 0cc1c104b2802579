//! Creates a client from the global flags.

use crate::args::{Api, DEFAULT_ENDPOINTS, Global, Moment};
use crate::exit::Failure;
use std::sync::Arc;
use std::time::{Duration, UNIX_EPOCH};
use strata_backup::Time;
use strata_client::internal::moment::LOCAL_CLOCK;
use strata_client::txn::ApiVersion;
use strata_client::{
    CertificateFiles, Options, RawClient, Refusal, Scheduler, Security, TxnClient,
};
use strata_diagnosis::flags::quote;
use tokio::task::JoinSet;

/// The timeout for the cluster's first response is `--timeout` divided by this number. A short
/// timeout reveals a wrong endpoint quickly.
const CONNECT_SHARE: u32 = 5;
/// Minimum timeout for the cluster's first response. The timeout still never exceeds `--timeout`.
const CONNECT_TIMEOUT_MIN: Duration = Duration::from_secs(2);
/// The advice for the case that no node responds.
pub const START_ADVICE: &str =
    "start a cluster with `strata up`, or specify its nodes with --endpoints";

fn connect_timeout(timeout: Duration) -> Duration {
    (timeout / CONNECT_SHARE)
        .max(CONNECT_TIMEOUT_MIN)
        .min(timeout)
}

/// Builds the client options from the flags.
pub fn options(global: &Global) -> Options {
    let operation_timeout = Duration::from_secs_f64(global.timeout);
    let defaults = Options::default();
    Options {
        operation_timeout,
        attempt_timeout: defaults.attempt_timeout.min(operation_timeout),
        seed: u64::from(std::process::id()),
        ..defaults
    }
}

/// Returns the certificate paths from the flags, if any were given.
///
/// # Errors
/// A usage error if only some of the three paths are given.
pub fn certificates(global: &Global) -> Result<Option<CertificateFiles>, Failure> {
    // An empty environment variable counts as unset.
    let named = [&global.ca_path, &global.cert_path, &global.key_path]
        .map(|path| path.clone().filter(|path| !path.as_os_str().is_empty()));
    match named {
        [Some(ca), Some(certificate), Some(key)] => Ok(Some(CertificateFiles {
            ca,
            certificate,
            key,
        })),
        [None, None, None] => Ok(None),
        _ => Err(Failure::CommandLine(
            "--ca-path, --cert-path and --key-path must be used together: specify all three, or none".into(),
        )),
    }
}

/// Loads the certificates that the flags specify.
///
/// # Errors
/// Same as [`certificates`], plus an error that names any file that cannot be loaded.
pub fn security(global: &Global) -> Result<Option<Arc<Security>>, Failure> {
    let files = certificates(global)?;
    let is_secure = |endpoint: &String| endpoint.trim().starts_with("https://");
    if files.is_none() && global.endpoints.iter().any(is_secure) {
        return Err(Failure::CommandLine(
            "an https:// endpoint needs --ca-path, --cert-path and --key-path".into(),
        ));
    }
    let read = files.map(Security::read).transpose();
    let read = read.map_err(Failure::error)?;
    Ok(read.map(Arc::new))
}

/// Connects to the cluster that the flags specify.
///
/// # Errors
/// A usage error if an endpoint is invalid, or an error that lists the endpoints if none responds.
pub async fn connect(global: &Global) -> Result<RawClient, Failure> {
    connect_with(global, options(global)).await
}

/// Like [`connect`], but with custom options.
///
/// # Errors
/// Same as [`connect`].
pub async fn connect_with(global: &Global, options: Options) -> Result<RawClient, Failure> {
    let first_call = Options {
        operation_timeout: connect_timeout(options.operation_timeout),
        ..options.clone()
    };
    let security = security(global)?;
    wait_for_resolver(global, &global.endpoints).await?;
    let error = match Scheduler::connect_with(&global.endpoints, first_call, security.clone()).await
    {
        Ok(first) => return Ok(RawClient::new(first.with_options(options))),
        Err(error) => error,
    };
    let strata_client::Error::Exhausted { last, .. } = &error else {
        return Err(error.into());
    };
    Err(Failure::error(match error.refusal() {
        Some(Refusal::Bootstrapping) => {
            format!(
                "a node responded, but its cluster has not formed yet ({last}): see `strata why`"
            )
        }
        refusal => format!(
            "no node responded at {} ({last}): {}",
            global.endpoints.join(","),
            advice(
                security.as_deref(),
                refusal == Some(Refusal::NeedsTls),
                START_ADVICE
            )
        ),
    }))
}

/// Creates a transactional client that shares the scheduler's connections.
pub fn transactions(scheduler: &Scheduler, api: Api) -> TxnClient {
    TxnClient::new(scheduler.clone()).with_api_version(match api {
        Api::V1 => ApiVersion::V1,
        Api::V2 => ApiVersion::V2,
    })
}

/// Returns the advice to print when no node responds. With TLS the advice differs, because the
/// nodes may be running and only the TLS handshake may be failing.
pub fn advice(security: Option<&Security>, needs_tls: bool, without_tls: &'static str) -> String {
    const WITH_TLS: &str = "check the certificates, the nodes' logs and --endpoints";
    match security.map(certificate_defect) {
        Some(Some(defect)) => format!("{defect}; {WITH_TLS}"),
        Some(None) => WITH_TLS.to_owned(),
        None if needs_tls => "specify --ca-path, --cert-path and --key-path".to_owned(),
        None => without_tls.to_owned(),
    }
}

/// Checks the client's certificate against the client's CA file. Returns the reason why a node with
/// the same CA file would reject the certificate, or `None` if the certificate looks valid.
///
/// The client has to work out the reason itself, because a node sends only a TLS alert code, and
/// the alert can be lost in a connection reset. The result is only a hint, because the nodes may
/// trust other CAs.
pub fn certificate_defect(security: &Security) -> Option<String> {
    let now = UNIX_EPOCH.elapsed().unwrap_or_default();
    security.credentials.check(now).defect
}

/// Waits up to `--timeout` until at least one of the addresses is resolved. Without this wait, a
/// slow DNS lookup would use up the short timeouts that are meant to detect a stopped node. A
/// failed lookup is ignored here, because the connection attempt reports it.
///
/// # Errors
/// If no address is resolved within `--timeout`.
pub async fn wait_for_resolver(global: &Global, addresses: &[String]) -> Result<(), Failure> {
    let mut lookups = JoinSet::new();
    for address in addresses {
        if let Ok(address) = strata_client::normalize_endpoint(address) {
            lookups.spawn(async move { strata_net::resolve(&address).await.is_ok() });
        }
    }
    let first = async { while let Some(Ok(false)) = lookups.join_next().await {} };
    let limit = Duration::from_secs_f64(global.timeout);
    tokio::time::timeout(limit, first).await.map_err(|_| {
        Failure::error(format!(
            "cannot resolve {} within {limit:?}: check DNS, or raise --timeout",
            addresses.join(",")
        ))
    })
}

/// Returns an endpoint for each node that `--endpoints` lead to, for fetching their pages.
///
/// # Errors
/// Same as [`wait_for_resolver`].
pub async fn listed_nodes(global: &Global) -> Result<Vec<String>, Failure> {
    wait_for_resolver(global, &global.endpoints).await?;
    let normalized = |one: &String| strata_client::normalize_endpoint(one).unwrap_or(one.clone());
    Ok(strata_net::expand(&Vec::from_iter(global.endpoints.iter().map(normalized))).await)
}

/// Checks a moment, and converts it to a time.
pub async fn time_of(global: &Global, moment: Moment) -> Result<Time, Failure> {
    let client = transactions(connect(global).await?.scheduler(), Api::V1);
    check_history(&client, moment).await?;
    let time = moment.convert_past(&client, LOCAL_CLOCK).await?;
    if let Some(note) = moment.shift_note(time) {
        crate::output::note(&note);
    }
    Ok(time)
}

/// Refuses a version from another history, because its timestamp would select a state that the user
/// has never seen.
pub async fn check_history(client: &TxnClient, moment: Moment) -> Result<(), Failure> {
    if let Moment::Version(version) = moment
        && !client.history(version.timestamp()).await?.contains(version)
    {
        return Err(Failure::error(
            "the version is from another cluster, or from a history that was reverted: pass a time instead",
        ));
    }
    Ok(())
}

/// Returns the flags with which a printed command reaches the same cluster from the same shell, each
/// with a leading space. Without them, it might change another cluster at the default address.
pub fn repeated_flags(global: &Global) -> String {
    let (endpoints, inherited) = (
        global.endpoints.join(","),
        std::env::var("STRATA_ENDPOINTS"),
    );
    let is_inherited = endpoints == inherited.as_deref().unwrap_or(DEFAULT_ENDPOINTS);
    match is_inherited && global.profile.is_none() {
        true => tls_flags(global),
        false => format!(" --endpoints={}{}", quote(&endpoints), tls_flags(global)),
    }
}

/// Returns the TLS flags of this command, quoted for a shell, each with a leading space.
pub fn tls_flags(global: &Global) -> String {
    let paths = [
        ("ca", &global.ca_path),
        ("cert", &global.cert_path),
        ("key", &global.key_path),
    ];
    String::from_iter(paths.iter().filter_map(|(name, path)| {
        Some(format!(
            " --{name}-path={}",
            quote(&path.as_ref()?.to_string_lossy())
        ))
    }))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn connect_timeout_grows_with_the_operation_timeout() {
        let allowed =
            [1, 5, 10, 60].map(|seconds| connect_timeout(Duration::from_secs(seconds)).as_secs());
        assert_eq!(allowed, [1, 2, 2, 12]);
    }
}
