//! Collects a run's blobs in packs, and uploads those in the background.

use std::{
    collections::VecDeque,
    panic::resume_unwind,
    thread::{self, JoinHandle},
};

use super::{
    Repository, Result, RunId,
    format::{Blob, Digest, PACK_BLOBS_MAX, PackId},
    pack::PackBuilder,
};

/// Smaller blobs share a block, which compresses better. A flipped bit costs a whole block.
const BLOCK_BYTES: usize = 256 << 10;
const UPLOADS_IN_FLIGHT: usize = 2;

/// A sequence of packs. The two copies of a manifest have one each, so that no damaged file has both.
#[derive(Clone, Copy)]
enum Stream {
    Values,
    Manifest,
    ManifestCopy,
}

impl Stream {
    fn pack_bytes(self) -> usize {
        match self {
            Self::Values => 16 << 20,
            Self::Manifest | Self::ManifestCopy => 4 << 20,
        }
    }
}

struct OpenPack {
    builder: PackBuilder,
    blobs: u32,
    /// The blobs of the next block, and their lengths.
    plain: Vec<u8>,
    lengths: Vec<u32>,
}

/// After an error, some blobs that it has returned do not exist. All later calls of [`Self::flush_values`] then return `false`.
pub(super) struct PackWriter {
    repository: Repository,
    run: RunId,
    next_number: u32,
    open: [Option<OpenPack>; 3],
    uploads: VecDeque<JoinHandle<Result<()>>>,
    has_failed: bool,
    pub(super) sent_bytes: u64,
}

impl PackWriter {
    pub(super) fn new(repository: Repository, run: RunId) -> Self {
        Self {
            repository,
            run,
            next_number: 0,
            open: [None, None, None],
            uploads: VecDeque::new(),
            has_failed: false,
            sent_bytes: 0,
        }
    }

    pub(super) fn add_value(&mut self, bytes: &[u8], digest: Digest) -> Result<Blob> {
        self.add(Stream::Values, bytes, digest, bytes.len() >= BLOCK_BYTES)
    }

    /// Stores a part of a manifest twice.
    pub(super) fn add_manifest(&mut self, bytes: &[u8]) -> Result<[Blob; 2]> {
        let digest = self.repository.cipher.digest(bytes);
        Ok([self.add(Stream::Manifest, bytes, digest, true)?, self.add(Stream::ManifestCopy, bytes, digest, true)?])
    }

    /// Waits until the blobs of all values are stored, and returns whether they are.
    pub(super) fn flush_values(&mut self) -> Result<bool> {
        if !self.has_failed {
            self.upload(Stream::Values)?;
            self.wait_for_uploads(0)?;
        }
        Ok(!self.has_failed)
    }

    /// Waits until all blobs are stored.
    pub(super) fn flush(&mut self) -> Result<()> {
        [Stream::Values, Stream::Manifest, Stream::ManifestCopy]
            .into_iter()
            .try_for_each(|stream| self.upload(stream))?;
        self.wait_for_uploads(0)
    }

    fn add(&mut self, stream: Stream, bytes: &[u8], digest: Digest, is_alone: bool) -> Result<Blob> {
        let cipher = &self.repository.cipher;
        let pack = self.open[stream as usize].get_or_insert_with(|| {
            let builder = PackBuilder::new(PackId { run: self.run, number: self.next_number });
            self.next_number += 1;
            OpenPack { builder, blobs: 0, plain: Vec::new(), lengths: Vec::new() }
        });
        let blob = Blob { pack: pack.builder.id, number: pack.blobs, digest };
        pack.blobs += 1;
        if is_alone {
            pack.end_block(&self.repository);
            pack.builder.add_block(cipher, bytes, vec![bytes.len() as u32]);
        } else {
            pack.plain.extend_from_slice(bytes);
            pack.lengths.push(bytes.len() as u32);
            if pack.plain.len() >= BLOCK_BYTES {
                pack.end_block(&self.repository);
            }
        }
        if pack.builder.stored_bytes >= stream.pack_bytes() || pack.blobs == PACK_BLOBS_MAX {
            self.upload(stream)?;
        }
        Ok(blob)
    }

    fn upload(&mut self, stream: Stream) -> Result<()> {
        let Some(mut pack) = self.open[stream as usize].take() else { return Ok(()) };
        pack.end_block(&self.repository);
        self.wait_for_uploads(UPLOADS_IN_FLIGHT - 1)?;
        let (name, bytes) = pack.builder.finish(&self.repository.cipher);
        self.sent_bytes += name.size;
        let repository = self.repository.clone();
        self.uploads.push_back(thread::spawn(move || Ok(repository.storage.put(&name.to_string(), bytes)?)));
        Ok(())
    }

    /// Waits until at most `count` uploads are in flight.
    fn wait_for_uploads(&mut self, count: usize) -> Result<()> {
        while self.uploads.len() > count
            && let Some(upload) = self.uploads.pop_front()
        {
            upload.join().unwrap_or_else(|panic| resume_unwind(panic)).inspect_err(|_| self.has_failed = true)?;
        }
        Ok(())
    }
}

impl OpenPack {
    fn end_block(&mut self, repository: &Repository) {
        if !self.lengths.is_empty() {
            self.builder.add_block(&repository.cipher, &self.plain, std::mem::take(&mut self.lengths));
            self.plain.clear();
        }
    }
}
