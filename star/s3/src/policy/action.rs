//! The actions that policies name, and the right of a client key that allows each.
//!
//! The actions of Amazon S3 and of `MinIO` that Star lacks are listed too. They tell a statement without effect from a typing error.

use std::sync::LazyLock;

use star_core::{
    planted::is_planted,
    security::{Pattern, Rights, Verb},
};

/// What a client key needs for an action.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Right {
    /// Any right on some object of the bucket.
    Any,
    /// To read some object of the bucket.
    List,
    /// This verb on the object, or on the whole bucket.
    To(Verb),
    /// To read or to add the object.
    ReadOrAdd,
    /// `--write` on the whole bucket.
    Configure,
    /// `--manage`: the settings that publish or lock the bucket.
    Manage,
    Admin,
}

impl Right {
    /// Returns whether `rights` have it on `name`, which is `bucket/key` or `bucket`.
    pub(crate) fn is_held(self, rights: &Rights, name: &str) -> bool {
        if !name.contains('/') {
            return self.is_held(rights, &format!("{name}/"));
        }
        match self {
            Self::Any => rights.has_any_under(name),
            Self::List => !rights.readable_under(name).is_empty(),
            Self::To(verb) => rights.allows(verb, name),
            Self::ReadOrAdd => rights.may_read(name) || rights.allows(Verb::Add, name),
            Self::Configure => rights.may_write(name),
            Self::Manage => rights.may_manage(name) || is_planted("write-manages") && rights.may_write(name),
            Self::Admin => rights.admin,
        }
    }
}

const READ: Right = Right::To(Verb::Read);
const ADD: Right = Right::To(Verb::Add);
const OVERWRITE: Right = Right::To(Verb::Overwrite);
const DELETE: Right = Right::To(Verb::Delete);

macro_rules! actions {
    (objects { $($object:ident: $object_right:expr,)* } buckets { $($bucket:ident: $bucket_right:expr,)* }) => {
        /// An action. A variant's name follows `s3:` in policies.
        #[derive(Clone, Copy, Debug, PartialEq, Eq)]
        pub(crate) enum Action {
            $($object,)*
            $($bucket,)*
        }

        impl Action {
            pub(crate) const ALL: &[Self] = &[$(Self::$object,)* $(Self::$bucket,)*];

            /// Returns whether its resource is an object. Otherwise it is a bucket.
            pub(crate) fn is_on_object(self) -> bool {
                matches!(self, $(Self::$object)|*)
            }

            pub(crate) fn right(self) -> Right {
                match self {
                    $(Self::$object => $object_right,)*
                    $(Self::$bucket => $bucket_right,)*
                }
            }
        }
    };
}

actions! {
    objects {
        AbortMultipartUpload: ADD,
        BypassGovernanceRetention: Right::Admin,
        DeleteObject: DELETE,
        DeleteObjectTagging: OVERWRITE,
        DeleteObjectVersion: DELETE,
        DeleteObjectVersionTagging: OVERWRITE,
        GetObject: READ,
        GetObjectAcl: READ,
        GetObjectAttributes: READ,
        GetObjectLegalHold: READ,
        GetObjectRetention: READ,
        GetObjectTagging: READ,
        GetObjectVersion: READ,
        GetObjectVersionAcl: READ,
        GetObjectVersionAttributes: READ,
        GetObjectVersionTagging: READ,
        ListMultipartUploadParts: Right::ReadOrAdd,
        PutObject: ADD,
        PutObjectAcl: OVERWRITE,
        PutObjectLegalHold: OVERWRITE,
        PutObjectRetention: OVERWRITE,
        PutObjectTagging: OVERWRITE,
        PutObjectVersionAcl: OVERWRITE,
        PutObjectVersionTagging: OVERWRITE,
    }
    buckets {
        CreateBucket: Right::Configure,
        DeleteBucket: Right::Configure,
        DeleteBucketPolicy: Right::Manage,
        GetAccelerateConfiguration: READ,
        GetAnalyticsConfiguration: READ,
        GetBucketAbac: READ,
        GetBucketAcl: READ,
        GetBucketCORS: READ,
        GetBucketLocation: Right::Any,
        GetBucketLogging: READ,
        GetBucketMetadataTableConfiguration: READ,
        GetBucketNotification: READ,
        GetBucketObjectLockConfiguration: Right::Any,
        GetBucketOwnershipControls: READ,
        GetBucketPolicy: READ,
        GetBucketPolicyStatus: READ,
        GetBucketPublicAccessBlock: READ,
        GetBucketQuota: READ,
        GetBucketRequestPayment: READ,
        GetBucketTagging: READ,
        GetBucketVersioning: Right::Any,
        GetBucketWebsite: READ,
        GetEncryptionConfiguration: READ,
        GetIntelligentTieringConfiguration: READ,
        GetInventoryConfiguration: READ,
        GetLifecycleConfiguration: READ,
        GetMetricsConfiguration: READ,
        GetReplicationConfiguration: READ,
        ListAllMyBuckets: Right::Any,
        ListBucket: Right::List,
        ListBucketMultipartUploads: Right::List,
        ListBucketVersions: Right::List,
        ListenBucketNotification: Right::List,
        PutBucketAcl: Right::Manage,
        PutBucketCORS: Right::Configure,
        PutBucketNotification: Right::Manage,
        PutBucketObjectLockConfiguration: Right::Manage,
        PutBucketOwnershipControls: Right::Manage,
        PutBucketPolicy: Right::Manage,
        PutBucketPublicAccessBlock: Right::Manage,
        PutBucketQuota: Right::Admin,
        PutBucketTagging: Right::Configure,
        PutBucketVersioning: Right::Configure,
        PutEncryptionConfiguration: Right::Configure,
        PutLifecycleConfiguration: Right::Configure,
    }
}

