//! Runs each client command with the narrowest grants that still allow it. When such a command
//! encounters another transaction's lock, that lock nearly always names a key that the client may
//! not write. The store must then resolve the lock itself.

use bytes::Bytes;
use strata_access::Grants;
use strata_proto::kvrpcpb::Mutation;
use strata_raftstore::KeyRanges;
use strata_txn::Request;

/// Returns grants that allow reading all keys, but writing only the keys in the command. Returns
/// `None` if the command cannot encounter another transaction's locks, or if it is part of a
/// client's GC.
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
