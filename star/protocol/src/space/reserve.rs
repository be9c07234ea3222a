//! Writes that may use the reserve: the memory, index entries and disk space that stores keep for freeing space.
//!
//! The reserve limits only what is accepted (see `space`). A member gives a stamped write whatever space it has.

use star_core::{
    error::ErrorCode,
    key::Key,
    message::ResponseBody,
    protocol::Effects,
    store::{NoSpace, Place, Store, StoredEncoding},
};

use crate::{
    context::Context,
    message::{Message, WriteHead},
    replica::Replica,
};

/// The feature level that knows [`USES_RESERVE`].
const LEVEL: u32 = 4;

/// The bit of [`WriteHead::behind`] that marks such a write. The released message cannot gain a field.
pub(crate) const USES_RESERVE: u64 = 1 << 63;

/// Which space a write may use.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Allowance {
    Ordinary,
    Reserve,
}

impl Allowance {
    /// Returns the allowance of a client's write. It gets the reserve only if all servers know it.
    pub(crate) fn granted<S: Store, E: Effects<Message>>(cx: &Context<'_, S, E>, wants_reserve: bool) -> Self {
        let is_known = || cx.shared.cluster.as_ref().is_some_and(|cluster| cluster.level() >= LEVEL);
        if wants_reserve && is_known() { Self::Reserve } else { Self::Ordinary }
    }

    /// Returns the bits to add to [`WriteHead::behind`].
    #[inline]
    pub(crate) fn bits(self) -> u64 {
        if self == Self::Reserve { USES_RESERVE } else { 0 }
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

impl Replica {
    /// Answers [`star_core::message::ObjectRequest::CheckSpace`] from this server's store. The other members are assumed to be alike.
    pub(crate) fn check_space<S: Store, E: Effects<Message>>(
        &self,
        cx: &Context<'_, S, E>,
        value_bytes: u32,
    ) -> ResponseBody {
        self.refuse_service(cx).unwrap_or_else(|| {
            if cx.store.can_spare(value_bytes as usize) {
                return ResponseBody::Done;
            }
            let name = &cx.config.name;
            let text =
                format!("server {name} is full, and its reserve cannot spare {value_bytes} bytes. Delete objects");
            ResponseBody::error(ErrorCode::NoSpace, text)
        })
    }
}

impl WriteHead {
    #[inline]
    pub(crate) fn allowance(&self) -> Allowance {
        if self.behind & USES_RESERVE == 0 { Allowance::Ordinary } else { Allowance::Reserve }
    }

    /// Returns whether a store that has placed this write's value may keep it.
    #[inline]
    pub(crate) fn is_allowed_in(&self, store: &impl Store) -> bool {
        let value_bytes = self.value_bytes as usize;
        match self.allowance() {
            Allowance::Ordinary => store.has_disk_room_for(value_bytes) && store.keeps_reserve(),
            Allowance::Reserve => store.has_reserve_for(value_bytes),
        }
    }
}
