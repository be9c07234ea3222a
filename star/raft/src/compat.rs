//! Compatibility with the snapshots and stores of members before 0.1.2.

use std::time::Duration;

use crate::{
    options::{Member, group_number},
    replica::{Content, Extension},
    store::{Identity, Kept, decoded, encoded},
    types::{Site, StoreId},
};

/// The longest lease that is tried for a store of an older release.
const TTL_MS_MAX: u64 = 600_000;

impl Content {
    /// Appends the extension, if there is one. So older releases read exactly the snapshots without it.
    pub(crate) fn encode(&self) -> Vec<u8> {
        self.extension.as_ref().map_or_else(|| encoded(self), |extension| encoded(&(self, extension)))
    }

    pub(crate) fn decode(bytes: &[u8]) -> Result<Self, String> {
        match decoded::<(Self, Extension)>(bytes) {
            Ok((mut content, extension)) => {
                content.extension = Some(extension);
                Ok(content)
            }
            Err(_) => decoded(bytes),
        }
    }
}

/// Older releases stored only the hash of the configuration. Their members never changed, so only the lease is unknown.
pub(crate) fn identity_of_older_release(
    cluster: &str,
    group: u64,
    sites: &[(StoreId, Site)],
    snapshot: Option<&Kept>,
) -> Option<Identity> {
    let members: Vec<_> = sites.iter().map(|(_, site)| Member::new(&site.name, &site.addr)).collect();
    let of_snapshot = snapshot.and_then(|(_, content)| Content::decode(content).ok()).map(|content| content.ttl_max());
    let mut ttls = of_snapshot.into_iter().chain((1..=TTL_MS_MAX).map(Duration::from_millis));
    let ttl_max = ttls.find(|ttl| group_number(cluster, &members, *ttl) == group)?;
    Some(Identity { cluster: cluster.to_owned(), group, ttl_max })
}
