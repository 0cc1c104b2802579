//! The invariant of the bank workload: transfers preserve the sum of all balances.

use std::collections::BTreeMap;

use bytes::Bytes;

use super::{Anomaly, TxnHistory};

/// The balance of an account whose key has no value.
pub const OPENING_BALANCE: i64 = 100;

/// Parses the balance from the last word of a value. Returns `None` if the value is malformed.
#[must_use]
pub fn balance_of(value: Option<&Bytes>) -> Option<i64> {
    let Some(value) = value else {
        return Some(OPENING_BALANCE);
    };
    let text = std::str::from_utf8(value).ok()?;
    text.rsplit(' ').next()?.parse().ok()
}

/// Checks the total balance in every snapshot in which all `accounts` were read.
///
/// # Errors
/// Returns the first wrong total.
pub fn check_bank(history: &TxnHistory, accounts: usize) -> Result<(), Anomaly> {
    let expected = i128::from(OPENING_BALANCE) * accounts as i128;
    for txn in &history.transactions {
        let reads = txn.reads.iter().filter(|read| read.lock_ts.is_none());
        let balances: BTreeMap<&Bytes, Option<i64>> = reads
            .map(|read| (&read.key, balance_of(read.value.as_ref())))
            .collect();
        // Sum as `i128`, so that huge corrupt balances cannot cause an overflow.
        let total: Option<i128> = balances.values().map(|one| one.map(i128::from)).sum();
        if balances.len() == accounts && total != Some(expected) {
            return Err(Anomaly::Total(format!(
                "the total at {} is not {expected}: {balances:?}",
                txn.start_ts
            )));
        }
    }
    Ok(())
}
