//! The positions of foreign ids. An alias outlives its version by a day, so that a listing can continue behind a deleted marker.

use serde::{Deserialize, Serialize};
use star_client::Expiry;

use crate::{
    error::Result,
    http::text::DAY_MS,
    store::{FormatTwo, Name, Position, Store, position::hash},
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
