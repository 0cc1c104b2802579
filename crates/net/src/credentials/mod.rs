//! The TLS certificates of a node or client, reloaded when their files change.
//!
//! The files are replaced one at a time, so the certificate and the key may briefly not match. The
//! previous certificate and key then stay in use. They also stay in use if the new certificate has
//! a defect, such as a wrong host name, that the previous certificate does not have.
//!
//! If the previous certificate had the same defect, the renewal is accepted, because the defect may
//! be harmless. For example, the CA that signed a client's certificate may be known only to the
//! servers.

mod defect;
pub(crate) mod expiry;
mod files;
pub(crate) mod name;
mod public;
#[cfg(test)]
mod tests;
mod tls_error;
mod verify;

use std::fmt;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use rustls::pki_types::UnixTime;

use defect::Defect;
pub use files::{CertificateFiles, CredentialsError};
use files::{Configs, Loaded, Stamps};
pub(crate) use name::{last_common_name, owner_name};
pub(crate) use tls_error::TlsError;

/// A client checks for changed files when it opens a connection, but at most this often.
pub(crate) const RELOAD_INTERVAL: Duration = Duration::from_secs(1);

/// Receives the result of each reload. After an error, the previous certificates stay in use.
type OnReload = Box<dyn Fn(Result<(), CredentialsError>) + Send + Sync>;

/// The current certificates of a node or client.
pub struct Credentials {
    files: CertificateFiles,
    /// A server's [public certificate](Credentials::with_public).
    public: Option<CertificateFiles>,
    /// The advertised host of a node; `None` for a client.
    host: Option<String>,
    on_reload: OnReload,
    /// This lock is never held during file I/O, because every handshake needs it.
    in_use: Mutex<Arc<Loaded>>,
    reloads: Mutex<Reloads>,
}

struct Reloads {
    checked: Instant,
    /// Identifies the files that were last loaded or rejected.
    stamps: (Stamps, Option<Stamps>),
    rejected: Option<CredentialsError>,
}

/// The state of the certificates at one point in time. Each message in this struct is a single line
/// that names the affected file.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct CertificateStatus {
    /// The reason, if any, why a remote side that trusts the same CA file would reject the current
    /// certificate.
    pub defect: Option<String>,
    /// Why the certificate on disk was rejected as a replacement for the current one.
    pub rejected_renewal: Option<String>,
    /// Set if the certificate or one of its issuers is due for renewal.
    pub expiry_warning: Option<String>,
    /// The earliest expiry of the certificate and its issuers, in seconds since the Unix epoch.
    pub expires_at: Option<u64>,
}

impl Credentials {
    /// Loads the files, even if the certificate has defects. [`Credentials::check`] reports
    /// defects.
    ///
    /// # Errors
    /// The files cannot be used for any handshake.
    pub fn read(
        files: CertificateFiles,
        on_reload: impl Fn(Result<(), CredentialsError>) + Send + Sync + 'static,
    ) -> Result<Self, CredentialsError> {
        let reloads = Reloads {
            checked: Instant::now(),
            // Read the file metadata before the contents, so that the next check detects a file
            // that changed during loading.
            stamps: (files.stamps(), None),
            rejected: None,
        };
        Ok(Credentials {
            in_use: Mutex::new(Arc::new(files.load()?)),
            files,
            public: None,
            host: None,
            on_reload: Box::new(on_reload),
            reloads: Mutex::new(reloads),
        })
    }

    /// Marks these as the credentials of a server at `address` (`HOST:PORT`). Later checks also
    /// verify that the certificate is valid for that host.
    ///
    /// A server's files are reloaded only by [`Credentials::check`]. This keeps a hanging volume
    /// from blocking the threads that serve connections.
    #[must_use]
    pub fn serving_at(mut self, address: &str) -> Self {
        self.host = Some(crate::endpoints::host_of(address).to_owned());
        self
    }

    /// Adds a certificate of another authority, which a server presents for the host names that its
    /// own lacks. It is reloaded with the other files.
    ///
    /// # Errors
    /// The files cannot be used for any handshake.
    pub fn with_public(
        mut self,
        certificate: PathBuf,
        key: PathBuf,
    ) -> Result<Self, CredentialsError> {
        self.public = Some(CertificateFiles {
            ca: self.files.ca.clone(),
            certificate,
            key,
        });
        self.reloads.get_mut().stamps = self.stamps();
        *self.in_use.get_mut() = Arc::new(self.load()?);
        Ok(self)
    }

