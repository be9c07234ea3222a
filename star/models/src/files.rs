//! Writes and reads the files of models. A file is one object, unless a follower of 0.1.1 could not read that: it then has several parts.

use std::io::Read;

use bytes::Bytes;
use star_client::{ClientError, Condition, ErrorCode, NetworkError, WriteOptions};
use xxhash_rust::xxh3::{Xxh3, xxh3_128};

use crate::{
    ModelError, Models, Pushed, Stored,
    record::{File, part_key},
    source::Content,
};

/// The longest object that a client of 0.1.1 accepts with its default settings.
const PART_BYTES_MAX: usize = 64 << 20;
/// No cluster has a limit this small.
const PART_BYTES_MIN: usize = 256;
/// The unit in which a file is read. A part up to this size is a plain value, which servers of every release store.
const PIECE_BYTES: usize = 1 << 20;

/// A file that is being read for a push.
struct Input<'a> {
    content: &'a Content,
    reader: Box<dyn Read + Send>,
    bytes: u64,
    hash: Xxh3,
}

impl Input<'_> {
    /// Reads a piece of at most `bytes_max` bytes. It is empty at the end of the file.
    fn read(&mut self, bytes_max: usize) -> Result<Bytes, ModelError> {
        let mut piece = Vec::new();
        let length = bytes_max.min(PIECE_BYTES) as u64;
        self.reader.by_ref().take(length).read_to_end(&mut piece).map_err(|error| self.content.unreadable(&error))?;
        self.hash.update(&piece);
        self.bytes += piece.len() as u64;
        Ok(piece.into())
    }
}

impl Models {
    /// Returns the bytes of one of a model's files. Fails with [`ModelError::Damaged`] also if the model was replaced meanwhile.
    pub async fn read(&self, pushed: &Pushed, number: usize) -> Result<Vec<u8>, ModelError> {
        let Pushed { name, model, .. } = pushed;
        let file = &model.files[number];
        let damaged = || ModelError::Damaged { model: name.clone(), file: file.path.clone() };
        let failed = |error: ClientError| if error.has_code(ErrorCode::Replaced) { damaged() } else { error.into() };
        let mut bytes = Vec::new();
        for part in 0..file.bytes.div_ceil(file.part_bytes.max(1) as u64) {
            let key = part_key(name, &model.push, number, part);
            if file.bytes.min(file.part_bytes as u64) <= PIECE_BYTES as u64 {
                bytes.extend_from_slice(&self.client.get(&key).await?.ok_or_else(damaged)?.value);
                continue;
            }
            let mut reader = self.client.reader(&key, ..).await?.ok_or_else(damaged)?;
            while let Some(piece) = reader.next_bytes().await.map_err(failed)? {
                bytes.extend_from_slice(&piece);
            }
        }
        if sum(xxh3_128(&bytes)) == file.xxh3 { Ok(bytes) } else { Err(damaged()) }
    }

    /// Stores a file of a push, in the largest parts that the cluster accepts.
    pub(crate) async fn store_file(
        &self,
        begun: &Stored,
        push: &str,
        number: usize,
        path: &str,
        content: &Content,
        progress: &mut impl FnMut(u64),
    ) -> Result<File, ModelError> {
        let mut part_bytes = self.client.value_bytes_max().map_or(PIECE_BYTES, |limit| limit.min(PART_BYTES_MAX));
        let key = |part| part_key(&begun.name, push, number, part);
        // A further attempt reads the same bytes again.
        let mut reported = 0;
        let mut report = |bytes: u64| {
            progress(bytes.saturating_sub(reported));
            reported = reported.max(bytes);
        };
        loop {
            let mut input = Input { content, reader: content.open()?, bytes: 0, hash: Xxh3::new() };
            match self.store_parts(begun, key, part_bytes, &mut input, &mut report).await {
                Ok(()) => {
                    let xxh3 = sum(input.hash.digest128());
                    return Ok(File { path: path.to_owned(), bytes: input.bytes, part_bytes, xxh3 });
                }
                // Older servers store no chunks, and do not report their limit. Smaller parts overwrite those of this attempt.
                Err(ModelError::Store(error))
                    if (is_too_large(&error) || error.has_code(ErrorCode::Disabled)) && part_bytes > PART_BYTES_MIN =>
                {
                    part_bytes = (part_bytes / 2).min(PIECE_BYTES);
                }
                Err(error) => return Err(error),
            }
        }
    }

    /// Stores all parts of a file. `report` gets the number of bytes that were sent so far.
    async fn store_parts(
        &self,
        begun: &Stored,
        key: impl Fn(u64) -> String,
        part_bytes: usize,
        input: &mut Input<'_>,
        report: &mut impl FnMut(u64),
    ) -> Result<(), ModelError> {
        for part in 0.. {
            let mut piece = input.read(part_bytes)?;
            if piece.is_empty() {
                break;
            }
            self.check_not_overtaken(begun).await?;
            if piece.len() < PIECE_BYTES || piece.len() == part_bytes {
                self.client.set(&key(part), piece).await?;
                report(input.bytes);
                continue;
            }
            // With an attribute, older servers refuse the stream at once. Without one, the writer would buffer it for a single SET.
            let options = WriteOptions::default().content_type("application/octet-stream");
            let mut writer = self.client.writer(&key(part), options);
            let mut left = part_bytes;
            while !piece.is_empty() {
                writer.append(&piece).await?;
                report(input.bytes);
                left -= piece.len();
                piece = input.read(left)?;
            }
            writer.commit(Condition::Always).await?;
        }
        Ok(())
    }
}

fn sum(hash: u128) -> String {
    format!("{hash:032x}")
}

pub(crate) fn is_too_large(error: &ClientError) -> bool {
    error.has_code(ErrorCode::TooLarge) || matches!(error, ClientError::Network(NetworkError::RequestTooLarge { .. }))
}
