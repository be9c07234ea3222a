//! The settings that limit public access: the public access block, and the ownership controls, which enable ACLs.

use super::Call;
use crate::{
    body::Source,
    error::{Code, Result, ensure},
    http::{Response, xml::Element},
    store::{Bucket, Ownership, PublicAccessBlock, Restriction},
};

const FLAGS: [&str; 4] = ["BlockPublicAcls", "IgnorePublicAcls", "BlockPublicPolicy", "RestrictPublicBuckets"];

/// Returns the values of [`FLAGS`].
fn flags(block: PublicAccessBlock) -> [bool; 4] {
    [block.block_public_acls, block.ignore_public_acls, block.block_public_policy, block.restrict_public_buckets]
}

pub(super) fn block(bucket: &Bucket) -> Result<Response> {
    let missing = || Code::NoSuchPublicAccessBlockConfiguration.because("the bucket has no public access block");
    let fields = FLAGS.into_iter().zip(flags(bucket.access.block.ok_or_else(missing)?));
    let root = Element::new("PublicAccessBlockConfiguration");
    Ok(Response::xml(&fields.fold(root, |root, (name, is_set)| root.field(name, is_set))))
}

fn parse_block(configuration: &Element) -> Result<PublicAccessBlock> {
    let flag = |index: usize| match configuration.text_of(FLAGS[index]) {
        Some(text) => text
            .trim()
            .to_ascii_lowercase()
            .parse()
            .map_err(|_| Code::MalformedXML.because(format!("{} must be true or false", FLAGS[index]))),
        None => Ok(false),
    };
    Ok(PublicAccessBlock {
        block_public_acls: flag(0)?,
        ignore_public_acls: flag(1)?,
        block_public_policy: flag(2)?,
        restrict_public_buckets: flag(3)?,
    })
}

/// Replaces the block by that in a body, or by none.
pub(super) async fn set_block(call: &Call, body: Option<&mut Source>) -> Result<Response> {
    let (block, response) = match body {
        Some(source) => (Some(parse_block(&call.read_xml(source).await?)?), Response::default()),
        None => (None, Response::no_content()),
    };
    let change = |bucket: &mut Bucket| {
        // Otherwise every key that may set a policy could lift the block first.
        let mut pairs = flags(bucket.access.blocks()).into_iter().zip(flags(block.unwrap_or_default()));
        let is_lifted = pairs.any(|(before, after)| before && !after);
        ensure!(!is_lifted || call.is_admin(), AccessDenied, "only an admin key may lift a public access block");
        bucket.access.set_block(block);
        Ok(())
    };
    call.store().buckets().update(&call.request.bucket, change).await.map(|_| response)
}

pub(super) fn ownership(bucket: &Bucket) -> Result<Response> {
    let missing = || {
        Code::OwnershipControlsNotFoundError.because("the bucket has no ownership controls, so its ACLs are disabled")
    };
    let rule =
        Element::new("Rule").field("ObjectOwnership", format!("{:?}", bucket.access.ownership.ok_or_else(missing)?));
    Ok(Response::xml(&Element::new("OwnershipControls").with(rule)))
}

pub(super) async fn set_ownership(call: &Call, controls: &Element) -> Result<Response> {
    let ownership = controls.child("Rule").and_then(|rule| Ownership::parse(rule.text_of("ObjectOwnership")?.trim()));
    let ownership = ownership.ok_or_else(|| {
        Code::MalformedXML.because("ObjectOwnership must be BucketOwnerEnforced, BucketOwnerPreferred or ObjectWriter")
    })?;
    ensure!(!ownership.enables_acls() || call.is_admin(), AccessDenied, "only an admin key may enable ACLs");
    let set = |bucket: &mut Bucket| {
        bucket.set_author(Restriction::DisabledAcls, call.is_admin() || bucket.has_acls_disabled_by_admin());
        bucket.access.ownership = Some(ownership);
    };
    call.store().buckets().change_ownership(&call.request.bucket, set).await.map(|()| Response::default())
}

pub(super) async fn delete_ownership(call: &Call) -> Result<()> {
    let change = |bucket: &mut Bucket| {
        // Without the controls, such a gateway enables ACLs at its next start, or when the bucket is created again.
        let enables_acls = call.settings().enables_acls && bucket.has_acls_disabled_by_admin();
        ensure!(!enables_acls || call.is_admin(), AccessDenied, "only an admin key may enable ACLs");
        bucket.set_author(Restriction::DisabledAcls, true);
        bucket.access.ownership = None;
        Ok(())
    };
    call.store().buckets().update(&call.request.bucket, change).await.map(drop)
}
