//! `strata check --txn`: verifies that a live cluster's transactions have snapshot isolation.
//!
//! Clients move money between a few accounts and audit the total (`bank`). Every value names the
//! transaction that wrote it, so the checker can verify each read against the commit
//! timestamps ([`strata_checker::txn_history`]).

mod bank;

use super::{operation_timeout, removal_timeout};
use crate::args::{Api, CheckArgs, Global};
use crate::exit::{Failure, Outcome};
use crate::{connect, output};
use bank::{ACCOUNTS, Bank};
use serde_json::json;
use std::sync::Arc;
use std::time::Duration;
use strata_checker::txn_history::{self, Outcome as End, TxnRecord};
use strata_client::Options;

/// Maximum number of violations to print.
const PRINTED_MAX: usize = 10;

pub async fn run(global: &Global, args: &CheckArgs) -> Outcome {
    let seed = super::seed(args);
    let options = Options {
        operation_timeout: operation_timeout(global),
        seed,
        ..connect::options(global)
    };
    let raw = connect::connect_with(global, options).await?;
    let bank = Arc::new(Bank::open(raw.scheduler(), args.api.unwrap_or(Api::V2)).await?);
    let length = Duration::from_secs(args.seconds);
    let (records, length) = bank.run(args.clients, length, seed).await;
    // Ignore a timeout. Leftover keys are harmless, because no other check uses them.
    let _ = tokio::time::timeout(removal_timeout(global), bank.close()).await;

    let count = |has: fn(&TxnRecord) -> bool| records.iter().filter(|record| has(record)).count();
    let committed = count(|record| matches!(record.outcome, End::Committed(_)));
    let unknown = count(|record| record.outcome == End::Unknown);
    let audits = count(|record| record.reads.len() == ACCOUNTS);
    let failed = records.len() - committed - unknown - audits;
    let history = txn_history::infer_commits(records);
    let mut violations = txn_history::timestamp_anomalies(&history);
    violations.extend(txn_history::check_bank(&history, ACCOUNTS).err());
    if violations.is_empty() && (committed == 0 || audits == 0) {
        return Err(Failure::error(format!(
            "{committed} transfers and {audits} audits completed, too few for a verdict ({})",
            bank.first_error().unwrap_or("use a longer run")
        )));
    }
    let verdict = match violations.is_empty() {
        true => "snapshot isolation holds",
        false => "snapshot isolation is violated",
    };
    let printed = Vec::from_iter(violations.iter().take(PRINTED_MAX).map(ToString::to_string));
    let json = json!({
        "verdict": verdict,
        "seed": seed,
        "clients": args.clients,
        "seconds": length.as_secs(),
        "regions": bank.regions(),
        "committed": committed,
        "failed": failed,
        "unknown": unknown,
        "audits": audits,
        "first_error": bank.first_error(),
        "violation_count": violations.len(),
        "violations": printed,
    });
    output::print(global.format, &json, || {
        let mut lines = vec![format!(
            "{verdict}: {committed} transfers committed, {failed} failed, {unknown} abandoned or \
             unknown; {audits} audits; {} in {} for {} s",
            output::count(args.clients, "client"),
            output::count(bank.regions() as u64, "region"),
            length.as_secs(),
        )];
        lines.extend(printed.iter().cloned());
        lines.extend(
            bank.first_error()
                .map(|error| format!("first error: {error}")),
        );
        lines.join("\n")
    })?;
    match violations.is_empty() {
        true => Ok(()),
        false => Err(Failure::Silent(1)),
    }
}
