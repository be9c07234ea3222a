//! The secret that encrypts a cluster's documents about client keys.

use base64::{Engine, engine::general_purpose::STANDARD};
use ring::{
    aead::{Aad, CHACHA20_POLY1305, LessSafeKey, NONCE_LEN, Nonce, UnboundKey},
    hmac,
    rand::SystemRandom,
};

use super::{Secret, certificates::fingerprint};
use crate::hex::hex;

pub(super) fn random<const N: usize>() -> [u8; N]
where
    [u8; N]: ring::rand::RandomlyConstructable,
{
    ring::rand::generate(&SystemRandom::new()).expect("the system has random numbers").expose()
}

/// The secret that encrypts a cluster's client keys.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ClusterSecret(Secret);

impl ClusterSecret {
    /// Returns a random secret of 256 bits.
    pub fn generate() -> Self {
        Self(Secret::new(hex(&random::<32>())))
    }

    /// Parses 64 hexadecimal digits.
    pub fn from_text(text: &str) -> Option<Self> {
        let text = text.trim();
        (text.len() == 64 && text.bytes().all(|byte| byte.is_ascii_hexdigit())).then(|| Self(Secret::new(text)))
    }

    /// Returns the content of its file.
    pub fn to_text(&self) -> String {
        format!("{}\n", self.0.expose())
    }

    fn derive(&self, label: &str) -> hmac::Tag {
        hmac::sign(&hmac::Key::new(hmac::HMAC_SHA256, self.0.expose().as_bytes()), label.as_bytes())
    }

    pub(super) fn fingerprint(&self) -> String {
        fingerprint(self.derive("fingerprint").as_ref())
    }

    fn cipher(&self) -> LessSafeKey {
        LessSafeKey::new(UnboundKey::new(&CHACHA20_POLY1305, self.derive("keys").as_ref()).expect("a key of 256 bits"))
    }

    /// Returns a random nonce and the encrypted text, in base64.
    pub(super) fn encrypt(&self, mut text: Vec<u8>, associated_data: &[u8]) -> String {
        let nonce: [u8; NONCE_LEN] = *random::<16>().first_chunk().expect("a nonce is shorter");
        self.cipher()
            .seal_in_place_append_tag(Nonce::assume_unique_for_key(nonce), Aad::from(associated_data), &mut text)
            .expect("a short text");
        STANDARD.encode([&nonce[..], &text].concat())
    }

    /// Returns `None` unless this secret has encrypted it with the same associated data.
    pub(super) fn decrypt(&self, encoded: &[u8], associated_data: &[u8]) -> Option<Vec<u8>> {
        let mut bytes = STANDARD.decode(encoded).ok()?;
        let (nonce, encrypted) = bytes.split_first_chunk_mut::<NONCE_LEN>()?;
        let nonce = Nonce::assume_unique_for_key(*nonce);
        Some(self.cipher().open_in_place(nonce, Aad::from(associated_data), encrypted).ok()?.to_vec())
    }
}
