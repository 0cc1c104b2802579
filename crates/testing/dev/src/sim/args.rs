//! Arguments of `strata-dev sim`.

use clap::Args;
use std::ops::Range;
use std::path::PathBuf;

/// Maximum number of seeds per invocation.
const SEEDS_MAX: u64 = 10_000_000;

#[derive(Debug, Args)]
#[command(after_help = "Examples:
  strata-dev sim                            simulate 200 clusters and print a coverage table
  strata-dev sim --seeds 0..2000            run more seeds, one thread per core
  strata-dev sim --txn --seeds 0..2000      run transactions instead of raw operations
  strata-dev sim --liveness                 check that service continues during a lasting fault
  strata-dev sim --advice                   check that following `strata why` heals a cluster
  strata-dev sim --seeds 17..18             show one seed's failure, last events and minimal faults
  strata-dev sim --plan plan.json           run the minimized plan of a failing seed
  strata-dev sim --seeds 17..18 --trace run.txt     record every event
  strata-dev sim --replay run.txt           check that this binary and machine reproduce the trace

Exit codes: 0 no violation found; 1 violation found; 2 usage error; 3 a file could not be
read or written.")]
pub struct SimArgs {
    /// Seeds from A (inclusive) to B (exclusive); each seed fully determines one run.
    #[arg(long, default_value = "0..200", value_name = "A..B", value_parser = seeds)]
    pub seeds: Range<u64>,
    /// Run transactions in all commit modes, with garbage collection, instead of raw operations.
    #[arg(long, conflicts_with_all = ["plan", "replay"])]
    pub txn: bool,
    /// End each run with one permanent fault. The cluster must survive, diagnose and repair it.
    #[arg(long, conflicts_with_all = ["txn", "plan", "replay"])]
    pub liveness: bool,
    /// Run transactions, and check the change feed of watches and continuous backups.
    #[arg(long, conflicts_with_all = ["txn", "liveness", "plan", "replay"])]
    pub feed: bool,
    /// Cause faults and mistakes, and repair them by following `strata why`, whose statements must be true.
    #[arg(long, conflicts_with_all = ["txn", "liveness", "feed", "plan", "replay"])]
    pub advice: bool,
    /// Maximum number of client operations or transactions per run (default: as many as fit in the
    /// run).
    #[arg(long, value_parser = clap::value_parser!(u64).range(1..=1_000_000))]
    pub ops: Option<u64>,
    /// Run the plan in this file instead of a range of seeds.
    #[arg(long, value_name = "FILE", conflicts_with_all = ["seeds", "replay"])]
    pub plan: Option<PathBuf>,
    /// Write a trace of all events to this file; requires a single seed or a plan.
    #[arg(long, value_name = "FILE", conflicts_with = "replay")]
    pub trace: Option<PathBuf>,
    /// Replay the run recorded in this trace file and compare the events.
    #[arg(long, value_name = "FILE", conflicts_with_all = ["seeds", "ops"])]
    pub replay: Option<PathBuf>,
    /// Number of simulations to run in parallel (default: one per core).
    #[arg(long, value_parser = clap::value_parser!(u64).range(1..=1024))]
    pub threads: Option<u64>,
}

fn seeds(word: &str) -> Result<Range<u64>, String> {
    const FORM: &str = "expected a range of integers A..B, such as 0..200";
    let (first, end) = word.split_once("..").ok_or(FORM)?;
    let number = |text: &str| text.parse::<u64>().map_err(|_| FORM.to_owned());
    let (first, end) = (number(first)?, number(end)?);
    if first >= end {
        return Err(format!(
            "{first}..{end} is empty: the end must be greater than {first}"
        ));
    }
    if end - first > SEEDS_MAX {
        return Err(format!("at most {SEEDS_MAX} seeds"));
    }
    Ok(first..end)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn bad_input_invalid_seed_range_is_refused() {
        assert_eq!(seeds("3..5"), Ok(3..5));
        for word in ["", "3", "3..", "..3", "a..b", "3..=5", "-1..5", "3,5"] {
            assert!(
                seeds(word).unwrap_err().contains("range of integers A..B"),
                "{word}"
            );
        }
        assert!(seeds("5..5").unwrap_err().contains("is empty"));
        assert!(seeds("9..5").unwrap_err().contains("is empty"));
        assert!(seeds("0..18446744073709551615").is_err());
    }
}