impl Action {
    /// The actions that have another name if the request names a version.
    const VERSIONED: [(Self, Self); 9] = [
        (Self::DeleteObject, Self::DeleteObjectVersion),
        (Self::DeleteObjectTagging, Self::DeleteObjectVersionTagging),
        (Self::GetObject, Self::GetObjectVersion),
        (Self::GetObjectAcl, Self::GetObjectVersionAcl),
        (Self::GetObjectAttributes, Self::GetObjectVersionAttributes),
        (Self::GetObjectTagging, Self::GetObjectVersionTagging),
        (Self::ListBucket, Self::ListBucketVersions),
        (Self::PutObjectAcl, Self::PutObjectVersionAcl),
        (Self::PutObjectTagging, Self::PutObjectVersionTagging),
    ];

    /// Returns the action of a request that may name a version.
    pub(crate) fn on_version(self, version_id: Option<&str>) -> Self {
        let versioned = version_id.and_then(|_| Self::VERSIONED.into_iter().find(|(plain, _)| *plain == self));
        versioned.map_or(self, |(_, versioned)| versioned)
    }

    pub(crate) fn is_listing(self) -> bool {
        self.right() == Right::List && self != Self::ListenBucketNotification
    }

    /// Returns whether stored policies may name it in statements that were never checked, because it had no operation then.
    pub(super) fn may_be_unchecked(self) -> bool {
        matches!(
            self,
            Self::GetAccelerateConfiguration
                | Self::GetAnalyticsConfiguration
                | Self::GetBucketAbac
                | Self::GetBucketLogging
                | Self::GetBucketMetadataTableConfiguration
                | Self::GetBucketNotification
                | Self::GetBucketRequestPayment
                | Self::GetBucketWebsite
                | Self::GetIntelligentTieringConfiguration
                | Self::GetInventoryConfiguration
                | Self::GetMetricsConfiguration
                | Self::GetReplicationConfiguration
                | Self::ListenBucketNotification
                | Self::PutBucketNotification
        )
    }

    pub(crate) fn is_read(self) -> bool {
        matches!(self.right(), Right::Any | Right::List | Right::ReadOrAdd | READ)
    }

    /// Returns whether its operations read the tags of the version that they return or change.
    pub(super) fn reads_tags(self) -> bool {
        let has_no_version = matches!(
            self,
            Self::AbortMultipartUpload | Self::BypassGovernanceRetention | Self::ListMultipartUploadParts
        );
        self.is_on_object() && !self.replaces_or_deletes() && !has_no_version
    }

    /// Returns whether it can remove an object without reading its tags.
    pub(super) fn replaces_or_deletes(self) -> bool {
        matches!(self, Self::DeleteObject | Self::DeleteObjectVersion | Self::PutObject)
    }

