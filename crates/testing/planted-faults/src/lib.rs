//! Deliberate bugs, which tests plant to verify that the checkers detect them.
//!
//! 1. A test plants one `Fault` and runs clusters in the simulator.
//! 2. The code that enforces a rule checks [`planted!`], and breaks the rule if the fault is
//!    planted. A comment next to the check names the rule.
//! 3. The simulator's standard checkers must report a violation within a few seeds, or a scripted
//!    test must fail.
//!
//! The faults exist only with the cargo feature `planted-faults`, which only tests enable. Without
//! the feature, the macro is the constant `false`, so release builds contain neither the faults nor
//! the checks for them.
//!
//! The planted fault is thread-local state, although the project otherwise avoids globals. The
//! faults are deep in the call stack, so passing the planted fault down as a parameter would change
//! the code under test. The thread-local state is safe, because it exists only in test builds.
//! Also, a simulated cluster runs on one thread, so a fault affects only the clusters of the thread
//! that planted it.
//!
//! Faults in the simulated environment, such as disks that ignore syncs, are in the `planted`
//! module of `strata-sim`.

#[cfg(feature = "planted-faults")]
mod faults;

#[cfg(feature = "planted-faults")]
pub use faults::{Fault, Planting, assert_tests_detect, is_planted, plant, show_wall_ms, wall_ms};

/// Evaluates to whether the given fault is planted on this thread.
#[cfg(feature = "planted-faults")]
#[macro_export]
macro_rules! planted {
    ($fault:ident) => {
        $crate::is_planted($crate::Fault::$fault)
    };
}

/// Evaluates to false, because this build has no planted faults.
#[cfg(not(feature = "planted-faults"))]
#[macro_export]
macro_rules! planted {
    ($fault:ident) => {
        false
    };
}
