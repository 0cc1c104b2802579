//! The data and binaries of earlier releases.

mod released_data;
mod upgrade;
