//! Measures the linearizability checker on long histories.
//!
//! The three histories come from [`linearizability::bench`] and each has 100,000 operations on 100
//! keys. The second and third contain multi-key operations, so the checker cannot check each key
//! separately. The reported time covers only the check, on one thread.

use std::process::ExitCode;
use std::time::{Duration, Instant};

use strata_checker::linearizability::bench::{BenchOptions, history};
use strata_checker::linearizability::check;

/// Time limit for checking each history.
const ALLOWED: Duration = Duration::from_secs(10);

#[expect(
    clippy::disallowed_methods,
    reason = "this example measures time; the crate itself uses no clock"
)]
fn main() -> ExitCode {
    let mixes = [(0.0, 1), (0.05, 5), (0.2, 10)];
    let mut slow = false;
    println!("operations  keys  on several keys       parts  seconds");
    for (several, group) in mixes {
        let options = BenchOptions {
            several,
            group,
            ..BenchOptions::default()
        };
        let history = history(&options);
        let begun = Instant::now();
        let checked = check(&history);
        let took = begun.elapsed();
        match checked {
            Ok(checked) => println!(
                "{:>10}  {:>4}  {:>3.0} % in groups of {group:<4} {:>5}  {:>7.2}",
                options.operations,
                options.keys,
                several * 100.0,
                checked.components,
                took.as_secs_f64()
            ),
            Err(error) => {
                eprintln!("a good history is refused: {error}");
                return ExitCode::FAILURE;
            }
        }
        slow |= took > ALLOWED;
    }
    if slow {
        eprintln!("the checker took longer than {} s", ALLOWED.as_secs());
        return ExitCode::FAILURE;
    }
    ExitCode::SUCCESS
}