    /// Reloads changed files and verifies the certificate in use. `now` is the time since the Unix
    /// epoch. Blocks on file I/O.
    pub fn check(&self, now: Duration) -> CertificateStatus {
        let now = now.as_secs();
        let (loaded, rejected) = {
            let mut reloads = self.reloads.lock();
            self.reload(&mut reloads, now);
            (self.loaded(), reloads.rejected.clone())
        };
        let defect = self.require_none(&self.defects(&loaded, now)).err();
        CertificateStatus {
            defect: defect.map(|error| error.to_string()),
            rejected_renewal: rejected.map(|error| error.to_string()),
            expiry_warning: expiry::warning(&loaded.lifetimes, now),
            expires_at: loaded.lifetimes.iter().map(|life| life.not_after).min(),
        }
    }

    /// Returns the last common name of the current certificate, if it has several.
    pub fn last_name(&self) -> Option<String> {
        last_common_name(self.loaded().chain.first()?)
    }

    /// Returns the owner's name in the current certificate. See
    /// [`Socket::remote_name`](crate::Socket::remote_name).
    pub fn name(&self) -> Option<String> {
        owner_name(self.loaded().chain.first()?)
    }

    /// Returns the configurations for a new connection. For a client, this call also reloads
    /// changed files, because a client has no reload thread.
    pub(crate) fn current(&self) -> Configs {
        self.current_at(Instant::now())
    }

    /// Like [`Self::current`], at the given time.
    pub(crate) fn current_at(&self, now: Instant) -> Configs {
        if self.host.is_none()
            && let Some(mut reloads) = self.reloads.try_lock()
            && now >= reloads.checked + RELOAD_INTERVAL
        {
            self.reload(&mut reloads, UnixTime::now().as_secs());
        }
        self.in_use.lock().configs.clone()
    }

    fn loaded(&self) -> Arc<Loaded> {
        self.in_use.lock().clone()
    }

    fn stamps(&self) -> (Stamps, Option<Stamps>) {
        let public = self.public.as_ref().map(CertificateFiles::stamps);
        (self.files.stamps(), public)
    }

    fn load(&self) -> Result<Loaded, CredentialsError> {
        let mut loaded = self.files.load()?;
        if let Some(public) = &self.public {
            loaded.add_public(public.load()?);
        }
        Ok(loaded)
    }

    fn reload(&self, reloads: &mut Reloads, now: u64) {
        reloads.checked = Instant::now();
        let stamps = self.stamps();
        // Retry rejected files even if they are unchanged, because their permissions may have been
        // fixed or their validity period may have begun.
        if stamps == reloads.stamps && reloads.rejected.is_none() {
            return;
        }
        reloads.stamps = stamps;
        match self.load_renewal(&self.loaded(), now) {
            Ok(loaded) => {
                *self.in_use.lock() = Arc::new(loaded);
                reloads.rejected = None;
                (self.on_reload)(Ok(()));
            }
            Err(error) if reloads.rejected.as_ref() == Some(&error) => {}
            Err(error) => {
                reloads.rejected = Some(error.clone());
                (self.on_reload)(Err(error));
            }
        }
    }

    fn load_renewal(&self, in_use: &Loaded, now: u64) -> Result<Loaded, CredentialsError> {
        let renewal = self.load()?;
        let tolerated = self.defects(in_use, now);
        let mut defects = self.defects(&renewal, now);
        defects.retain(|defect| !tolerated.iter().any(|known| known.is_same_kind(defect)));
        self.require_none(&defects)?;
        Ok(renewal)
    }

    fn defects(&self, loaded: &Loaded, now: u64) -> Vec<Defect> {
        verify::defects(loaded, self.host.as_deref(), now)
    }

    fn require_none(&self, defects: &[Defect]) -> Result<(), CredentialsError> {
        if defects.is_empty() {
            return Ok(());
        }
        let reasons: Vec<_> = defects.iter().map(Defect::to_string).collect();
        Err(files::unusable(
            &self.files.certificate,
            &reasons.join("; "),
        ))
    }
}

impl fmt::Debug for Credentials {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter
            .debug_tuple("Credentials")
            .field(&self.files)
            .finish()
    }
}
