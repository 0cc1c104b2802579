//! The data and binaries of earlier releases.

mod released_clusters;
mod released_data;
mod upgrade;
