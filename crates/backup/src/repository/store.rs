//! Stores objects in a directory or an S3 bucket, and keeps secrets out of the error messages.

use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};
use std::time::Duration;

use bytes::Bytes;
use futures::future::LocalBoxFuture;
use futures::{StreamExt, stream};
use object_store::aws::{AmazonS3Builder, AmazonS3ConfigKey};
use object_store::local::LocalFileSystem;
use object_store::path::Path as ObjectPath;
use object_store::prefix::PrefixStore;
use object_store::{
    Certificate, ClientOptions, GetOptions, GetRange, ObjectStore, ObjectStoreExt, PutMode,
    RetryConfig,
};

use super::directory::{self, DIRECTORIES};
use super::format::BYTES_MAX;
use super::{Name, Problem, Repository};
use crate::{Error, Result};

/// How often, and for how long, one S3 request is retried.
const RETRIES_MAX: usize = 5;
const RETRY_TIME: Duration = Duration::from_secs(45);
/// A variable is secret if its name has one of these words.
const SECRET_WORDS: [&str; 4] = ["ACCESS_KEY", "TOKEN", "CUSTOMER_KEY", "PROXY_URL"];

/// What to do about errors that do not explain themselves.
const ADVICE: [(&str, &str); 4] = [
    (
        "UnknownIssuer",
        "set AWS_CA_BUNDLE to a readable PEM file with the server's CA",
    ),
    (
        "CaUsedAsEndEntity",
        "the server needs a certificate that is not itself a CA",
    ),
    (
        "InvalidRequest",
        "a bucket with Object Lock needs AWS_CHECKSUM_ALGORITHM=sha256",
    ),
    (
        "cannot create a link: Operation not",
        "the file system must support hard links",
    ),
];

/// The size of each object.
pub(super) type Listing = BTreeMap<Name, u64>;

/// Where objects are kept. After an error, a change may or may not have happened.
pub(super) trait Store {
    fn get(&self, name: Name) -> LocalBoxFuture<'_, Result<Option<Bytes>>>;
    /// Like [`Store::get`], but may return only the last eight bytes, which are the checksum.
    fn get_end(&self, name: Name) -> LocalBoxFuture<'_, Result<Option<Bytes>>> {
        self.get(name)
    }

    /// Writes atomically and durably. Returns false if the object exists, unless it is the hint.
    fn put(&self, name: Name, bytes: Bytes) -> LocalBoxFuture<'_, Result<bool>>;
    fn list(&self) -> LocalBoxFuture<'_, Result<Listing>>;
    /// Deletes those of the objects that exist.
    fn delete(&self, names: Vec<Name>) -> LocalBoxFuture<'_, Result<()>>;
    /// Prepares for writes.
    fn prepare(&self) -> Result<()> {
        Ok(())
    }
}

struct Objects {
    inner: Box<dyn ObjectStore>,
    location: String,
    dir: Option<PathBuf>,
    secrets: Vec<String>,
}

impl Repository {
    /// Returns whether a command's argument names a repository rather than an archive.
    #[must_use]
    pub fn is_at(location: &Path) -> bool {
        location.to_string_lossy().starts_with("s3://") || location.is_dir()
    }

    /// Prepares access to a directory or to `s3://BUCKET/PATH`, without sending a request. The `AWS_*`
    /// entries of `variables` configure S3. Only with `uses_role` may they lack static keys.
    ///
    /// # Errors
    /// The location or a variable is invalid.
    pub fn new(
        location: &Path,
        variables: &BTreeMap<String, String>,
        uses_role: bool,
    ) -> Result<Self> {
        let objects = match location.to_string_lossy().split_once("://") {
            Some(("s3", rest)) => Objects::s3(rest, variables, uses_role),
            None if !location.to_string_lossy().starts_with("s3:") => Objects::directory(location)
                .map_err(|error| format!("cannot use {}: {error}", location.display())),
            _ => Err("a repository is a directory or s3://BUCKET/PATH".into()),
        };
        let objects = objects.map_err(Error::Repository)?;
        Ok(Repository {
            location: objects.location.clone(),
            store: Box::new(objects),
        })
    }
}

impl Objects {
    fn directory(path: &Path) -> io::Result<Self> {
        // Object paths cannot contain `..`, and the directory may not exist yet.
        let mut dir = PathBuf::new();
        for component in std::path::absolute(path)?.components() {
            dir.push(component);
            if component == std::path::Component::ParentDir {
                dir = dir.canonicalize()?;
            }
        }
        let prefix = ObjectPath::from_absolute_path(&dir).map_err(io::Error::other)?;
        Ok(Objects {
            inner: Box::new(PrefixStore::new(
                LocalFileSystem::new().with_fsync(true),
                prefix,
            )),
            location: dir.display().to_string(),
            dir: Some(dir),
            secrets: Vec::new(),
        })
    }

