//! Compresses bytes with Zstandard, and encrypts them in the format of `age`.

use std::io::{self, Write};

use age::{
    Encryptor,
    pq::{Identity, Recipient},
    secrecy::ExposeSecret,
};

use super::format::Digest;

/// No block or record is longer before its compression.
pub(super) const PLAIN_BYTES_MAX: u64 = 256 << 20;

/// Star writes headers of under 2 KiB. `age` parses a header before it authenticates it, in quadratic time.
const HEADER_BYTES_MAX: usize = 8 << 10;

/// A Zstandard frame.
pub(super) struct Compressed(Vec<u8>);

impl Compressed {
    pub(super) fn of(bytes: &[u8]) -> Self {
        Self(zstd::bulk::compress(bytes, zstd::DEFAULT_COMPRESSION_LEVEL).expect("writes to memory do not fail"))
    }
}

/// A repository's key. Its recipient is as secret as its identity, so nobody else can write a message that it accepts.
pub(super) struct Cipher {
    identity: Identity,
    recipient: Recipient,
    digest_key: [u8; 32],
}

impl Cipher {
    pub(super) fn new(identity: Identity) -> Self {
        let digest_key =
            blake3::derive_key("star backup repository 1 digests", identity.to_string().expose_secret().as_bytes());
        Self { recipient: identity.to_public(), identity, digest_key }
    }

    /// Returns a message that is valid only at the place that `label` names.
    pub(super) fn encrypt(&self, label: &str, bytes: &[u8]) -> Vec<u8> {
        self.encrypt_compressed(label, &Compressed::of(bytes))
    }

    pub(super) fn encrypt_compressed(&self, label: &str, Compressed(compressed): &Compressed) -> Vec<u8> {
        let encrypt = || {
            let encryptor = Encryptor::with_recipients([&self.recipient as _].into_iter()).map_err(io::Error::other)?;
            let mut writer =
                encryptor.wrap_output(Vec::with_capacity(compressed.len() + compressed.len() / 1024 + 1024))?;
            writeln!(writer, "{label}")?;
            writer.write_all(compressed)?;
            writer.finish()
        };
        encrypt().expect("writes to memory do not fail")
    }

    /// Returns `None` if the message is damaged, or belongs to another place or repository.
    pub(super) fn decrypt(&self, label: &str, message: &[u8]) -> Option<Vec<u8>> {
        self.decrypt_up_to(PLAIN_BYTES_MAX, label, message)
    }

    /// Decrypts a message of at most `bytes_max` bytes before its compression. A longer one counts as damaged.
    pub(super) fn decrypt_up_to(&self, bytes_max: u64, label: &str, message: &[u8]) -> Option<Vec<u8>> {
        message.windows(5).take(HEADER_BYTES_MAX).find(|bytes| bytes == b"\n--- ")?;
        let plain = age::decrypt(&self.identity, message).ok()?;
        decompress(plain.strip_prefix(label.as_bytes())?.strip_prefix(b"\n")?, bytes_max)
    }

    /// Returns a hash for which only the key's owner could search a collision.
    pub(super) fn digest(&self, bytes: &[u8]) -> Digest {
        *blake3::keyed_hash(&self.digest_key, bytes).as_bytes().first_chunk().expect("a hash has 32 bytes")
    }
}

pub(super) fn decompress(frame: &[u8], bytes_max: u64) -> Option<Vec<u8>> {
    let size = zstd::zstd_safe::get_frame_content_size(frame).ok()??;
    // A block of a frame has at least three bytes, and yields at most 128 KiB.
    let limit = PLAIN_BYTES_MAX.min(bytes_max).min(frame.len() as u64 * (128 << 10) / 3);
    zstd::bulk::decompress(frame, Some(size).filter(|size| *size <= limit)? as usize).ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_message_is_valid_only_unchanged_at_its_place_with_its_key() {
        let [cipher, other] = [(); 2].map(|()| Cipher::new(Identity::generate()));
        for plain in [Vec::new(), vec![7; 1 << 20]] {
            let message = cipher.encrypt("here", &plain);
            assert!(message.len() < 3000);
            assert_eq!(cipher.decrypt("here", &message), Some(plain.clone()));
            assert_eq!((cipher.decrypt("her", &message), other.decrypt("here", &message)), (None, None));
            assert_ne!(cipher.digest(&plain), other.digest(&plain));
            for at in (0..message.len()).step_by(13) {
                let mut changed = message.clone();
                changed[at] ^= 4;
                assert_eq!((cipher.decrypt("here", &changed), cipher.decrypt("here", &message[..at])), (None, None));
            }
        }
    }
}
