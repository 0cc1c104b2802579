//! Runs a test case with many seeds.

use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};

use crate::Mutator;

/// Environment variable that overrides the number of cases per test, for longer runs.
const CASES_VARIABLE: &str = "FUZZ_CASES";
/// Environment variable that runs a single seed, such as the one that a failed run printed.
const SEED_VARIABLE: &str = "FUZZ_SEED";
/// Environment variable with a number that selects a different set of seeds for every test.
const SALT_VARIABLE: &str = "FUZZ_SALT";

/// Runs `case` once for each of `cases` seeds. The seeds depend only on `name`. `FUZZ_CASES`
/// changes the number of seeds, `FUZZ_SALT` selects other seeds, and `FUZZ_SEED` repeats a single
/// case.
///
/// # Panics
/// If the case panics (its seed is printed first), or if an environment variable is not a number.
pub fn run(name: &str, cases: u64, mut case: impl FnMut(&mut Mutator)) {
    let one = |seed| {
        let mut mutator = Mutator::new(seed);
        let outcome = catch_unwind(AssertUnwindSafe(|| case(&mut mutator)));
        if let Err(panic) = outcome {
            eprintln!("fuzz {name}: seed {seed} failed; reproduce it with {SEED_VARIABLE}={seed}");
            resume_unwind(panic);
        }
    };
    seeds(name, cases).into_iter().for_each(one);
}

/// Returns the seeds that [`run`] uses, for tests that run their cases in parallel. Such a test
/// must print the seed of a failed case itself, as `FUZZ_SEED=...`.
///
/// # Panics
/// If an environment variable is not a number.
#[must_use]
pub fn seeds(name: &str, cases: u64) -> Vec<u64> {
    if let Some(seed) = number(SEED_VARIABLE) {
        return vec![seed];
    }
    let first = match number(SALT_VARIABLE) {
        Some(salt) => hash(&format!("{salt} {name}")),
        None => hash(name),
    };
    let cases = number(CASES_VARIABLE).unwrap_or(cases);
    (0..cases).map(|case| first.wrapping_add(case)).collect()
}

/// Returns whether the run uses the default seeds, which is the case if no `FUZZ_*` variable is
/// set. A test may assert how often its cases reached certain code only if this returns true.
#[must_use]
pub fn is_whole_run() -> bool {
    [SEED_VARIABLE, CASES_VARIABLE, SALT_VARIABLE]
        .into_iter()
        .all(|variable| number(variable).is_none())
}

/// Selects the size of a search: a sample in `make test`, or all of it in `make soak`.
pub fn by_tier<T>(test: T, soak: T) -> T {
    match std::env::var_os("STRATA_SOAK") {
        Some(_) => soak,
        None => test,
    }
}

fn number(variable: &str) -> Option<u64> {
    let text = std::env::var(variable).ok()?;
    let number = text.parse();
    Some(number.unwrap_or_else(|_| panic!("{variable}={text} is not a number")))
}

/// Hashes `name` with FNV-1a, which is stable across machines and versions.
fn hash(name: &str) -> u64 {
    name.bytes().fold(0xcbf2_9ce4_8422_2325, |hash, byte| {
        (hash ^ u64::from(byte)).wrapping_mul(0x0100_0000_01b3)
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn runs_with_the_same_name_use_the_same_seeds() {
        let cases = |name| {
            let mut seen = Vec::new();
            run(name, 20, |mutator| seen.push(mutator.bytes(b"some input")));
            seen
        };
        assert_eq!(cases("one"), cases("one"));
        assert_ne!(cases("one"), cases("other"));
    }

    #[test]
    fn failing_case_fails_the_whole_run() {
        let outcome = catch_unwind(|| run("fails", 3, |_| panic!("as it should")));
        assert!(outcome.is_err());
    }
}
