//! Writes and reads the files of models. A long file has several parts, which spread over the stars.

use std::io::Read;

use bytes::Bytes;
use star_client::{ClientError, Condition, ErrorCode, WriteOptions};
use xxhash_rust::xxh3::{Xxh3, xxh3_128};

use crate::{
    ModelError, Models, Pushed, Stored,
    record::{File, part_key},
    source::Content,
};

/// The length of a part, unless the cluster's limit for a value is lower.
const PART_BYTES_MAX: usize = 64 << 20;
/// The unit in which a file is read. A part up to this size is a plain value.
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

    /// Stores a file of a push. `progress` gets the length of each piece that was sent.
    pub(crate) async fn store_file(
        &self,
        begun: &Stored,
        push: &str,
        number: usize,
        path: &str,
        content: &Content,
        progress: &mut impl FnMut(u64),
    ) -> Result<File, ModelError> {
        let part_bytes = self.client.value_bytes_max().min(PART_BYTES_MAX);
        let mut input = Input { content, reader: content.open()?, bytes: 0, hash: Xxh3::new() };
        for part in 0.. {
            let mut piece = input.read(part_bytes)?;
            if piece.is_empty() {
                break;
            }
            self.check_not_overtaken(begun).await?;
            let key = part_key(&begun.name, push, number, part);
            if piece.len() < PIECE_BYTES || piece.len() == part_bytes {
                self.client.set(&key, piece.clone()).await?;
                progress(piece.len() as u64);
                continue;
            }
            let mut writer = self.client.writer(&key, WriteOptions::default());
            let mut left = part_bytes;
            while !piece.is_empty() {
                writer.append(&piece).await?;
                progress(piece.len() as u64);
                left -= piece.len();
                piece = input.read(left)?;
            }
            writer.commit(Condition::Always).await?;
        }
        Ok(File { path: path.to_owned(), bytes: input.bytes, part_bytes, xxh3: sum(input.hash.digest128()) })
    }
}

fn sum(hash: u128) -> String {
    format!("{hash:032x}")
}
