//! Faults on real processes under load. Each test ends with all checks of
//! [`strata_tests::nemesis::Nemesis::finish`].

mod clock;
mod kill;
mod packet_loss;
mod partition;
mod pause;
mod random;
mod reach;
