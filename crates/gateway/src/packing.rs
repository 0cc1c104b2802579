//! Decides which values a `document` keeps packed.

/// The markers. JSON text contains neither byte.
pub(crate) const STRING: u8 = 0;
pub(crate) const HEX: u8 = 1;
/// Escaping can make a value's JSON much larger than the value. A response therefore keeps a value
/// *packed*, as its plain bytes, until it is sent, if that saves more than this many bytes and more
/// than a quarter of its size. The text of a transaction is then at most a quarter larger than the
/// same changes in a watch's buffer.
const SAVED_BYTES_MIN: usize = 64;

/// Returns whether a value should be serialized as bytes, which a document packs.
pub(crate) fn is_worth_packing(value: &[u8]) -> bool {
    growth(value).1 > SAVED_BYTES_MIN.max(value.len() / 4)
}

/// Returns a value's marker, and how many bytes its encoding adds.
pub(crate) fn growth(value: &[u8]) -> (u8, usize) {
    if str::from_utf8(value).is_err() {
        return (HEX, value.len());
    }
    let escapes = value.iter().map(|byte| match byte {
        b'"' | b'\\' | b'\x08' | b'\t' | b'\n' | b'\x0c' | b'\r' => 1,
        0..0x20 => 5,
        _ => 0,
    });
    (STRING, escapes.sum())
}
