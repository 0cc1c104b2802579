//! Generates random input: boundary values, noise, and mutations of a given input.

use rand::{RngExt, SeedableRng};
use rand_chacha::ChaCha8Rng;

use crate::wire::{self, Field, Value};

/// Maximum number of changes to one input.
const CHANGES_MAX: u32 = 4;
/// Maximum length of a byte sequence that a mutation inserts or repeats.
const PIECE_BYTES_MAX: usize = 64;
/// Maximum nesting depth at which messages are mutated.
const DEPTH_MAX: u32 = 8;

/// A source of mutations. The same seed yields the same mutations.
#[derive(Clone, Debug)]
pub struct Mutator {
    rng: ChaCha8Rng,
}

impl Mutator {
    /// Creates a mutator from a seed.
    #[must_use]
    pub fn new(seed: u64) -> Self {
        Mutator {
            rng: ChaCha8Rng::seed_from_u64(seed),
        }
    }

    /// Returns the random number generator, for a test's own random choices.
    pub fn rng(&mut self) -> &mut ChaCha8Rng {
        &mut self.rng
    }

    /// Returns true with a probability of 1 in `of`.
    ///
    /// # Panics
    /// If `of` is 0.
    pub fn one_in(&mut self, of: u32) -> bool {
        self.rng.random_range(0..of) == 0
    }

