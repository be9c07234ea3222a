//! The frames of a backup: `file id (8) | offset (8) | records before (8) | kind (1) | body length (4) | body | checksum (8)`.

use bytes::Buf;
use star_core::{
    Version,
    object::{NewTrailer, Trailer},
};
use xxhash_rust::xxh3::xxh3_64_with_seed;

use super::{ObjectHeader, Window};
use crate::{Error, migrate::FORMAT_3};

const HEADER_BYTES: usize = 29;
pub(super) const CHECKSUM_BYTES: usize = 8;
/// The length of a frame without a body, such as the last.
pub(super) const EMPTY_FRAME_BYTES: usize = HEADER_BYTES + CHECKSUM_BYTES;
/// Far more than the longest key and the largest attributes need.
pub(super) const FRAME_BYTES_MAX: usize = 1 << 20;
/// The format version. No frame of another format is valid in this one.
const CHECKSUM_SEED: u64 = 4;

/// The file that a frame belongs to, and its place there.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Place {
    /// A random number, which also marks the start of each frame.
    pub(super) file_id: u64,
    pub(super) offset: u64,
    /// The number of [records](Body::is_record) before the frame.
    pub(super) records: u64,
}

/// What the start frame says about the running cluster that was saved.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Origin {
    /// Its keys may change from this time on.
    pub(crate) started_ms: u64,
    /// Whether it admitted anyone without a key.
    pub(crate) is_open: bool,
    /// The [hash](Self::hash_of) of its id, if the file has that.
    pub(crate) cluster: Option<u64>,
}

impl Origin {
    /// Returns what a file stores of a cluster's id.
    pub(crate) fn hash_of(cluster: &str) -> u64 {
        xxh3_64_with_seed(cluster.as_bytes(), 3)
    }
}

/// The offsets of an earlier object's frame and of its value.
#[derive(Clone, Copy, Debug)]
pub(super) struct Shared {
    pub(super) frame: u64,
    pub(super) value: u64,
}

#[derive(Debug)]
pub(super) enum Body {
    /// When the run began, if the file says that.
    Start(Option<Origin>),
    /// The value follows the frame.
    Object(ObjectHeader),
    /// An object that has the value of an earlier one.
    Reference(ObjectHeader, Shared),
    Omitted {
        key: String,
        reason: String,
    },
    Gap(String),
    /// A second copy of the keys of consecutive records. The key of a gap is empty.
    Keys {
        first_record: u64,
        keys: Vec<String>,
    },
    End,
}

#[derive(Debug)]
pub(super) struct Frame {
    pub(super) place: Place,
    pub(super) body: Body,
    pub(super) length: u64,
}

impl Frame {
    /// Reads the frame at `position`; `None` if no intact one begins there.
    pub(super) fn read(window: &mut Window<'_>, position: u64) -> Result<Option<Self>, Error> {
        let Some(mut header) = window.exactly(position, HEADER_BYTES)? else { return Ok(None) };
        let place = Place { file_id: header.get_u64_le(), offset: header.get_u64_le(), records: header.get_u64_le() };
        let kind = header.get_u8();
        let length = EMPTY_FRAME_BYTES + header.get_u32_le() as usize;
        if length > FRAME_BYTES_MAX {
            return Ok(None);
        }
        let Some(frame) = window.exactly(position, length)? else { return Ok(None) };
        let (checked, mut checksum) = frame.split_at(length - CHECKSUM_BYTES);
        let checksum = checksum.get_u64_le();
        if [CHECKSUM_SEED, FORMAT_3.1].into_iter().all(|seed| checksum != xxh3_64_with_seed(checked, seed)) {
            return Ok(None);
        }
        Ok(Body::decode(kind, &checked[HEADER_BYTES..]).map(|body| Self { place, body, length: length as u64 }))
    }
}

impl Body {
    /// Returns whether the frame stands for an object that is saved or missing.
    pub(super) fn is_record(&self) -> bool {
        matches!(self, Self::Object(_) | Self::Reference(..) | Self::Omitted { .. } | Self::Gap(_))
    }

    /// Returns the whole frame.
    pub(super) fn encode(&self, place: Place) -> Vec<u8> {
        let mut body = Vec::new();
        let kind: u8 = match self {
            Self::Start(origin) => {
                if let Some(Origin { started_ms, is_open, cluster }) = origin {
                    body.extend(started_ms.to_le_bytes());
                    body.push(u8::from(*is_open));
                    body.extend(cluster.iter().flat_map(|hash| hash.to_le_bytes()));
                }
                1
            }
            Self::Object(header) => {
                put_header(&mut body, header);
                2
            }
            Self::Reference(header, Shared { frame, value }) => {
                body.extend([frame.to_le_bytes(), value.to_le_bytes()].as_flattened());
                put_header(&mut body, header);
                7
            }
            Self::Omitted { key, reason } => {
                put_text(&mut body, key);
                put_text(&mut body, reason);
                3
            }
            Self::Gap(reason) => {
                put_text(&mut body, reason);
                4
            }
            Self::Keys { first_record, keys } => {
                body.extend(first_record.to_le_bytes());
                keys.iter().for_each(|key| put_text(&mut body, key));
                5
            }
            Self::End => 6,
        };
        let numbers = [place.file_id, place.offset, place.records].map(u64::to_le_bytes);
        let mut frame = [numbers.as_flattened(), &[kind], &(body.len() as u32).to_le_bytes(), &body].concat();
        frame.extend(xxh3_64_with_seed(&frame, CHECKSUM_SEED).to_le_bytes());
        frame
    }

    fn decode(kind: u8, mut body: &[u8]) -> Option<Self> {
        Some(match kind {
            1 => Self::Start(body.try_get_u64_le().ok().map(|started_ms| Origin {
                started_ms,
                is_open: body.try_get_u8().is_ok_and(|flag| flag == 1),
                cluster: body.try_get_u64_le().ok(),
            })),
            2 => Self::Object(take_header(body)?),
            3 => Self::Omitted { key: take_text(&mut body)?, reason: take_text(&mut body)? },
            4 => Self::Gap(take_text(&mut body)?),
            5 => Self::Keys {
                first_record: body.try_get_u64_le().ok()?,
                keys: std::iter::from_fn(|| take_text(&mut body)).collect(),
            },
            6 => Self::End,
            7 => {
                let shared = Shared { frame: body.try_get_u64_le().ok()?, value: body.try_get_u64_le().ok()? };
                Self::Reference(take_header(body)?, shared)
            }
            _ => return None,
        })
    }
}

fn put_header(body: &mut Vec<u8>, ObjectHeader { key, info }: &ObjectHeader) {
    body.extend(info.version.0.to_le_bytes());
    put_text(body, key);
    body.extend(NewTrailer::new(info.clone(), Vec::new()).append_to(&[]));
}

fn take_header(mut body: &[u8]) -> Option<ObjectHeader> {
    let version = Version(body.try_get_u64_le().ok()?);
    let key = take_text(&mut body)?;
    Some(ObjectHeader { key, info: Trailer::split(body)?.1.info(version) })
}

fn put_text(body: &mut Vec<u8>, text: &str) {
    body.extend((text.len() as u32).to_le_bytes());
    body.extend_from_slice(text.as_bytes());
}

fn take_text(body: &mut &[u8]) -> Option<String> {
    let length = body.try_get_u32_le().ok()? as usize;
    str::from_utf8(body.split_off(..length)?).ok().map(str::to_owned)
}
