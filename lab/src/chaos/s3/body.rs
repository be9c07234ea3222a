//! Bodies whose content follows from their id, so that a reader can verify every byte.

use star_history::random::Random;

use super::history::BodyId;

/// Above this size, an object is stored in chunks.
const CHUNK_BYTES: u64 = 4 << 20;
/// A prime, so that the chunks of a body differ.
const PATTERN_BYTES: usize = 251;

pub(super) fn id(number: u64, is_large: bool) -> BodyId {
    number * 2 + u64::from(is_large)
}

pub(super) fn is_large(id: BodyId) -> bool {
    id % 2 == 1
}

pub(super) fn generate(id: BodyId) -> Vec<u8> {
    let mut random = Random::new(id);
    let length = random.between(8, 2048) + if is_large(id) { CHUNK_BYTES + random.below(1 << 18) } else { 0 };
    let mut pattern = id.to_le_bytes().to_vec();
    pattern.resize_with(PATTERN_BYTES, || random.next_u64() as u8);
    let mut body = pattern.repeat((length as usize).div_ceil(PATTERN_BYTES));
    body.truncate(length as usize);
    body
}

/// Returns the id of a body, or `None` if it is truncated or corrupt.
pub(super) fn identify(body: &[u8]) -> Option<BodyId> {
    Some(BodyId::from_le_bytes(*body.first_chunk()?)).filter(|id| generate(*id) == body)
}