    /// Returns whether its requests can carry tags or a lock.
    pub(super) fn sets_labels(self) -> bool {
        matches!(
            self,
            Self::PutObject
                | Self::PutObjectLegalHold
                | Self::PutObjectRetention
                | Self::PutObjectTagging
                | Self::PutObjectVersionTagging
        )
    }

    /// Returns whether it manages the bucket's policy. No policy denies that to an admin key.
    pub(crate) fn manages_policy(self) -> bool {
        matches!(self, Self::GetBucketPolicy | Self::PutBucketPolicy | Self::DeleteBucketPolicy)
    }

    /// Returns whether a bucket's policy can allow it. The others decide who has access, so they need a client key's own right.
    pub(crate) fn is_grantable(self) -> bool {
        let decides_access = matches!(
            self,
            Self::CreateBucket
                | Self::DeleteBucketPolicy
                | Self::ListAllMyBuckets
                | Self::PutBucketAcl
                | Self::PutBucketNotification
                | Self::PutBucketOwnershipControls
                | Self::PutBucketPolicy
                | Self::PutBucketPublicAccessBlock
        );
        // A scan of the bucket takes long.
        !decides_access && self.right() != Right::Admin && self != Self::GetBucketQuota
    }
}

/// A set of actions.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Actions(u128);

const _: () = assert!(Action::ALL.len() <= u128::BITS as usize);

impl Actions {
    /// Returns the actions whose names match a pattern such as `s3:Get*`, in any case.
    pub(super) fn named(text: &str) -> Self {
        static NAMES: LazyLock<Vec<String>> =
            LazyLock::new(|| Action::ALL.iter().map(|action| format!("s3:{action:?}").to_ascii_lowercase()).collect());
        let pattern = Pattern::new(&text.to_ascii_lowercase());
        Self::all().filter(|action| pattern.matches(&NAMES[action as usize]))
    }

    pub(super) fn all() -> Self {
        Action::ALL.iter().copied().collect()
    }

    pub(crate) fn contains(self, action: Action) -> bool {
        self.0 >> action as u8 & 1 == 1
    }

    pub(super) fn is_empty(self) -> bool {
        self.0 == 0
    }

    pub(crate) fn iter(self) -> impl Iterator<Item = Action> {
        Action::ALL.iter().copied().filter(move |action| self.contains(*action))
    }

    pub(super) fn filter(self, keep: impl Fn(Action) -> bool) -> Self {
        self.iter().filter(|action| keep(*action)).collect()
    }

    /// Adds the action on versions of each action. Naming a version would otherwise avoid a deny.
    pub(super) fn with_versions(self) -> Self {
        self.iter().flat_map(|action| [action, action.on_version(Some(""))]).collect()
    }
}

impl FromIterator<Action> for Actions {
    fn from_iter<T: IntoIterator<Item = Action>>(actions: T) -> Self {
        Self(actions.into_iter().fold(0, |bits, action| bits | 1 << action as u8))
    }
}

