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

use serde_json::Value;

/// The fields of an object that only a newer version knows.
pub type Unknown = serde_json::Map<String, Value>;

/// JavaScript and `jq` round integers above 2⁵³, such as timestamps and cluster IDs, and a rounded
/// timestamp selects another state. Each member `NAME` with such a number therefore gets a member
/// `NAME_str`, with the same digits as a string.
pub fn add_string_forms(json: &mut Value) {
    match json {
        Value::Array(items) => items.iter_mut().for_each(add_string_forms),
        Value::Object(members) => {
            members.values_mut().for_each(add_string_forms);
            let strings = Vec::from_iter(members.iter().filter_map(|(name, value)| {
                let number = value
                    .as_number()?
                    .as_i128()
                    .filter(|number| number.abs() > 1 << 53)?;
                Some((format!("{name}_str"), number.to_string().into()))
            }));
            members.extend(strings);
        }
        _ => {}
    }
}

#[cfg(test)]
mod tests;
