//! Round-trip checks that the targets share.

use std::fmt::Debug;

use serde::{Serialize, de::DeserializeOwned};
use star_core::message::{from_postcard, to_postcard};

pub(crate) fn postcard_of(value: &impl Serialize) -> Vec<u8> {
    let mut bytes = Vec::new();
    to_postcard(value, &mut bytes);
    bytes
}

/// Encodes a seed that is written as JSON, which is shorter than its Rust expression.
pub(crate) fn seed<T: Serialize + DeserializeOwned>(json: &str) -> Vec<u8> {
    postcard_of(&serde_json::from_str::<T>(json).unwrap_or_else(|error| panic!("{json}: {error}")))
}

/// Decodes postcard, and checks that the value survives a round trip. It compares encodings, because some types lack `PartialEq`.
pub(crate) fn postcard<T: Serialize + DeserializeOwned>(bytes: &[u8]) -> Option<T> {
    let value: T = from_postcard(bytes).ok()?;
    let encoded = postcard_of(&value);
    assert_eq!(from_postcard::<T>(&encoded).map(|again| postcard_of(&again)), Ok(encoded));
    Some(value)
}

/// Decodes JSON, and checks that the value survives a round trip.
pub(crate) fn json<T: Serialize + DeserializeOwned + PartialEq + Debug>(bytes: &[u8]) -> Option<T> {
    let value: T = serde_json::from_slice(bytes).ok()?;
    let encoded = serde_json::to_vec(&value).expect("the value has a JSON form");
    assert_eq!(serde_json::from_slice::<T>(&encoded).expect("its JSON form is valid"), value);
    Some(value)
}

/// Checks that a function that decodes and encodes again leaves its own output unchanged.
pub(crate) fn idempotent(bytes: &[u8], reencode: fn(&[u8]) -> Option<Vec<u8>>) -> bool {
    reencode(bytes).inspect(|once| assert_eq!(reencode(once).as_ref(), Some(once))).is_some()
}