    /// Returns a random element of the slice.
    ///
    /// # Panics
    /// If the slice is empty.
    pub fn pick<'a, T>(&mut self, of: &'a [T]) -> &'a T {
        &of[self.rng.random_range(0..of.len())]
    }

    /// Returns a random number, usually at or next to a boundary: 0, a power of two, or the maximum
    /// of an integer type.
    pub fn number(&mut self) -> u64 {
        let offset = self.rng.random_range(0..3u64).wrapping_sub(1);
        match self.rng.random_range(0..6) {
            0 => self.rng.random_range(0..16),
            1 => (1u64 << self.rng.random_range(0..64)).wrapping_add(offset),
            2 => u64::MAX - self.rng.random_range(0..3),
            3 => self.rng.random(),
            _ => {
                let edges = [0, 0x7f, 0xff, 0xffff, u64::from(u32::MAX), i64::MAX as u64];
                self.pick(&edges).wrapping_add(offset)
            }
        }
    }

    /// Returns a number close to `value`, or occasionally an arbitrary number.
    pub fn near(&mut self, value: u64) -> u64 {
        if self.one_in(8) {
            return self.number();
        }
        value
            .wrapping_add(self.rng.random_range(0..7))
            .wrapping_sub(3)
    }

    /// Returns up to `bytes_max` random bytes.
    pub fn noise(&mut self, bytes_max: usize) -> Vec<u8> {
        let length = self.rng.random_range(0..=bytes_max);
        (0..length).map(|_| self.rng.random()).collect()
    }

    /// Returns random text that consists of `words`, separators, numbers and random characters.
    pub fn text(&mut self, words: &[&str]) -> String {
        const SEPARATORS: [&str; 16] = [
            "", " ", "=", ",", ":", ".", "-", "\n", "\t", "\"", "[", "]", "{", "}", "\\", "0",
        ];
        let pieces = self.rng.random_range(0..12);
        let mut text = String::new();
        for _ in 0..pieces {
            match self.rng.random_range(0..8) {
                0 => text.push(self.rng.random()),
                1 => text.push_str(&self.number().to_string()),
                2..5 if !words.is_empty() => text.push_str(self.pick::<&str>(words)),
                _ => text.push_str(self.pick::<&str>(&SEPARATORS)),
            }
        }
        text
    }

    /// Returns a copy of `input` with up to four random changes.
    pub fn bytes(&mut self, input: &[u8]) -> Vec<u8> {
        let mut bytes = input.to_vec();
        for _ in 0..self.rng.random_range(1..=CHANGES_MAX) {
            self.change(&mut bytes);
        }
        bytes
    }

    /// Like [`Mutator::bytes`], but for text. Invalid UTF-8 becomes replacement characters.
    pub fn damaged_text(&mut self, input: &str) -> String {
        String::from_utf8_lossy(&self.bytes(input.as_bytes())).into_owned()
    }

    /// Flips one bit.
    ///
    /// # Panics
    /// If the input is empty.
    pub fn flip(&mut self, input: &[u8]) -> Vec<u8> {
        let mut bytes = input.to_vec();
        let bit = self.rng.random_range(0..bytes.len() * 8);
        bytes[bit / 8] ^= 1 << (bit % 8);
        bytes
    }

    /// Joins a random prefix of one input with a random suffix of the other.
    pub fn splice(&mut self, one: &[u8], other: &[u8]) -> Vec<u8> {
        let (head, tail) = (self.position(one.len()), self.position(other.len()));
        [&one[..head], &other[tail..]].concat()
    }

    fn position(&mut self, length: usize) -> usize {
        self.rng.random_range(0..=length)
    }

    fn change(&mut self, bytes: &mut Vec<u8>) {
        if bytes.is_empty() {
            *bytes = self.noise(PIECE_BYTES_MAX);
            return;
        }
        let at = self.rng.random_range(0..bytes.len());
        let end = (at + self.rng.random_range(1..=PIECE_BYTES_MAX)).min(bytes.len());
        match self.rng.random_range(0..9) {
            0 => bytes[at] ^= 1 << self.rng.random_range(0..8),
            1 => bytes[at] = self.rng.random(),
            2 => bytes[at] = *self.pick(&[0, 1, 0x7f, 0x80, 0xff]),
            3 => bytes.truncate(at),
            4 => drop(bytes.drain(at..end)),
            5 => {
                let piece = bytes[at..end].to_vec();
                let to = self.position(bytes.len());
                bytes.splice(to..to, piece);
            }
            6 => {
                let piece = self.noise(PIECE_BYTES_MAX);
                bytes.splice(at..at, piece);
            }
            7 => bytes[at..end].fill(0),
            _ => {
                // Overwrite two, four or eight bytes with a number, in either byte order.
                let number = self.number().to_be_bytes();
                let width = *self.pick(&[2, 4, 8]);
                let mut number = number[8 - width..].to_vec();
                if self.rng.random() {
                    number.reverse();
                }
                let end = (at + width).min(bytes.len());
                bytes.splice(at..end, number);
            }
        }
    }

    /// Returns a corrupted copy of an encoded message. Usually the result is still well-formed, but
    /// one of its fields, possibly a nested one, has a different value, field number or position.
    /// Occasionally the raw bytes are corrupted instead, with [`Mutator::bytes`].
    pub fn message(&mut self, encoded: &[u8]) -> Vec<u8> {
        if self.one_in(8) {
            return self.bytes(encoded);
        }
        let mut bytes = encoded.to_vec();
        for _ in 0..self.rng.random_range(1..=CHANGES_MAX) {
            bytes = self.change_message(&bytes, DEPTH_MAX);
        }
        bytes
    }

    fn change_message(&mut self, encoded: &[u8], depth: u32) -> Vec<u8> {
        let Some(mut fields) = wire::parse(encoded).filter(|_| depth > 0) else {
            return self.bytes(encoded);
        };
        if fields.is_empty() || self.one_in(12) {
            let at = self.position(fields.len());
            let field = self.field();
            fields.insert(at, field);
            return wire::write(&fields);
        }
        let at = self.rng.random_range(0..fields.len());
        match self.rng.random_range(0..12) {
            0 => drop(fields.remove(at)),
            1 => {
                let copy = fields[at].clone();
                fields.push(copy);
            }
            2 => {
                let other = self.rng.random_range(0..fields.len());
                fields.swap(at, other);
            }
            3 => fields[at].number = self.field_number(),
            _ => {
                let value = self.change_value(&fields[at].value, depth);
                fields[at].value = value;
            }
        }
        wire::write(&fields)
    }

    fn change_value(&mut self, value: &Value, depth: u32) -> Value {
        match value {
            Value::Varint(old) => Value::Varint(self.near(*old)),
            Value::Fixed64(old) => Value::Fixed64(self.near(*old)),
            Value::Fixed32(old) => Value::Fixed32(self.near(u64::from(*old)) as u32),
            Value::Bytes(old) if wire::looks_like_message(old) => {
                Value::Bytes(self.change_message(old, depth - 1))
            }
            Value::Bytes(old) => Value::Bytes(self.bytes(old)),
        }
    }

    fn field(&mut self) -> Field {
        let value = match self.rng.random_range(0..4) {
            0 => Value::Bytes(self.noise(PIECE_BYTES_MAX)),
            1 => Value::Fixed64(self.number()),
            2 => Value::Fixed32(self.number() as u32),
            _ => Value::Varint(self.number()),
        };
        Field {
            number: self.field_number(),
            value,
        }
    }

    fn field_number(&mut self) -> u32 {
        if self.one_in(8) {
            return self.rng.random_range(1..=wire::FIELD_NUMBER_MAX);
        }
        self.rng.random_range(1..=24)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn equal_seeds_give_equal_mutations() {
        let drawn = |seed| {
            let mut mutator = Mutator::new(seed);
            (
                mutator.bytes(b"abc"),
                mutator.message(b"\x08\x05"),
                mutator.number(),
            )
        };
        assert_eq!(drawn(7), drawn(7));
        assert_ne!(drawn(7), drawn(8));
    }

    /// Mutations produce changed, shorter and longer messages. Most of the results are well-formed.
    #[test]
    fn most_mutated_messages_stay_well_formed() {
        let inner = wire::write(&[Field {
            number: 2,
            value: Value::Varint(300),
        }]);
        let message = wire::write(&[
            Field {
                number: 1,
                value: Value::Varint(7),
            },
            Field {
                number: 3,
                value: Value::Bytes(inner),
            },
        ]);
        let mut mutator = Mutator::new(1);
        let (mut changed, mut well_formed, mut shorter, mut longer) = (0, 0, 0, 0);
        for _ in 0..1_000 {
            let mutated = mutator.message(&message);
            changed += u32::from(mutated != message);
            well_formed += u32::from(wire::parse(&mutated).is_some());
            shorter += u32::from(mutated.len() < message.len());
            longer += u32::from(mutated.len() > message.len());
        }
        assert!(changed > 850, "{changed} of 1000 differ");
        assert!(well_formed > 600, "{well_formed} of 1000 are well-formed");
        assert!(shorter > 100 && longer > 100, "{shorter} {longer}");
    }

    #[test]
    fn numbers_include_boundary_values() {
        let mut mutator = Mutator::new(2);
        let drawn: Vec<u64> = (0..2_000).map(|_| mutator.number()).collect();
        for edge in [0, 1, u64::MAX, u64::MAX - 1, 1 << 63, u64::from(u32::MAX)] {
            assert!(drawn.contains(&edge), "{edge} was not drawn");
        }
    }
}
