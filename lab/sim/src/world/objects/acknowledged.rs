//! Checks that a shard has every acknowledged object, with all its chunks, after the loss of a disk.

use star_core::{
    ids::{StarId, Version},
    key::Key,
    object::Expiry,
    store::prelude::*,
};

use super::{Objects, ledger::WRITE_NUMBER, stores::with_all_keys};
use crate::{campaign::Star, history::Op};

impl Objects {
    /// Checks the store of a shard's leader against the writes that clients have sent since the time `since`.
    pub(in crate::world) fn check_acknowledged(&self, node: &Star, star: StarId, since: u64) -> Result<(), String> {
        let keys = self.ledger.keys.iter().enumerate().filter(|(_, key)| key.star(node.config().stars) == star);
        with_all_keys(node, |node| {
            for (index, key) in keys {
                let acknowledged = self.last_acknowledged(key, since);
                let stored = node.store().look_up(key).0;
                if stored.map_or_else(|| !self.may_be_absent(index, acknowledged), |stored| stored < acknowledged) {
                    return Err(format!(
                        "version {acknowledged} of {key} was acknowledged, and the shard has {stored:?}"
                    ));
                }
                self.check_chunks(node, key, star)?;
            }
            Ok(())
        })
    }

    fn last_acknowledged(&self, key: &Key, since: u64) -> Version {
        let records = self.ledger.records.iter().filter(|record| record.key == key.as_str() && record.call >= since);
        let writes = records.filter(|record| record.ok && record.op != Op::Read);
        writes.filter_map(|record| record.version).max().unwrap_or_default()
    }

    /// Returns whether a delete or an expiry may be the last write of a key.
    fn may_be_absent(&self, key: usize, acknowledged: Version) -> bool {
        let is_late = |version: Option<Version>| version.is_none_or(|version| version >= acknowledged);
        let records = self.ledger.records.iter().filter(|record| record.key == self.ledger.keys[key].as_str());
        let mut deletes = records.filter(|record| record.op == Op::Delete);
        let mut writes = self.ledger.writes.iter().filter(|write| write.key == key && write.called.is_some());
        acknowledged == Version(0)
            || deletes.any(|record| record.ret.is_none() || (record.ok && record.version >= Some(acknowledged)))
            || writes.any(|write| write.expiry != Expiry::Never && is_late(write.version))
            || self.clients.iter().any(|client| client.is_deleting(key))
    }

    fn check_chunks(&self, node: &Star, key: &Key, star: StarId) -> Result<(), String> {
        let Some(info) = node.store().header_of(key).map(|header| header.info()) else { return Ok(()) };
        let Some(number) = info.attributes.metadata.get(WRITE_NUMBER) else { return Ok(()) };
        let number: usize = number.parse().map_err(|_| format!("{key} has metadata that no client wrote"))?;
        for (part, bytes) in self.ledger.writes[number].chunks(0..info.size) {
            let chunk = part.run.chunk_key(part.index, star, node.config().stars);
            if !node.store().objects().any(|(key, _, value)| *key == chunk && *value == bytes[..]) {
                return Err(format!("{key} lacks {part:?} of write {number}"));
            }
        }
        Ok(())
    }
}
