//! Reports the state of the node's certificates in its log, metrics and summary.

use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use prometheus::GaugeVec;
use slog::{Logger, error, warn};
use strata_net::Security;
use strata_proto::stratapb::CertificateReport;

/// Checks the TLS certificates and caches the result, so that readers never wait for file I/O.
pub struct CertificateMonitor {
    security: Arc<Security>,
    expiry: GaugeVec,
    logger: Logger,
    latest: Mutex<CertificateReport>,
}

impl CertificateMonitor {
    /// Creates a monitor that shows the expiry times in `expiry`.
    pub fn new(security: Arc<Security>, expiry: GaugeVec, logger: Logger) -> Self {
        CertificateMonitor {
            security,
            expiry,
            logger,
            latest: Mutex::default(),
        }
    }

    /// Reloads and verifies the certificates, and logs each new problem. `now` is the time since
    /// the Unix epoch.
    pub fn check(&self, now: Duration) {
        let status = self.security.credentials.check(now);
        match status.expires_at {
            Some(seconds) => self
                .expiry
                .with_label_values::<&str>(&[])
                .set(seconds as f64),
            None => self.expiry.reset(),
        }
        let new = CertificateReport {
            defect: status.defect.unwrap_or_default(),
            rejected_renewal: status.rejected_renewal.unwrap_or_default(),
            expiry_warning: status.expiry_warning.unwrap_or_default(),
        };
        let old = std::mem::replace(&mut *self.latest.lock(), new.clone());
        if !new.defect.is_empty() && new.defect != old.defect {
            error!(self.logger, "other nodes or clients may reject the TLS certificate";
                "reason" => new.defect);
        }
        if !new.expiry_warning.is_empty() && new.expiry_warning != old.expiry_warning {
            warn!(self.logger, "a TLS certificate is due for renewal";
                "reason" => new.expiry_warning);
        }
    }

    /// Returns the result of the last check.
    pub fn report(&self) -> CertificateReport {
        self.latest.lock().clone()
    }
}
