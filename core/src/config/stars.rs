//! What an unset `[cluster] stars` means: the number that the cluster has, and a default for a new cluster.

use super::ClusterConfig;

/// The stars of a new cluster whose servers all hold everything. More would only divide each batch of writes.
pub(super) const DEFAULT_STARS: u16 = 8;

/// The stars of a new cluster that sets `replicas`. They fill equal disks to 90 % or more, for up to 24 servers.
const SHARDED_STARS: u16 = 64;

/// Whether a loaded configuration has left `stars` unset.
#[derive(Clone, Copy, Debug, Default, Eq)]
pub struct StarsSetting {
    pub(super) is_unset: bool,
}

/// Programs compare configurations by their values: an empty file, and one that lists the defaults, both equal `Config::default()`.
impl PartialEq for StarsSetting {
    fn eq(&self, _: &Self) -> bool {
        true
    }
}

impl ClusterConfig {
    /// Returns the number of stars if the configuration, or a program, has set it.
    pub fn fixed_stars(&self) -> Option<u16> {
        (!self.stars_setting.is_unset || self.stars != DEFAULT_STARS).then_some(self.stars)
    }

    /// Returns the number of stars that a new cluster gets.
    pub fn stars_of_new_cluster(&self) -> u16 {
        self.fixed_stars().unwrap_or(if self.replicas == 0 { DEFAULT_STARS } else { SHARDED_STARS })
    }
}