    fn s3(
        rest: &str,
        variables: &BTreeMap<String, String>,
        uses_role: bool,
    ) -> Result<Self, String> {
        let rest = rest.trim_end_matches('/');
        let (bucket, prefix) = rest.split_once('/').unwrap_or((rest, ""));
        // The URL is not repeated, because it may have credentials.
        let prefix = ObjectPath::parse(prefix)
            .ok()
            .filter(|_| is_host(bucket) && !rest.contains(['@', '?']))
            .ok_or("expected s3://BUCKET/PATH, without credentials or parameters")?;
        let mut builder = AmazonS3Builder::new().with_client_options(client_options(variables));
        let mut secrets = Vec::new();
        for (name, value) in variables {
            // A secret that was read from a file often ends with a newline.
            let value = value.trim();
            if name.starts_with("AWS_")
                && !value.is_empty()
                && let Ok(key) = name.to_ascii_lowercase().parse()
            {
                check_variable(key, value, variables).map_err(|rule| format!("{name} {rule}"))?;
                builder = builder.with_config(key, value);
                if SECRET_WORDS.iter().any(|word| name.contains(word)) {
                    secrets.push(value.to_owned());
                }
            }
        }
        // One secret may contain another.
        secrets.sort_by_key(|secret| std::cmp::Reverse(secret.len()));
        let keys = [
            AmazonS3ConfigKey::AccessKeyId,
            AmazonS3ConfigKey::SecretAccessKey,
        ];
        if !uses_role
            && keys
                .iter()
                .any(|key| builder.get_config_value(key).is_none())
        {
            return Err("set AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY, or add --s3-role to use the role of this machine or pod".into());
        }
        let retry = RetryConfig {
            max_retries: RETRIES_MAX,
            retry_timeout: RETRY_TIME,
            ..RetryConfig::default()
        };
        let built = builder.with_bucket_name(bucket).with_retry(retry).build();
        let inner = built
            .map_err(|error| format!("cannot configure S3: {}", describe(&error, &secrets)))?;
        Ok(Objects {
            inner: Box::new(PrefixStore::new(inner, prefix)),
            location: format!("s3://{rest}"),
            dir: None,
            secrets,
        })
    }

    fn failed(&self, action: &str, error: &dyn std::error::Error) -> Error {
        let mut reason = describe(error, &self.secrets);
        if let Some((_, advice)) = ADVICE.iter().find(|(symptom, _)| reason.contains(symptom)) {
            reason = format!("{reason}: {advice}");
        }
        Error::Repository(format!(
            "cannot {action} repository {}: {reason}",
            self.location
        ))
    }
}

/// Adds the CAs in `AWS_CA_BUNDLE`. An unusable file is no error, because the system's CAs may suffice.
fn client_options(variables: &BTreeMap<String, String>) -> ClientOptions {
    let bundle = variables
        .get("AWS_CA_BUNDLE")
        .and_then(|path| std::fs::read(path).ok());
    let certificates = bundle.and_then(|bundle| Certificate::from_pem_bundle(&bundle).ok());
    (certificates.into_iter().flatten())
        .fold(ClientOptions::new(), ClientOptions::with_root_certificate)
}

fn is_host(text: &str) -> bool {
    text.bytes()
        .all(|byte| byte.is_ascii_alphanumeric() || b"-._".contains(&byte))
        && !text.is_empty()
        && url::Url::parse(&format!("https://{text}.example")).is_ok()
}

/// Refuses the values that would make `object_store` panic, or fail without a reason.
fn check_variable(
    key: AmazonS3ConfigKey,
    value: &str,
    variables: &BTreeMap<String, String>,
) -> Result<(), &'static str> {
    use AmazonS3ConfigKey::{AccessKeyId, DefaultRegion, Endpoint, Region, S3Endpoint, Token};
    let is_url = || {
        (value.starts_with("https://") || value.starts_with("http://"))
            && !value.contains(":///")
            && value
                .bytes()
                .all(|byte| byte.is_ascii_alphanumeric() || b"-._:/[]".contains(&byte))
            && url::Url::parse(value).is_ok()
    };
    match key {
        AccessKeyId | Token if !value.bytes().all(|byte| byte.is_ascii_graphic()) => {
            Err("has invalid characters")
        }
        Region | DefaultRegion if !is_host(value) => Err("has invalid characters"),
        Endpoint | S3Endpoint if !is_url() => {
            Err("must be a URL such as https://HOST:PORT, without credentials")
        }
        Endpoint | S3Endpoint
            if value.starts_with("http:") && !variables.contains_key("AWS_ALLOW_HTTP") =>
        {
            Err("is not encrypted: use https, or set AWS_ALLOW_HTTP=true")
        }
        _ => Ok(()),
    }
}

