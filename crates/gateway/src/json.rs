//! The JSON forms of bytes, versions, integers and lists.

use std::fmt::{self, Display};
use std::marker::PhantomData;
use std::str::FromStr;

use bytes::Bytes;
use serde::de::value::MapAccessDeserializer;
use serde::de::{Error, MapAccess, SeqAccess, Visitor};
use serde::{Deserialize, Deserializer, Serialize, Serializer};
use serde_json::value::RawValue;

use crate::packing::is_worth_packing;

/// Maximum number of keys in a page, and in a `get` list.
pub(crate) const ITEMS_MAX: usize = 1000;
/// Maximum number of keys in any other request.
pub(crate) const KEYS_MAX: usize = 256;
pub(crate) const TOO_MANY_KEYS: &str = "a request may name at most 256 keys, or 1000 in `get`";
/// From this number on, a float may be the rounded form of another integer.
const INEXACT_FLOAT_MIN: f64 = (1_u64 << f64::MANTISSA_DIGITS) as f64;

/// Encodes a value that is too small to need the budget. Stored data needs a `Document`.
pub(crate) fn line(value: &impl Serialize) -> Bytes {
    let mut bytes = serde_json::to_vec(value).expect("all keys are strings");
    bytes.push(b'\n');
    bytes.into()
}

/// Distinguishes a field that is null from one that is absent.
pub(crate) fn present<'de, D: Deserializer<'de>, T: Deserialize<'de>>(
    input: D,
) -> Result<Option<T>, D::Error> {
    T::deserialize(input).map(Some)
}

/// A key or value: a string if it is UTF-8, or else `{"hex":"ff00"}`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Data(pub(crate) Bytes);

#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct Hex {
    hex: String,
}

impl Serialize for Data {
    fn serialize<S: Serializer>(&self, output: S) -> Result<S::Ok, S::Error> {
        if is_worth_packing(&self.0) {
            return output.serialize_bytes(&self.0);
        }
        match str::from_utf8(&self.0) {
            Ok(text) => output.serialize_str(text),
            Err(_) => Hex {
                hex: hex::encode(&self.0),
            }
            .serialize(output),
        }
    }
}

impl<'de> Deserialize<'de> for Data {
    fn deserialize<D: Deserializer<'de>>(input: D) -> Result<Self, D::Error> {
        input.deserialize_any(DataVisitor)
    }
}

struct DataVisitor;

impl<'de> Visitor<'de> for DataVisitor {
    type Value = Data;

    fn expecting(&self, output: &mut fmt::Formatter) -> fmt::Result {
        output.write_str("a string, or an object with the field `hex`")
    }

    fn visit_str<E>(self, text: &str) -> Result<Data, E> {
        Ok(Data(Bytes::copy_from_slice(text.as_bytes())))
    }

    fn visit_map<A: MapAccess<'de>>(self, map: A) -> Result<Data, A::Error> {
        let Hex { hex } = Hex::deserialize(MapAccessDeserializer::new(map)).map_err(|_| {
            Error::custom(
                "an object must have only the string `hex`; to store JSON, encode it as a string",
            )
        })?;
        let bytes = hex::decode(hex)
            .map_err(|_| Error::custom("`hex` must consist of pairs of hexadecimal digits"))?;
        Ok(Data(bytes.into()))
    }
}

/// A version or token. It is a string, because many JSON parsers round large numbers.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Text<T>(pub(crate) T);

impl<T: Display> Serialize for Text<T> {
    fn serialize<S: Serializer>(&self, output: S) -> Result<S::Ok, S::Error> {
        output.collect_str(&self.0)
    }
}

impl<'de, T: FromStr<Err: Display>> Deserialize<'de> for Text<T> {
    fn deserialize<D: Deserializer<'de>>(input: D) -> Result<Self, D::Error> {
        String::deserialize(input)?
            .parse()
            .map(Text)
            .map_err(Error::custom)
    }
}

/// An integer. As in JSON Schema, it may be written like `60.0` or `6e1`, which is how many languages
/// print a computed number.
#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct Integer<T>(pub(crate) T);

impl<T: FromStr + TryFrom<i64>> FromStr for Integer<T> {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let is_exact = |float: &f64| float.fract() == 0.0 && float.abs() < INEXACT_FLOAT_MIN;
        let of_float = || T::try_from(text.parse().ok().filter(is_exact)? as i64).ok();
        let integer = text.parse().ok().or_else(of_float);
        integer
            .map(Integer)
            .ok_or("expected an integer within this field's range")
    }
}

impl<'de, T: FromStr + TryFrom<i64>> Deserialize<'de> for Integer<T> {
    fn deserialize<D: Deserializer<'de>>(input: D) -> Result<Self, D::Error> {
        // serde_json's own floats can be off by their last digit, which would change a sum.
        let text = <&RawValue>::deserialize(input)?.get();
        text.parse().map_err(Error::custom)
    }
}

/// An array of up to `MAX` items. Parsing a longer one could take ten times its size.
pub(crate) struct List<T, const MAX: usize = KEYS_MAX>(pub(crate) Vec<T>);

impl<'de, T: Deserialize<'de>, const MAX: usize> Deserialize<'de> for List<T, MAX> {
    fn deserialize<D: Deserializer<'de>>(input: D) -> Result<Self, D::Error> {
        input.deserialize_seq(ListVisitor(PhantomData))
    }
}

struct ListVisitor<T, const MAX: usize>(PhantomData<T>);

impl<'de, T: Deserialize<'de>, const MAX: usize> Visitor<'de> for ListVisitor<T, MAX> {
    type Value = List<T, MAX>;

    fn expecting(&self, output: &mut fmt::Formatter) -> fmt::Result {
        output.write_str("an array")
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut input: A) -> Result<List<T, MAX>, A::Error> {
        let mut items = Vec::new();
        while let Some(item) = input.next_element()? {
            if items.len() == MAX {
                return Err(Error::custom(TOO_MANY_KEYS));
            }
            items.push(item);
        }
        Ok(List(items))
    }
}
