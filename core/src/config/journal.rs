//! The section `[journal]`.

use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};

use super::units;

/// `[journal]`: what of a server outlives its machine's memory.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct JournalConfig {
    /// When a write comes to the disk.
    pub sync: SyncMode,
    /// The journals are in `<directory>/<cluster>/<server>`. Empty: in `journal` in the directory of `[service]`.
    pub directory: PathBuf,
    /// Whether the journals are where they would be without any setting. [`super::Config::locate`] sets it.
    #[serde(skip)]
    pub has_default_directory: bool,
    /// Directories on further disks for large values. A start adds those that the journal has never had.
    pub data_directories: Vec<PathBuf>,
    /// The size by which the server gets its share of the stars. 0 is the size of the disks that take its values.
    #[serde(deserialize_with = "units::bytes")]
    pub capacity_bytes: u64,
    /// How fast the scrubber reads the journal to find damage. 0 turns it off.
    #[serde(deserialize_with = "units::bytes")]
    pub scrub_bytes_per_second: u64,
    /// The time within which the scrubber checks every value. The default rate rises as far as that needs. 0 for no limit.
    #[serde(deserialize_with = "units::milliseconds")]
    pub scrub_period_ms: u64,
}

impl Default for JournalConfig {
    fn default() -> Self {
        Self {
            sync: SyncMode::default(),
            directory: PathBuf::new(),
            has_default_directory: false,
            data_directories: Vec::new(),
            capacity_bytes: 0,
            scrub_bytes_per_second: 8 << 20,
            scrub_period_ms: 30 * 86_400_000,
        }
    }
}

/// Returns whether a path is on a memory file system, or would be created on one.
pub fn is_in_memory(path: &Path) -> bool {
    const TMPFS: u32 = 0x0102_1994;
    const RAMFS: u32 = 0x8584_58f6;
    let found = path.ancestors().find_map(|known| rustix::fs::statfs(known).ok());
    found.is_some_and(|found| matches!(found.f_type as u32, TMPFS | RAMFS))
}

/// When a write comes to the disks of the members.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum SyncMode {
    /// [`Self::Always`] in the programs `star` and `service_manager` ([`super::Config::locate`]), [`Self::Off`] in others.
    #[default]
    Auto,
    /// Never: there is no journal.
    Off,
    /// Within a tenth of a second after it is acknowledged. Until then it outlives all processes, but not a failure of all machines.
    Soon,
    /// Before it is acknowledged.
    Always,
}
