//! The names of a repository's objects, and what can be wrong with an object.

use std::fmt;

/// Numbers in names stay below this one, so that counting on cannot overflow.
pub(super) const NUMBER_LIMIT: u64 = 1 << 62;

/// The name of an object.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Name {
    /// The log entry with this number, counted from 1.
    Entry(u64),
    /// A part of a base: the base's number, and the part's index.
    Part(u64, u64),
    /// The follower's cursors. This is only a hint, and the only object that is overwritten.
    Cursors,
}

impl fmt::Display for Name {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Name::Entry(number) => write!(f, "log/{number:020}"),
            Name::Part(base, index) => write!(f, "base/{base:020}-{index:010}"),
            Name::Cursors => f.write_str("log/cursors"),
        }
    }
}

impl Name {
    /// Returns `None` for a name that no follower writes.
    pub(super) fn parse(text: &str) -> Option<Name> {
        let number = |digits: &str| digits.parse().ok().filter(|number| *number < NUMBER_LIMIT);
        let (_, file) = text.split_once('/')?;
        let name = match file.split_once('-') {
            Some((base, index)) => Name::Part(number(base)?, number(index)?),
            None => number(file).map_or(Name::Cursors, Name::Entry),
        };
        (name.to_string() == text).then_some(name)
    }
}

/// What is wrong with an object.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Problem {
    /// It does not exist.
    #[error("is missing")]
    Missing,
    /// Its checksum or its content is wrong.
    #[error("is truncated or altered")]
    Altered,
    /// It is an intact entry, but of another log.
    #[error("does not continue the log")]
    Unchained,
    /// It begins a base whose transactional keys differ from the previous base plus the log.
    #[error("begins a base that differs from the previous base and the changes since")]
    Inconsistent,
}
