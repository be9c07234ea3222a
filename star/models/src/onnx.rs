//! Reads what a push must know of an ONNX file: the files of its external data, and inputs or outputs that are no tensors.
//!
//! The file is a protocol buffer of up to 2 GiB. This seeks past its weights instead of decoding them.

use std::{
    collections::BTreeSet,
    io::{self, BufReader, ErrorKind, Read, Seek},
};

/// The limit on nested messages, as in the protocol buffer libraries.
const DEPTH_MAX: usize = 100;
/// Longer names are cut off.
const TEXT_BYTES_MAX: u64 = 4096;
/// The most memory of a [`Summary`], where each name counts 64 bytes more than its length.
const SUMMARY_BYTES_MAX: usize = 16 << 20;

#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct Summary {
    /// The paths of external data, relative to the model's directory.
    pub(crate) locations: BTreeSet<String>,
    /// The names of the inputs and outputs that are sequences, maps, optional or sparse.
    pub(crate) non_tensors: Vec<String>,
}

/// The messages of `onnx.proto` that lead to a tensor or a type.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Message {
    Model,
    MainGraph,
    Subgraph,
    Function,
    Node,
    Attribute,
    SparseTensor,
    Tensor,
    ExternalEntry,
    ValueInfo,
    Type,
}

impl Message {
    /// Returns the message in a field, by the field's number.
    fn child(self, field: u64) -> Option<Self> {
        Some(match (self, field) {
            (Self::Model, 7) => Self::MainGraph,
            (Self::Model, 25) => Self::Function,
            (Self::MainGraph | Self::Subgraph, 1) | (Self::Function, 7) => Self::Node,
            (Self::MainGraph | Self::Subgraph, 5) | (Self::Attribute, 5 | 10) | (Self::SparseTensor, 1 | 2) => {
                Self::Tensor
            }
            (Self::MainGraph | Self::Subgraph, 15) | (Self::Attribute, 22 | 23) => Self::SparseTensor,
            (Self::MainGraph, 11 | 12) => Self::ValueInfo,
            (Self::Node, 5) | (Self::Function, 11) => Self::Attribute,
            (Self::Attribute, 6 | 11) => Self::Subgraph,
            (Self::Tensor, 13) => Self::ExternalEntry,
            (Self::ValueInfo, 2) => Self::Type,
            _ => return None,
        })
    }
}

struct Parser<R> {
    input: BufReader<R>,
    position: u64,
    summary: Summary,
    summary_bytes: usize,
}

/// Reads a file of `bytes` bytes. A file that is cut off or no protocol buffer gives `InvalidData` or `UnexpectedEof`.
pub(crate) fn summarize(file: impl Read + Seek, bytes: u64) -> io::Result<Summary> {
    let mut parser = Parser { input: BufReader::new(file), position: 0, summary: Summary::default(), summary_bytes: 0 };
    parser.message(Message::Model, bytes, 0)?;
    Ok(parser.summary)
}

impl<R: Read + Seek> Parser<R> {
    fn varint(&mut self) -> io::Result<u64> {
        let mut number = 0;
        let mut byte = [0];
        for shift in (0..64).step_by(7) {
            self.input.read_exact(&mut byte)?;
            self.position += 1;
            number |= u64::from(byte[0] & 0x7f) << shift;
            if byte[0] < 0x80 {
                return Ok(number);
            }
        }
        Err(ErrorKind::InvalidData.into())
    }

    fn text(&mut self, bytes: u64) -> io::Result<String> {
        let mut text = vec![0; bytes.min(TEXT_BYTES_MAX) as usize];
        self.input.read_exact(&mut text)?;
        self.position += text.len() as u64;
        Ok(String::from_utf8_lossy(&text).into_owned())
    }

