//! The JSON pages that a node writes and the command line reads.
//!
//! The two may have different versions:
//! * A missing field has its default value. It is an `Option` if the reader must notice its absence.
//! * An object that the command line prints again keeps its [`Unknown`] fields.
//! * A released field keeps its name and type.

pub mod region;
pub mod slow;
pub mod status;
pub mod why;

/// The fields of an object that only a newer version knows.
pub type Unknown = serde_json::Map<String, serde_json::Value>;

#[cfg(test)]
mod tests;
