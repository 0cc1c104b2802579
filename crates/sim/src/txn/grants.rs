//! Gives each command of a client the narrowest grants that allow it, so that the store has to deal
//! with nearly every lock that the command meets.

use bytes::Bytes;
use strata_access::Grants;
use strata_proto::kvrpcpb::Mutation;
use strata_raftstore::KeyRanges;
use strata_txn::Request;

/// Returns grants to read all keys, and to write only those that the command names. Returns `None`
/// for the commands that meet no locks of other transactions, or that belong to a client's GC.
pub(super) fn narrowest(request: &Request) -> Option<Grants> {
    let named = |mutations: &[Mutation], primary: &Bytes| {
        let keys = mutations.iter().map(|mutation| &mutation.key);
        Vec::from_iter(keys.chain([primary]).cloned())
    };
    let mut keys = match request {
        Request::Get(_) | Request::BatchGet(_) | Request::Scan(_) => Vec::new(),
        Request::Prewrite(of) => named(&of.mutations, &of.primary_lock),
        Request::PessimisticLock(of) => named(&of.mutations, &of.primary_lock),
        Request::CheckTxnStatus(check) => vec![check.primary_key.clone()],
        _ => return None,
    };
    keys.sort_unstable();
    keys.dedup();
    let only = |key: Bytes| (key.clone(), [&key[..], b"\0"].concat().into());
    Some(Grants {
        readable: KeyRanges::all(),
        writable: KeyRanges::new(keys.into_iter().map(only)),
    })
}
