//! The format number of records.

use serde::{Deserialize, Serialize};

use super::decode;
use crate::error::Result;

const FORMAT: u32 = 2;

/// The first field of a record. It is stored as its number, and any other number is refused.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(try_from = "u32", into = "u32")]
pub(crate) struct FormatTwo;

#[derive(Debug, thiserror::Error)]
#[error("this program does not know its format {0}; upgrade this program")]
pub(crate) struct UnknownFormat(u32);

impl TryFrom<u32> for FormatTwo {
    type Error = UnknownFormat;

    fn try_from(number: u32) -> Result<Self, UnknownFormat> {
        (number == FORMAT).then_some(Self).ok_or(UnknownFormat(number))
    }
}

impl From<FormatTwo> for u32 {
    fn from(_: FormatTwo) -> Self {
        FORMAT
    }
}

/// Returns whether a record begins with a format number.
pub(super) fn is_numbered(record: &[u8]) -> bool {
    record.starts_with(br#"{"format":"#)
}

/// Fails if a record is intact, but has an unknown format. Unlike a damaged one, it must not be replaced.
pub(super) fn check_format(key: &str, record: &[u8]) -> Result<()> {
    let number = serde_json::from_slice::<serde_json::Value>(record).ok().and_then(|json| json["format"].as_u64());
    number.map_or(Ok(()), |number| decode::<FormatTwo>(key, number.to_string().as_bytes()).map(drop))
}
