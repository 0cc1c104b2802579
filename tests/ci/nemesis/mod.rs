//! Single faults under load. Each test ends with all checks of
//! [`strata_tests::nemesis::Nemesis::finish`].

mod disk;
mod partition;
mod pause;
mod planted;
