//! Whether a page may show keys. Only administrators see any, so a viewer's page needs no grants.
//!
//! Keys appear in the heat maps, slow requests, region bounds, the prefixes of grants and quotas, the
//! changes by users, and the causes of some findings.

use std::convert::Infallible;

use axum::extract::FromRequestParts;
use axum::http::request::Parts;
use strata_diagnosis::findings::Kind;
use strata_server::Caller;

/// The findings whose causes can name a key or a prefix, or quote an error that does.
const NAMING_KEYS: [Kind; 8] = [
    Kind::ApiUndecided,
    Kind::BackupBehind,
    Kind::DataDamaged,
    Kind::GcHeldUp,
    Kind::HotRange,
    Kind::LockOld,
    Kind::QuotaExceeded,
    Kind::RegionOversized,
];

/// The keys that the caller of a page sees.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Sight {
    AllKeys,
    NoKeys,
}

impl<S: Sync> FromRequestParts<S> for Sight {
    type Rejection = Infallible;

    async fn from_request_parts(head: &mut Parts, _: &S) -> Result<Self, Infallible> {
        match Caller::of(&head.extensions).is_ok_and(|caller| caller.sees_all_keys()) {
            true => Ok(Sight::AllKeys),
            false => Ok(Sight::NoKeys),
        }
    }
}

impl Sight {
    pub(super) fn has_keys(self) -> bool {
        self == Sight::AllKeys
    }

    /// Returns what the caller sees instead of a finding's cause, if it may not see that.
    pub(super) fn other_cause(self, kind: Kind, store_id: Option<u64>) -> Option<String> {
        (!self.has_keys() && NAMING_KEYS.contains(&kind)).then(|| {
            let place = store_id.map_or(String::new(), |id| format!(" on node {id}"));
            let name = kind.name();
            format!("{name}{place} (only administrators see the details, which can name keys)")
        })
    }
}
