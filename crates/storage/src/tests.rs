//! Tests that span several modules of this crate.

mod fuzz;
