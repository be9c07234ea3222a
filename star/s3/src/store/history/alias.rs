//! The positions of foreign ids. An alias outlives its version by a day, so that a listing can continue behind a deleted marker.

use serde::{Deserialize, Serialize};
use star_client::Expiry;
use star_core::planted::is_planted;

use super::History;
use crate::{
    error::{Code, Result},
    http::text::DAY_MS,
    store::{Entry, FormatTwo, NULL_VERSION, Name, Position, Store, migrate, position::hash},
};

#[derive(Debug, Serialize, Deserialize)]
pub(super) struct Alias {
    format: FormatTwo,
    position: Position,
}

impl Alias {
    pub(super) fn at(position: Position) -> Self {
        Self { format: FormatTwo, position }
    }

    pub(super) fn expiry_after_delete(now_ms: u64) -> Expiry {
        Expiry::AtMs(now_ms + DAY_MS)
    }
}

impl Store {
    pub(in crate::store) fn alias_key(&self, name: &Name, id: &str) -> Result<String> {
        Ok(self.client.colocated_key(name.alias(&format!("{:032x}", hash(id))), name.as_str())?)
    }

    pub(super) async fn alias(&self, name: &Name, id: &str) -> Result<Option<Position>> {
        Ok(self.read_record::<Alias>(&self.alias_key(name, id)?).await?.map(|(_, alias)| alias.position))
    }
}

impl History<'_> {
    /// Returns the `version-id-marker` by which a listing continues below an entry.
    pub(in crate::store) fn marker_for(&self, entry: &Entry) -> String {
        // A write moves the id `null` to the top, and a native write leaves nothing of an unrecorded id.
        let is_unstable = entry.id == NULL_VERSION || self.unrecorded.as_ref() == Some(entry);
        if !is_unstable || self.count() == 1 {
            return entry.id.clone();
        }
        // The position of an unrecorded entry differs between reads.
        self.newest_recorded().map_or(Position::MIN, |newest| newest.position.just_above()).min(entry.position).id()
    }

    /// Returns the position below which a listing continues. The marker's version may be deleted.
    pub(in crate::store) async fn position_of_marker(&self, id: &str) -> Result<Position> {
        if let Some(entry) = self.find(id).await? {
            return Ok(entry.position);
        }
        if is_planted("restart-listing") {
            return Ok(Position::MAX);
        }
        if let Some((_, position)) = self.head.inline.retired().iter().find(|(retired, _)| retired == id) {
            return Ok(*position);
        }
        if let Some(position) = self.store.alias(self.name, id).await? {
            return Ok(Box::pin(migrate::position_of_deleted(self, self.store, id)).await?.unwrap_or(position));
        }
        // Without an alias, `null` was the key's only version.
        let is_last = id == NULL_VERSION && self.head.inline.is_empty() || self.head.count == 0;
        Position::of_id(id).or(is_last.then_some(Position::MIN)).ok_or_else(|| {
            Code::InvalidArgument
                .because("the version in version-id-marker is unknown. List the key again from its start")
        })
    }
}