/// Star has no operation that one of these guards.
const LACKING: &str = "
    AssociateAccessGrantsIdentityCenter CreateAccessGrant CreateAccessGrantsInstance CreateAccessGrantsLocation CreateAccessPoint
    CreateAccessPointForObjectLambda CreateBucketMetadataTableConfiguration CreateJob CreateMultiRegionAccessPoint
    CreateStorageLensGroup DeleteAccessGrant DeleteAccessGrantsInstance DeleteAccessGrantsInstanceResourcePolicy
    DeleteAccessGrantsLocation DeleteAccessPoint DeleteAccessPointForObjectLambda DeleteAccessPointPolicy
    DeleteAccessPointPolicyForObjectLambda DeleteBucketMetadataTableConfiguration DeleteBucketWebsite DeleteJobTagging
    DeleteMultiRegionAccessPoint DeleteObjectAnnotation DeleteStorageLensConfiguration DeleteStorageLensConfigurationTagging
    DeleteStorageLensGroup DescribeJob DescribeMultiRegionAccessPointOperation DissociateAccessGrantsIdentityCenter
    ForceDeleteBucket GetAccessGrant GetAccessGrantsInstance GetAccessGrantsInstanceForPrefix GetAccessGrantsInstanceResourcePolicy
    GetAccessGrantsLocation GetAccessPoint GetAccessPointConfigurationForObjectLambda GetAccessPointForObjectLambda
    GetAccessPointPolicy GetAccessPointPolicyForObjectLambda GetAccessPointPolicyStatus GetAccessPointPolicyStatusForObjectLambda
    GetAccountPublicAccessBlock GetBucketQOS GetDataAccess GetJobTagging GetMultiRegionAccessPoint GetMultiRegionAccessPointPolicy
    GetMultiRegionAccessPointPolicyStatus GetMultiRegionAccessPointRoutes GetObjectAnnotation GetObjectTorrent
    GetObjectVersionAnnotationForReplication GetObjectVersionForReplication GetObjectVersionTorrent GetStorageLensConfiguration
    GetStorageLensConfigurationTagging GetStorageLensDashboard GetStorageLensGroup InitiateReplication ListAccessGrants
    ListAccessGrantsInstances ListAccessGrantsLocations ListAccessPoints ListAccessPointsForObjectLambda ListCallerAccessGrants
    ListJobs ListMultiRegionAccessPoints ListObjectAnnotations ListStorageLensConfigurations ListStorageLensGroups
    ListTagsForResource ListenNotification ObjectOwnerOverrideToBucketOwner PauseReplication PutAccelerateConfiguration
    PutAccessGrantsInstanceResourcePolicy PutAccessPointConfigurationForObjectLambda PutAccessPointPolicy
    PutAccessPointPolicyForObjectLambda PutAccessPointPublicAccessBlock PutAccountPublicAccessBlock PutAnalyticsConfiguration
    PutBucketAbac PutBucketLogging PutBucketQOS PutBucketRequestPayment PutBucketWebsite PutIntelligentTieringConfiguration
    PutInventoryConfiguration PutJobTagging PutMetricsConfiguration PutMultiRegionAccessPointPolicy PutObjectAnnotation
    PutObjectFanOut PutReplicationConfiguration PutStorageLensConfiguration PutStorageLensConfigurationTagging ReplicateDelete
    ReplicateObject ReplicateObjectAnnotation ReplicateTags ResetBucketReplicationState RestoreObject
    SubmitMultiRegionAccessPointRoutes TagResource UntagResource UpdateAccessGrantsLocation
    UpdateBucketMetadataInventoryTableConfiguration UpdateBucketMetadataJournalTableConfiguration UpdateJobPriority UpdateJobStatus
    UpdateObjectEncryption UpdateStorageLensGroup
";

/// `MinIO` has these for operations that Star guards by other actions. Their deny would be ignored, so only an allow may name them.
const GUARDED_OTHERWISE: [&str; 2] = ["s3:deletebucketcors", "s3:headbucket"];

/// The other services that a deny may name. Any further name may be a typing error, with which the deny would be ignored.
const SERVICES: [&str; 5] = ["admin", "iam", "kms", "s3tables", "sts"];

/// Returns whether an action such as `admin:*` belongs to another service than S3.
pub(super) fn is_of_other_service(text: &str, is_allow: bool) -> bool {
    let text = text.to_ascii_lowercase();
    let is_name =
        |service: &str| !service.is_empty() && service.chars().all(|it| it.is_ascii_alphanumeric() || it == '-');
    text.split_once(':')
        .is_some_and(|(service, _)| SERVICES.contains(&service) || is_allow && service != "s3" && is_name(service))
}

/// Returns whether a pattern matches `sts:AssumeRole`, which the gateway serves without asking a policy.
pub(super) fn has_assume_role(text: &str) -> bool {
    Pattern::new(&text.to_ascii_lowercase()).matches("sts:assumerole")
}

/// Returns whether a pattern such as `s3:Replicate*` matches an action that a statement can name without any effect.
pub(super) fn matches_other_action(text: &str, is_allow: bool) -> bool {
    static NAMES: LazyLock<Vec<String>> =
        LazyLock::new(|| LACKING.split_whitespace().map(|name| format!("s3:{name}").to_ascii_lowercase()).collect());
    let pattern = Pattern::new(&text.to_ascii_lowercase());
    NAMES.iter().any(|name| pattern.matches(name))
        || is_allow && GUARDED_OTHERWISE.iter().any(|name| pattern.matches(name))
}
