//! The names of a bucket's settings.

/// A property of a bucket, or of many of its objects.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Setting {
    /// Whether versioning is enabled or suspended. It cannot be skipped.
    Versioning,
    /// Object lock, with the default retention. It cannot be skipped.
    ObjectLock,
    /// The bucket's tags.
    Tags,
    /// The CORS rules.
    Cors,
    /// The ownership controls, which enable ACLs.
    Ownership,
    /// The ACLs of the bucket and its objects.
    Acl,
    /// The bucket policy.
    Policy,
    /// The public access block.
    PublicAccessBlock,
    /// The lifecycle rules.
    Lifecycle,
    /// The quota of `MinIO` or Star.
    Quota,
    /// Server-side encryption, which Star lacks.
    Encryption,
    /// Event notifications, which Star lacks.
    Notification,
    /// Replication to another server, which Star lacks.
    Replication,
    /// A static website and its redirects, which Star lacks.
    Website,
    /// Access logs, which Star lacks.
    Logging,
    /// The storage classes of objects, which Star lacks.
    StorageClass,
    /// MFA delete, and `MinIO`'s prefixes without versions, which Star lacks.
    VersioningOptions,
    /// The versions of keys that the source serves, but does not list.
    UnlistedVersions,
    /// The deletion of versions at the source. If it is skipped, Star keeps them.
    DeletedVersions,
    /// The deletion of imported versions and buckets in Star. If it is skipped, they are not listed.
    DeletedInStar,
}

impl Setting {
    /// The settings that [`Options::skipped`](crate::Options::skipped) may name.
    pub const OPTIONAL: &[Self] = &[
        Self::Tags,
        Self::Cors,
        Self::Ownership,
        Self::Acl,
        Self::Policy,
        Self::PublicAccessBlock,
        Self::Lifecycle,
        Self::Quota,
        Self::Encryption,
        Self::Notification,
        Self::Replication,
        Self::Website,
        Self::Logging,
        Self::StorageClass,
        Self::VersioningOptions,
        Self::UnlistedVersions,
        Self::DeletedVersions,
        Self::DeletedInStar,
    ];

    /// Returns its name in flags, reports and the bucket's record.
    pub fn name(self) -> &'static str {
        self.names().0
    }

    /// Returns the query parameter of its operations.
    pub(crate) fn subresource(self) -> &'static str {
        self.names().1
    }

    /// Returns the root element of its document.
    pub(crate) fn root(self) -> &'static str {
        self.names().2
    }

    /// Returns whether it can expose or delete the objects that clients have written.
    pub(super) fn affects_all_objects(self) -> bool {
        matches!(self, Self::Ownership | Self::Acl | Self::Policy | Self::Lifecycle)
    }

    /// Returns whether it decides who has access.
    pub(super) fn controls_access(self) -> bool {
        matches!(self, Self::Ownership | Self::Acl | Self::Policy | Self::PublicAccessBlock)
    }

    fn names(self) -> (&'static str, &'static str, &'static str) {
        match self {
            Self::Versioning => ("versioning", "versioning", "VersioningConfiguration"),
            Self::ObjectLock => ("object-lock", "object-lock", "ObjectLockConfiguration"),
            Self::Tags => ("bucket-tags", "tagging", "Tagging"),
            Self::Cors => ("cors", "cors", "CORSConfiguration"),
            Self::Ownership => ("ownership", "ownershipControls", "OwnershipControls"),
            Self::Acl => ("acl", "acl", "AccessControlPolicy"),
            Self::Policy => ("policy", "policy", ""),
            Self::PublicAccessBlock => ("public-access-block", "publicAccessBlock", "PublicAccessBlockConfiguration"),
            Self::Lifecycle => ("lifecycle", "lifecycle", "LifecycleConfiguration"),
            Self::Quota => ("quota", "quota", "Quota"),
            Self::Encryption => ("encryption", "encryption", "ServerSideEncryptionConfiguration"),
            Self::Notification => ("notification", "notification", "NotificationConfiguration"),
            Self::Replication => ("replication", "replication", "ReplicationConfiguration"),
            Self::Website => ("website", "website", "WebsiteConfiguration"),
            Self::Logging => ("logging", "logging", "BucketLoggingStatus"),
            Self::StorageClass => ("storage-class", "", ""),
            Self::VersioningOptions => ("versioning-options", "", ""),
            Self::UnlistedVersions => ("unlisted-versions", "", ""),
            Self::DeletedVersions => ("deleted-versions", "", ""),
            Self::DeletedInStar => ("deleted-in-star", "", ""),
        }
    }
}
