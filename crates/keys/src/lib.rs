//! The model of keys that clients, stores and tools share.
//!
//! A key belongs to one of four [`Space`]s, and has three forms:
//! 1. The application writes a *user key*.
//! 2. Requests carry a [`PlainKey`]. In API v2, it starts with the prefix of its keyspace.
//! 3. Region boundaries are compared with an [`EncodedKey`].
//!
//! ```
//! use strata_keys::{KeyRange, Mode, PlainKey};
//!
//! let plain = PlainKey::of_user_key(Mode::Txn, Some(7), b"m");
//! assert_eq!(plain.as_ref(), b"x\0\0\x07m");
//! let encoded = plain.encode();
//! assert_eq!(encoded.as_ref(), b"x\0\0\x07m\0\0\0\xfc");
//! assert!(KeyRange::new("x", "").contains(encoded.as_ref()));
//! ```
//!
//! A [`KeyRange`] is half-open, and an empty end is unbounded. [`text`] prints and parses keys.

// Small functions are `#[inline]`, because most builds have no link-time optimization.

mod key;
pub mod memcomparable;
mod range;
mod space;
pub mod text;

pub use key::{EncodedKey, PlainKey, may_be_boundary};
pub use range::{KeyRange, ends_before, is_before, prefix_end, range_contains, successor};
pub use space::{Mode, PREFIX_BYTES, Space, TXN_V2_END, split_keyspace};

#[cfg(test)]
mod tests;
