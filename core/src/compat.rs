//! Compatibility with older servers: the features that each has, and the encodings that exist only for their sake.
//!
//! `DESIGN/wire.md` lists both. Other crates have a `compat` module for their own encodings.

mod marker;

pub(crate) use self::marker::is_about_credentials;
pub use self::marker::{Marker, names_setting};
use crate::{
    error::{ErrorCode, Failure},
    view::{ClusterState, ServerRecord},
};

/// Something that only servers from a certain feature level on understand.
///
/// Test for it with [`ServerRecord::supports`] or [`ClusterState::supports`]. No other code compares levels.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Feature {
    /// Repairs journals and values from other servers, and records whether its journal is on a disk.
    Repair,
    /// Follows membership changes of the embedded control plane.
    VoterChanges,
    /// Spreads replicas over zones.
    Zones,
    /// Delays writes for a learner.
    WriteLimit,
    /// Stores attributes, expiry times and chunks.
    Objects,
    /// Answers whether it has space for a write.
    SpaceInquiry,
    /// Merges a damaged snapshot with those of other servers.
    SnapshotRepair,
    /// Proves that it has a star, so that a former member may drop its copy.
    CopyProof,
    /// Lets a write that frees space use the reserve.
    Reserve,
    /// Passes batches along a ring.
    Ring,
    /// Stores the modification times of plain values.
    Times,
    /// Has a key index on disk.
    KeyIndex,
    /// Runs beside gateways that write S3 records in format 2.
    S3Format2,
    /// Plans by the sizes of servers.
    Capacity,
    /// Waits for an absent server before it replaces it.
    Maintenance,
    /// Knows maintenance during which no star is copied.
    NoCopy,
    /// Publishes its free space, and admits moves by that of others.
    MoveSpace,
    /// Reports whether it is a spare.
    Spares,
    /// Plans no star for a witness.
    Witnesses,
    /// Collects the acks of its own writes, and sends the other members a summary.
    AckSummary,
    /// Answers probes, and plans no star for a demoted server.
    Demotion,
    /// Tracks the heartbeats of S3 gateways.
    Gateways,
    /// Follows changes of a client key's rights, its expiry and its second secret, and records its last use.
    KeyChanges,
}

impl Feature {
    /// Returns the lowest level that has this feature. A new feature goes into the last arm, the level of the next release.
    pub const fn level(self) -> u32 {
        match self {
            Self::Repair => 1,
            Self::VoterChanges | Self::Zones | Self::WriteLimit => 2,
            Self::Objects | Self::SpaceInquiry => 3,
            Self::SnapshotRepair
            | Self::CopyProof
            | Self::Reserve
            | Self::Ring
            | Self::Times
            | Self::KeyIndex
            | Self::S3Format2
            | Self::Capacity
            | Self::Maintenance => 4,
            Self::NoCopy
            | Self::MoveSpace
            | Self::Spares
            | Self::Witnesses
            | Self::AckSummary
            | Self::Demotion
            | Self::Gateways
            | Self::KeyChanges => 5,
        }
    }
}

impl ServerRecord {
    /// The feature level of this version. The last release, 0.2.0, has level 4. Raise it after each release.
    pub const LEVEL: u32 = 5;

    /// Returns whether this server has a feature.
    #[inline]
    pub fn supports(&self, feature: Feature) -> bool {
        self.level >= feature.level()
    }
}

impl ClusterState {
    /// The feature level that all servers have: see [`ServerRecord::level`].
    pub fn level(&self) -> u32 {
        self.present().map(|server| server.level).min().unwrap_or_default()
    }

    /// Returns whether the cluster has servers, and all that are not removed have a feature.
    pub fn supports(&self, feature: Feature) -> bool {
        self.level() >= feature.level()
    }
}

impl Failure {
    /// Returns the refusal of a client without a valid key. Clients before 0.1.2 have no TLS, and cannot decode `UNAUTHENTICATED`.
    #[cfg(feature = "server")]
    pub(crate) fn unauthenticated(is_tls: bool, message: String) -> Self {
        Self::new(if is_tls { ErrorCode::Unauthenticated } else { ErrorCode::Disabled }, message)
    }

    /// Returns whether the client has no valid key, or lacks a right. Without TLS, that has the code `DISABLED`, which all releases know.
    pub fn is_access_denied(&self) -> bool {
        match self.code {
            ErrorCode::Disabled => Marker::KeyRequired.is_in(&self.message),
            code => matches!(code, ErrorCode::Unauthenticated | ErrorCode::Forbidden),
        }
    }
}