/// Returns an error and its root cause on one line, without secrets.
pub(super) fn describe(error: &dyn std::error::Error, secrets: &[String]) -> String {
    let mut text = error.to_string();
    let cause = std::iter::successors(error.source(), |cause| cause.source()).last();
    if let Some(cause) = cause
        .map(ToString::to_string)
        .filter(|cause| !text.contains(cause))
    {
        text = format!("{text}: {cause}");
    }
    for secret in secrets {
        text = text.replace(secret, "[secret]");
    }
    // A response may repeat the signed request in any encoding, so keep only its code.
    if let Some((head, body)) = text.split_once('<') {
        let code = body
            .split_once("<Code>")
            .and_then(|(_, rest)| rest.split('<').next());
        text = format!("{head}{}", code.unwrap_or_default());
    }
    text.replace(char::is_control, " ")
}

fn path(name: Name) -> ObjectPath {
    name.to_string().into()
}

impl Store for Objects {
    fn get(&self, name: Name) -> LocalBoxFuture<'_, Result<Option<Bytes>>> {
        Box::pin(async move {
            let bytes = match self.inner.get(&path(name)).await {
                Ok(found) if found.meta.size > BYTES_MAX => {
                    return Err(Error::Damaged(name, Problem::Altered));
                }
                Ok(found) => found.bytes().await.map(Some),
                Err(object_store::Error::NotFound { .. }) => Ok(None),
                Err(error) => Err(error),
            };
            bytes.map_err(|error| self.failed(&format!("read {name} in"), &error))
        })
    }

    fn get_end(&self, name: Name) -> LocalBoxFuture<'_, Result<Option<Bytes>>> {
        Box::pin(async move {
            let options = GetOptions {
                range: Some(GetRange::Suffix(8)),
                ..GetOptions::default()
            };
            match async {
                self.inner
                    .get_opts(&path(name), options)
                    .await?
                    .bytes()
                    .await
            }
            .await
            {
                Ok(end) => Ok(Some(end)),
                // For example, a server refuses any range of an empty object.
                Err(_) => self.get(name).await,
            }
        })
    }

    fn put(&self, name: Name, bytes: Bytes) -> LocalBoxFuture<'_, Result<bool>> {
        Box::pin(async move {
            if let Some(root) = self.dir.clone() {
                let written =
                    tokio::task::spawn_blocking(move || directory::put(&root, name, &bytes)).await;
                return written
                    .unwrap_or_else(|error| Err(error.into()))
                    .map_err(|error| self.failed("write to", &error));
            }
            let mode = if name == Name::Cursors {
                PutMode::Overwrite
            } else {
                PutMode::Create
            };
            match self
                .inner
                .put_opts(&path(name), bytes.into(), mode.into())
                .await
            {
                Ok(_) => Ok(true),
                Err(object_store::Error::AlreadyExists { .. }) => Ok(false),
                Err(error) => Err(self.failed("write to", &error)),
            }
        })
    }

    fn list(&self) -> LocalBoxFuture<'_, Result<Listing>> {
        Box::pin(async move {
            let mut listing = Listing::new();
            for directory in DIRECTORIES {
                let mut objects = self.inner.list(Some(&directory.into()));
                while let Some(object) = objects.next().await {
                    let object = object.map_err(|error| self.failed("list", &error))?;
                    listing.extend(Name::parse(object.location.as_ref()).zip(Some(object.size)));
                }
            }
            Ok(listing)
        })
    }

    fn delete(&self, names: Vec<Name>) -> LocalBoxFuture<'_, Result<()>> {
        Box::pin(async move {
            let mut results = self
                .inner
                .delete_stream(stream::iter(names).map(path).map(Ok).boxed());
            while let Some(result) = results.next().await {
                match result {
                    Ok(_) | Err(object_store::Error::NotFound { .. }) => {}
                    Err(error) => return Err(self.failed("delete from", &error)),
                }
            }
            Ok(())
        })
    }

    fn prepare(&self) -> Result<()> {
        let prepared = self.dir.as_deref().map_or(Ok(()), directory::prepare);
        prepared.map_err(|error| self.failed("write to", &error))
    }
}
