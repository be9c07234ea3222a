//! Deserializes lists and maps, and stops at the first element beyond a limit.

use std::{collections::BTreeMap, fmt, marker::PhantomData};

use serde::{
    Deserialize, Deserializer,
    de::{Error, MapAccess, SeqAccess, Visitor},
};

/// Deserializes a list of at most `MAX` elements.
///
/// ```
/// #[derive(serde::Deserialize)]
/// struct Pair(#[serde(deserialize_with = "star_types::bounded::list::<_, _, 2>")] Vec<u8>);
/// assert!(serde_json::from_str::<Pair>("[1, 2]").is_ok() && serde_json::from_str::<Pair>("[1, 2, 3]").is_err());
/// ```
pub fn list<'de, D: Deserializer<'de>, T: Deserialize<'de>, const MAX: usize>(input: D) -> Result<Vec<T>, D::Error> {
    input.deserialize_seq(AtMost::<Vec<T>, MAX>(PhantomData))
}

/// Deserializes a map of at most `MAX` pairs of strings.
pub fn map<'de, D: Deserializer<'de>, const MAX: usize>(input: D) -> Result<BTreeMap<String, String>, D::Error> {
    input.deserialize_map(AtMost::<BTreeMap<String, String>, MAX>(PhantomData))
}

struct AtMost<C, const MAX: usize>(PhantomData<C>);

impl<'de, T: Deserialize<'de>, const MAX: usize> Visitor<'de> for AtMost<Vec<T>, MAX> {
    type Value = Vec<T>;

    fn expecting(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "a list of at most {MAX} elements")
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut input: A) -> Result<Self::Value, A::Error> {
        let mut list = Vec::with_capacity(input.size_hint().unwrap_or(0).min(MAX));
        while let Some(element) = input.next_element()? {
            if list.len() == MAX {
                return Err(A::Error::invalid_length(MAX + 1, &self));
            }
            list.push(element);
        }
        Ok(list)
    }
}

impl<'de, const MAX: usize> Visitor<'de> for AtMost<BTreeMap<String, String>, MAX> {
    type Value = BTreeMap<String, String>;

    fn expecting(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "a map of at most {MAX} entries")
    }

    fn visit_map<A: MapAccess<'de>>(self, mut input: A) -> Result<Self::Value, A::Error> {
        let mut map = BTreeMap::new();
        while let Some((name, value)) = input.next_entry()? {
            map.insert(name, value);
            if map.len() > MAX {
                return Err(A::Error::invalid_length(MAX + 1, &self));
            }
        }
        Ok(map)
    }
}
