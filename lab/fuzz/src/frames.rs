//! The framing of a byte stream.

use bytes::BytesMut;
use star_core::message::{
    JsonMessage, Request, RequestBody, Wire,
    frame::{self, Decoder, Frame, FrameError, FrameKind, NextRead},
};

use crate::messages;

const FRAME_BYTES_MAX: u64 = 256;

/// The frames must not depend on how the stream is split, and a reader thread must see the same read as the server thread.
pub(crate) fn run(input: &[u8]) -> bool {
    let whole = decode(input, input.len().max(1));
    assert_eq!(decode(input, 7), whole);
    if let NextRead::Whole(read) = frame::next_read(input) {
        let mut buffer = BytesMut::from(&input[..read.frame_bytes]);
        let frame = Decoder::new(1 << 20).decode(&mut buffer);
        let Ok(Some(Frame::Compact { kind: FrameKind::Request, id, header, tail })) = frame else {
            panic!("{frame:?}")
        };
        assert_eq!((id, buffer.len()), (read.id, 0));
        assert_eq!(Request::decode(&header, tail), Ok(RequestBody::Get { key: star_core::Key::new(read.key) }.into()));
    }
    whole.error.is_none() && !whole.frames.is_empty()
}

/// The frames of a stream, up to its first error.
#[derive(Debug, PartialEq)]
struct Decoded {
    frames: Vec<Frame>,
    error: Option<FrameError>,
}

fn decode(input: &[u8], read_bytes: usize) -> Decoded {
    let mut decoder = Decoder::new(FRAME_BYTES_MAX);
    let mut buffer = BytesMut::new();
    let mut frames = Vec::new();
    let held_bytes_max = FRAME_BYTES_MAX as usize + frame::FIXED_BYTES;
    for read in input.chunks(read_bytes) {
        buffer.extend_from_slice(read);
        loop {
            match decoder.decode(&mut buffer) {
                Ok(Some(frame)) => frames.push(frame),
                Ok(None) => break,
                Err(error) => return Decoded { frames, error: Some(error) },
            }
        }
        assert!(buffer.len() + decoder.wanted_bytes(&buffer) <= held_bytes_max);
    }
    Decoded { frames, error: None }
}

pub(crate) fn seeds() -> Vec<Vec<u8>> {
    let compact = messages::requests().into_iter().map(|request| {
        let mut bytes = Vec::new();
        frame::encode(FrameKind::Request, 1, &request, request.tail(), &mut bytes);
        bytes
    });
    let json = [1, 300].map(|bytes| JsonMessage::new("GET").with("key", "k".repeat(bytes)).encode());
    let mut seeds: Vec<_> = compact.chain(json).collect();
    seeds.push(seeds.concat());
    seeds
}
