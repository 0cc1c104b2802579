//! Named keyspaces of API v2, and the prefixes of their keys.

use crate::rpc::timed;
use crate::scheduler::PdResponse;
use crate::{Connection, Error, Result, Scheduler};
use bytes::Bytes;
use strata_keys::Mode;
use strata_proto::keyspacepb::keyspace_client::KeyspaceClient;
use strata_proto::keyspacepb::{
    KeyspaceMeta, KeyspaceState, LoadKeyspaceRequest, LoadKeyspaceResponse,
};
use strata_proto::pdpb;
use strata_proto::refusal::{KEYSPACE_BEING_DELETED, KEYSPACE_DISABLED};

/// The highest usable keyspace ID. IDs have three bytes, and a keyspace's end key is built from its
/// ID plus one, so 0xff_ffff cannot be used.
const ID_MAX: u32 = 0xff_fffe;

/// A keyspace of API v2, which has its own raw and transactional keys.
///
/// Look it up with [`Scheduler::keyspace`], and pass it to
/// [`RawClient::with_keyspace`](crate::RawClient::with_keyspace) or
/// [`TxnClient::with_keyspace`](crate::TxnClient::with_keyspace).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Keyspace {
    id: u32,
}

impl Keyspace {
    /// The keyspace named `DEFAULT`, which always exists.
    pub const DEFAULT: Self = Self { id: 0 };

    pub(crate) fn with_id(id: u32) -> Option<Self> {
        (id <= ID_MAX).then_some(Self { id })
    }

    /// Returns the keyspace's ID.
    #[must_use]
    pub fn id(self) -> u32 {
        self.id
    }

    /// Returns a key as stores receive it. `mode` distinguishes raw and transactional keys.
    pub(crate) fn key(self, mode: Mode, user_key: &[u8]) -> Bytes {
        mode.key(self.id, user_key).into()
    }

    /// Returns the exclusive end of the keyspace's raw or transactional keys, as selected by
    /// `mode`.
    pub(crate) fn end(self, mode: Mode) -> Bytes {
        mode.range(self.id, b"").end.into()
    }
}

impl PdResponse for LoadKeyspaceResponse {
    fn header(&self) -> Option<&pdpb::ResponseHeader> {
        self.header.as_ref()
    }
}

impl Scheduler {
    /// Returns the enabled keyspace with this name.
    ///
    /// # Errors
    /// [`Error::Refused`] if the keyspace is not enabled; otherwise the same as
    /// [`Self::load_keyspace`].
    pub async fn keyspace(&self, name: &str) -> Result<Keyspace> {
        let found = self.load_keyspace(name).await?;
        let wording = match found.state() {
            KeyspaceState::Enabled => {
                return Keyspace::with_id(found.id)
                    .ok_or_else(|| Error::Malformed(format!("a keyspace with ID {}", found.id)));
            }
            KeyspaceState::Disabled => KEYSPACE_DISABLED,
            KeyspaceState::Archived | KeyspaceState::Tombstone => KEYSPACE_BEING_DELETED,
        };
        Err(Error::Refused {
            message: wording.about(format_args!("{name:?}"), ""),
        })
    }

    /// Returns the ID and state of the keyspace with this name, even if it is not enabled.
    ///
    /// # Errors
    /// [`Error::NotFound`] if there is no such keyspace; otherwise the same as [`Self::region`].
    pub async fn load_keyspace(&self, name: &str) -> Result<KeyspaceMeta> {
        let mut budget = self.budget();
        let response =
            self.unary_on_connection(&mut budget, |connection: Connection, header, time| {
                let request = LoadKeyspaceRequest {
                    header: Some(header),
                    name: name.to_owned(),
                };
                let mut client = KeyspaceClient::new(connection);
                async move { client.load_keyspace(timed(request, time)).await }
            });
        match response.await {
            Ok(response) => (response.keyspace)
                .ok_or_else(|| Error::Malformed("a response without a keyspace".into())),
            Err(Error::Scheduler { kind, .. }) if kind == pdpb::ErrorType::EntryNotFound as i32 => {
                Err(Error::NotFound(format!("keyspace {name:?}")))
            }
            Err(error) => Err(error),
        }
    }
}
