//! The actions of Amazon S3 and of `MinIO` that Star lacks. They tell a statement without effect from a typing error.

use std::sync::LazyLock;

use star_core::security::Pattern;

/// Star has no operation that one of these guards.
const LACKING: &str = "
    AssociateAccessGrantsIdentityCenter CreateAccessGrant CreateAccessGrantsInstance CreateAccessGrantsLocation CreateAccessPoint
    CreateAccessPointForObjectLambda CreateBucketMetadataTableConfiguration CreateJob CreateMultiRegionAccessPoint
    CreateStorageLensGroup DeleteAccessGrant DeleteAccessGrantsInstance DeleteAccessGrantsInstanceResourcePolicy
    DeleteAccessGrantsLocation DeleteAccessPoint DeleteAccessPointForObjectLambda DeleteAccessPointPolicy
    DeleteAccessPointPolicyForObjectLambda DeleteBucketMetadataTableConfiguration DeleteBucketWebsite DeleteJobTagging
    DeleteMultiRegionAccessPoint DeleteObjectAnnotation DeleteStorageLensConfiguration DeleteStorageLensConfigurationTagging
    DeleteStorageLensGroup DescribeJob DescribeMultiRegionAccessPointOperation DissociateAccessGrantsIdentityCenter
    ForceDeleteBucket GetAccelerateConfiguration GetAccessGrant GetAccessGrantsInstance GetAccessGrantsInstanceForPrefix
    GetAccessGrantsInstanceResourcePolicy GetAccessGrantsLocation GetAccessPoint GetAccessPointConfigurationForObjectLambda
    GetAccessPointForObjectLambda GetAccessPointPolicy GetAccessPointPolicyForObjectLambda GetAccessPointPolicyStatus
    GetAccessPointPolicyStatusForObjectLambda GetAccountPublicAccessBlock GetAnalyticsConfiguration GetBucketAbac GetBucketLogging
    GetBucketMetadataTableConfiguration GetBucketNotification GetBucketQOS GetBucketRequestPayment GetBucketWebsite GetDataAccess
    GetIntelligentTieringConfiguration GetInventoryConfiguration GetJobTagging GetMetricsConfiguration GetMultiRegionAccessPoint
    GetMultiRegionAccessPointPolicy GetMultiRegionAccessPointPolicyStatus GetMultiRegionAccessPointRoutes GetObjectAnnotation
    GetObjectTorrent GetObjectVersionAnnotationForReplication GetObjectVersionForReplication GetObjectVersionTorrent
    GetReplicationConfiguration GetStorageLensConfiguration GetStorageLensConfigurationTagging GetStorageLensDashboard
    GetStorageLensGroup InitiateReplication ListAccessGrants ListAccessGrantsInstances ListAccessGrantsLocations ListAccessPoints
    ListAccessPointsForObjectLambda ListCallerAccessGrants ListJobs ListMultiRegionAccessPoints ListObjectAnnotations
    ListStorageLensConfigurations ListStorageLensGroups ListTagsForResource ListenBucketNotification ListenNotification
    ObjectOwnerOverrideToBucketOwner PauseReplication PutAccelerateConfiguration PutAccessGrantsInstanceResourcePolicy
    PutAccessPointConfigurationForObjectLambda PutAccessPointPolicy PutAccessPointPolicyForObjectLambda
    PutAccessPointPublicAccessBlock PutAccountPublicAccessBlock PutAnalyticsConfiguration PutBucketAbac PutBucketLogging
    PutBucketNotification PutBucketQOS PutBucketRequestPayment PutBucketWebsite PutIntelligentTieringConfiguration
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
pub(super) fn has_match(text: &str, is_allow: bool) -> bool {
    static NAMES: LazyLock<Vec<String>> =
        LazyLock::new(|| LACKING.split_whitespace().map(|name| format!("s3:{name}").to_ascii_lowercase()).collect());
    let pattern = Pattern::new(&text.to_ascii_lowercase());
    NAMES.iter().any(|name| pattern.matches(name))
        || is_allow && GUARDED_OTHERWISE.iter().any(|name| pattern.matches(name))
}
