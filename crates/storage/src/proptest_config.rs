//! Settings shared by the property tests.

use proptest::test_runner::{Config, RngSeed};

/// Generates the same cases on every run. `proptest!` overrides the seed and the number of cases with
/// `PROPTEST_RNG_SEED` and `PROPTEST_CASES`.
pub(crate) fn seeded(cases: u32) -> Config {
    Config {
        rng_seed: RngSeed::Fixed(1),
        ..Config::with_cases(cases)
    }
}
