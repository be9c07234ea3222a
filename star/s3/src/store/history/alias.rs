//! The positions of foreign ids. An alias outlives its version by a day, so that a listing can continue behind a deleted marker.

use serde::{Deserialize, Serialize};
use star_client::{Condition, Expiry};
use star_core::{Clock, planted::is_planted};

use super::History;
use crate::{
    error::{Code, Result},
    http::text::DAY_MS,
    store::{Entry, FormatTwo, NULL_VERSION, Name, Position, Space, Store, encode, object::is_default, position::hash},
};

#[derive(Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct Alias {
    format: FormatTwo,
    pub(super) position: Position,
    /// After a delete from a list, whose positions may shift: the id of the next older entry.
    #[serde(default, skip_serializing_if = "is_default")]
    older_id: Option<String>,
}

impl Alias {
    pub(super) fn at(position: Position) -> Self {
        Self { format: FormatTwo, position, older_id: None }
    }

    pub(super) fn expiry_after_delete() -> Expiry {
        Expiry::AtMs(Clock.unix_ms() + DAY_MS)
    }
}

impl Store {
    pub(super) fn alias_key(&self, name: &Name, id: &str) -> Result<String> {
        Ok(self.client.colocated_key(name.alias(&format!("{:032x}", hash(id))), name.as_str())?)
    }

    pub(super) async fn alias(&self, name: &Name, id: &str) -> Result<Option<Alias>> {
        Ok(self.read_record(&self.alias_key(name, id)?).await?.map(|(_, alias)| alias))
    }
}

impl History<'_> {
    /// Returns the `version-id-marker` by which a listing continues below an entry.
    pub(in crate::store) fn marker_for(&self, entry: &Entry) -> String {
        // A write moves the id `null` to the top, and a native write leaves nothing of an unrecorded id.
        let is_unstable = entry.id == NULL_VERSION || self.unrecorded.as_ref() == Some(entry);
        // The next page of a list may go to a gateway of 0.1.2, which knows only the ids of versions.
        if !is_unstable || self.is_list() || self.count() == 1 {
            return entry.id.clone();
        }
        // The position of an unrecorded entry differs between reads.
        self.record.newest().map_or(Position::MIN, |newest| newest.position.just_above()).min(entry.position).id()
    }

    /// Returns the position below which a listing continues. The marker's version may be deleted.
    pub(in crate::store) async fn position_of_marker(&self, id: &str) -> Result<Position> {
        if let Some(entry) = self.find(id).await? {
            return Ok(entry.position);
        }
        if is_planted("restart-listing") {
            return Ok(Position::MAX);
        }
        if let Some(Alias { position, older_id, .. }) = self.store.alias(self.name, id).await? {
            let older = match older_id {
                Some(id) => self.find(&id).await?,
                None => None,
            };
            return Ok(older.map_or(position, |older| older.position.just_above()));
        }
        // Without an alias, `null` was the key's only version.
        let is_last = id == NULL_VERSION && !self.is_list() || self.record.count() == 0;
        Position::of_id(id).or(is_last.then_some(Position::MIN)).ok_or_else(|| {
            Code::InvalidArgument
                .because("the version in version-id-marker is unknown. List the key again from its start")
        })
    }

    /// Writes the aliases of foreign ids that are about to be deleted from a list. `kept` is the new list.
    pub(super) async fn retire_from_list(&self, deleted: &[&Entry], kept: &[Entry]) -> Result<()> {
        let retire = async |entry: &Entry| -> Result<()> {
            let key = self.store.alias_key(self.name, &entry.id)?;
            let expected = self.store.client.stat(&key).await?.unwrap_or_default().version;
            // After a migration, the alias of an existing version must not be replaced.
            if self.is_current().await? {
                let older = kept.iter().rfind(|older| older.position < entry.position);
                let position = older.map_or(Position::MIN, |older| older.position.just_above());
                let alias = Alias { older_id: older.map(|older| older.id.clone()), ..Alias::at(position) };
                let mut options = Space::Reserve.record_options();
                options.expiry = Alias::expiry_after_delete();
                self.store.client.put(&key, encode(&alias), options, Condition::IfVersion(expected)).await?;
            }
            Ok(())
        };
        let foreign = deleted.iter().filter(|entry| entry.has_foreign_id() && !kept.is_empty());
        futures_util::future::try_join_all(foreign.map(|entry| retire(entry))).await.map(drop)
    }
}
