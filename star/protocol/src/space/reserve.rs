//! Writes that may use the reserve: the memory, index entries and disk space that stores keep for freeing space.
//!
//! The reserve limits only what is accepted (see `space`). A member gives a stamped write whatever space it has.

use star_core::{
    key::Key,
    store::{NoSpace, Place, Store, StoredEncoding},
};

/// Which space a write may use.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Allowance {
    Ordinary,
    Reserve,
}

impl Allowance {
    /// Returns the allowance of a write.
    #[inline]
    pub(crate) fn new(uses_reserve: bool) -> Self {
        if uses_reserve { Self::Reserve } else { Self::Ordinary }
    }

    /// After `refusal`, places a value in the reserve if that is allowed. `bytes` are its first ones.
    #[cold]
    pub(crate) fn place_after(
        self,
        refusal: NoSpace,
        store: &mut impl Store,
        (key, encoding, value_bytes): (&Key, StoredEncoding, usize),
        bytes: &[u8],
    ) -> Result<Place, NoSpace> {
        if self == Self::Ordinary {
            return Err(refusal);
        }
        let place = store.place_in_reserve(key, encoding, value_bytes)?;
        store.fill(place, 0, bytes);
        Ok(place)
    }
}
