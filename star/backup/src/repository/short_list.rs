//! A list that needs no allocation for one element. It is encoded like a `Vec`.
//!
//! Most objects have one extent of one blob, and a run decodes, copies and compares them for every key.

use std::{fmt, marker::PhantomData};

use serde::{
    Deserialize, Deserializer, Serialize, Serializer,
    de::{Error, SeqAccess, Visitor},
};
use smallvec::SmallVec;

pub(crate) type ShortList<T> = SmallVec<T, 1>;

pub(super) fn serialize<S: Serializer, T: Serialize>(list: &[T], output: S) -> Result<S::Ok, S::Error> {
    list.serialize(output)
}

/// Decodes a list of at most `MAX` elements.
pub(super) fn deserialize<'de, D: Deserializer<'de>, T: Deserialize<'de>, const MAX: usize>(
    input: D,
) -> Result<ShortList<T>, D::Error> {
    input.deserialize_seq(AtMost::<T, MAX>(PhantomData))
}

struct AtMost<T, const MAX: usize>(PhantomData<T>);

impl<'de, T: Deserialize<'de>, const MAX: usize> Visitor<'de> for AtMost<T, MAX> {
    type Value = ShortList<T>;

    fn expecting(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "a list of at most {MAX} elements")
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut input: A) -> Result<Self::Value, A::Error> {
        let mut list = ShortList::new();
        while let Some(element) = input.next_element()? {
            if list.len() == MAX {
                return Err(A::Error::invalid_length(MAX.saturating_add(1), &self));
            }
            list.push(element);
        }
        Ok(list)
    }
}
