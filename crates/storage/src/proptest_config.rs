//! Settings shared by the property tests.

use proptest::test_runner::{Config, RngSeed};

/// Returns settings that generate the same cases on every run. The environment variables
/// `PROPTEST_RNG_SEED` and `PROPTEST_CASES` override the seed and the number of cases in
/// `proptest!`.
pub(crate) fn seeded(cases: u32) -> Config {
    Config {
        rng_seed: RngSeed::Fixed(1),
        ..Config::with_cases(cases)
    }
}
