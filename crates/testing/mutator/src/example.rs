//! Generates an example of any Protobuf message.
//!
//! It discovers a message's fields by trying each field number: a field exists if it survives
//! decoding and re-encoding.

use crate::wire::{self, Field, Value};

/// Highest field number to try.
const FIELD_MAX: u32 = 70;

/// Decodes a message, and returns its size when it is encoded again, or `None` if it is malformed.
pub type Kept = fn(&[u8]) -> Option<usize>;

/// Returns a message with every field set, and nested messages `depth` levels deep.
pub fn example(kept: Kept, depth: u32) -> Vec<u8> {
    wire::write(&fields_at(kept, &mut Vec::new(), depth))
}

/// Wraps `bytes` in the nested fields that `path` lists.
pub fn within(path: &[u32], bytes: Vec<u8>) -> Vec<u8> {
    path.iter().rev().fold(bytes, |bytes, number| {
        wire::write(&[Field {
            number: *number,
            value: Value::Bytes(bytes),
        }])
    })
}

/// Returns whether the message has this field at this path.
fn knows(kept: Kept, path: &[u32], field: &Field) -> bool {
    let bytes = wire::write(std::slice::from_ref(field));
    kept(&within(path, bytes)) > kept(&within(path, Vec::new()))
}

/// Builds an example of the message that is nested at `path`, with every field set.
fn fields_at(kept: Kept, path: &mut Vec<u32>, depth: u32) -> Vec<Field> {
    let mut fields = Vec::new();
    for number in 1..=FIELD_MAX {
        // Try each scalar type. The value "a" is accepted by string and bytes fields but not by
        // message fields, because it is not a valid encoded message.
        let plain = [
            Value::Varint(1),
            Value::Fixed64(f64::to_bits(1.5)),
            Value::Fixed32(f32::to_bits(1.5)),
            Value::Bytes(b"a".to_vec()),
        ];
        let mut plain = plain.into_iter().map(|value| Field { number, value });
        if let Some(field) = plain.find(|field| knows(kept, path, field)) {
            fields.push(field);
            continue;
        }
        let empty = Field {
            number,
            value: Value::Bytes(Vec::new()),
        };
        if depth > 0 && knows(kept, path, &empty) {
            path.push(number);
            let value = Value::Bytes(wire::write(&fields_at(kept, path, depth - 1)));
            path.pop();
            fields.push(Field { number, value });
        }
    }
    fields
}