    /// Reads a message that ends at the offset `end`. Returns whether it has a type that is no tensor.
    fn message(&mut self, kind: Message, end: u64, depth: usize) -> io::Result<bool> {
        let mut first = String::new();
        let mut second = String::new();
        let mut is_non_tensor = false;
        while self.position < end {
            let tag = self.varint()?;
            let field = tag >> 3;
            let is_delimited = tag & 7 == 2;
            let bytes = match tag & 7 {
                0 => self.varint().map(|_| 0)?,
                1 => 8,
                2 => self.varint()?,
                5 => 4,
                _ => return Err(ErrorKind::InvalidData.into()),
            };
            let field_end = self.position.checked_add(bytes).filter(|at| *at <= end && depth < DEPTH_MAX);
            let field_end = field_end.ok_or(ErrorKind::InvalidData)?;
            match (kind, field, kind.child(field)) {
                _ if !is_delimited => {}
                (_, _, Some(child)) => is_non_tensor |= self.message(child, field_end, depth + 1)?,
                (Message::ExternalEntry | Message::ValueInfo, 1, _) => first = self.text(bytes)?,
                (Message::ExternalEntry, 2, _) => second = self.text(bytes)?,
                (Message::Type, 4 | 5 | 8 | 9, _) => is_non_tensor = true,
                _ => {}
            }
            self.input.seek_relative((field_end - self.position) as i64)?;
            self.position = field_end;
        }
        if kind == Message::ExternalEntry && first == "location" {
            let bytes = second.len() + 64;
            if self.summary.locations.insert(second) {
                self.summary_bytes += bytes;
            }
        } else if kind == Message::ValueInfo && is_non_tensor {
            self.summary_bytes += first.len() + 64;
            self.summary.non_tensors.push(first);
        }
        if self.summary_bytes > SUMMARY_BYTES_MAX {
            return Err(io::Error::other("the names of its external files, inputs and outputs take more than 16 MiB"));
        }
        Ok(is_non_tensor)
    }
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;

    /// Encodes a length-delimited field with a number under 16.
    fn field(number: u8, content: impl AsRef<[u8]>) -> Vec<u8> {
        let content = content.as_ref();
        [&[number << 3 | 2, content.len() as u8 | 0x80, (content.len() >> 7) as u8], content].concat()
    }

    fn tensor(location: &str) -> Vec<u8> {
        let entry = |key, value| field(13, [field(1, key), field(2, value)].concat());
        [field(9, [0xff; 300]), entry("offset", "0"), entry("location", location)].concat()
    }

    /// Encodes a model with one external initializer, and an output whose type is in this field of `TypeProto`.
    pub(crate) fn model(location: &str, type_field: u8) -> Vec<u8> {
        let output = [field(1, "y"), field(2, field(type_field, ""))].concat();
        [vec![8, 9], field(7, [field(5, tensor(location)), field(12, output)].concat())].concat()
    }

    fn read(bytes: &[u8]) -> io::Result<Summary> {
        summarize(io::Cursor::new(bytes), bytes.len() as u64)
    }

    #[test]
    fn subgraphs_have_external_data_too_and_may_return_sequences() {
        let subgraph = [field(5, tensor("inner")), field(12, field(2, field(4, "")))].concat();
        let bytes = [model("outer", 1), field(7, field(1, field(5, field(6, subgraph))))].concat();
        let summary = read(&bytes).expect("a model");
        assert_eq!(summary, Summary { locations: ["inner".into(), "outer".into()].into(), non_tensors: vec![] });
        assert_eq!(read(&model("outer", 4)).expect("a model").non_tensors, ["y"]);
    }

    #[test]
    fn a_short_file_is_refused_and_a_changed_one_causes_no_panic() {
        let whole = model("weights", 1);
        for at in 3..whole.len() {
            assert!(read(&whole[..at]).is_err(), "{at} bytes");
            for byte in [0, 0x7f, 0xff] {
                let _ = read(&[&whole[..at], &[byte], &whole[at + 1..]].concat());
            }
        }
    }
}
