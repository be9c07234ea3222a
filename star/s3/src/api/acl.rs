//! Canned access control lists. They are always accepted, and take effect where an admin has enabled them.

use std::collections::BTreeSet;

use super::{Call, call::Target, headers::VERSION_ID, sts::ACCOUNT};
use crate::{
    body::Source,
    error::{Code, Result, S3Error, ensure},
    http::{Request, Response, xml::Element},
    store::{Acl, Bucket, Labels},
};

const HEADER: &str = "x-amz-acl";
/// Everything belongs to the cluster.
const OWNER: &str = "star";
const EVERYBODY: &str = "http://acs.amazonaws.com/groups/global/AllUsers";
const ALL_KEYS: &str = "http://acs.amazonaws.com/groups/global/AuthenticatedUsers";

pub(super) fn owner(element: &'static str) -> Element {
    Element::new(element).field("ID", OWNER).field("DisplayName", OWNER)
}

/// Refuses an unsigned request that is meant for a bucket of another owner.
///
/// A signed one has a key of this cluster, so it has reached the right owner. It may still name its former account at Amazon.
pub(super) fn check_expected_owner(call: &Call) -> Result<()> {
    if call.key_id().is_none() {
        for header in ["x-amz-expected-bucket-owner", "x-amz-source-expected-bucket-owner"] {
            let is_expected = call.request.header(header).is_none_or(|owner| ["", OWNER, ACCOUNT].contains(&owner));
            ensure!(is_expected, AccessDenied, "{header} names another owner than the account {ACCOUNT}");
        }
    }
    Ok(())
}

/// Returns the groups and their permissions.
fn group_grants(acl: Acl) -> &'static [(&'static str, &'static str)] {
    match acl {
        Acl::Private => &[],
        Acl::AuthenticatedRead => &[(ALL_KEYS, "READ")],
        Acl::PublicRead => &[(EVERYBODY, "READ")],
        Acl::PublicReadWrite => &[(EVERYBODY, "READ"), (EVERYBODY, "WRITE")],
    }
}

/// Responds with what a stored ACL amounts to in this bucket.
pub(super) fn describe(bucket: &Bucket, acl: Acl) -> Response {
    let grant = |grantee, permission| Element::new("Grant").with(grantee).field("Permission", permission);
    let of_groups = group_grants(bucket.access.effective(acl)).iter();
    let list = Element::new("AccessControlList")
        .with_all(of_groups.map(|(uri, permission)| grant(Element::new("Grantee").field("URI", uri), *permission)))
        .with(grant(owner("Grantee"), "FULL_CONTROL"));
    Response::xml(&Element::new("AccessControlPolicy").with(owner("Owner")).with(list))
}

pub(super) fn parse_header(request: &Request) -> Result<Acl> {
    match request.header(HEADER).unwrap_or_default() {
        "" | "private" | "bucket-owner-full-control" | "bucket-owner-read" => Ok(Acl::Private),
        "authenticated-read" => Ok(Acl::AuthenticatedRead),
        "public-read" => Ok(Acl::PublicRead),
        "public-read-write" => Ok(Acl::PublicReadWrite),
        name @ ("aws-exec-read" | "log-delivery-write") => Err(S3Error::unsupported(format_args!("the ACL {name}"))),
        name => Err(Code::InvalidArgument.because(format!("{name:?} is no canned ACL"))),
    }
}

/// Accepts the lists that [`describe`] returns, which tools copy along with an object.
fn parse_xml(policy: &Element) -> Result<Acl> {
    let unsupported =
        || S3Error::unsupported("ACL grants other than canned ones. Use a bucket policy, or `star keys add`");
    let mut of_groups = BTreeSet::new();
    for list in policy.all("AccessControlList") {
        list.children.first().ok_or_else(unsupported)?;
        for grant in &list.children {
            let field = |name| grant.child("Grantee").and_then(|grantee| grantee.text_of(name));
            match (field("ID"), field("URI"), grant.text_of("Permission")) {
                (Some(OWNER), None, Some("FULL_CONTROL")) => {}
                (None, Some(uri), Some(permission)) => of_groups.extend([(uri, permission)]),
                _ => return Err(unsupported()),
            }
        }
    }
    let canned = [Acl::Private, Acl::AuthenticatedRead, Acl::PublicRead, Acl::PublicReadWrite];
    canned.into_iter().find(|acl| of_groups.iter().eq(group_grants(*acl))).ok_or_else(unsupported)
}

/// Returns the ACL that a request asks for, unless the bucket refuses it.
fn accept(bucket: &Bucket, acl: Acl) -> Result<Acl> {
    let is_blocked = acl != Acl::Private && bucket.access.blocks().block_public_acls;
    ensure!(!is_blocked, AccessDenied, "the bucket's public access block refuses public ACLs");
    Ok(acl)
}

/// Returns the ACL of a new object.
pub(super) fn from_header(request: &Request, bucket: &Bucket) -> Result<Acl> {
    accept(bucket, parse_header(request)?)
}

async fn read(call: &Call, bucket: &Bucket, source: &mut Source) -> Result<Acl> {
    let listed = parse_xml(&call.read_xml(source).await?)?;
    match call.request.header(HEADER) {
        Some(_) if listed != Acl::Private => Err(Code::InvalidRequest.because("the request has two ACLs")),
        Some(_) => from_header(&call.request, bucket),
        None => accept(bucket, listed),
    }
}

fn check_may_grant(call: &Call, bucket: &Bucket, acl: Acl) -> Result<()> {
    if call.is_admin() || bucket.access.effective(acl) == Acl::Private {
        return Ok(());
    }
    bucket.check_may_grant(call.key_id())
}

pub(super) async fn set_on_bucket(call: &Call, bucket: &Bucket, source: &mut Source) -> Result<Response> {
    let acl = read(call, bucket, source).await?;
    // It would be invisible, and open the bucket when an admin enables ACLs for its objects.
    let acl = if bucket.access.has_acls() { acl } else { Acl::Private };
    if acl != bucket.access.acl {
        check_may_grant(call, bucket, acl)?;
        call.configure(|bucket| bucket.access.acl = acl).await?;
    }
    Ok(Response::default())
}

pub(super) async fn of_object(call: &Call, target: &Target) -> Result<Response> {
    let meta = call.find(target).await?.object.meta;
    let acl = target.bucket.access.acl_of(&meta.labels);
    Ok(describe(&target.bucket, acl).with_optional(VERSION_ID, meta.version_id))
}

pub(super) async fn set_on_object(call: &Call, target: &Target, source: &mut Source) -> Result<Response> {
    let acl = read(call, &target.bucket, source).await?;
    let access = &target.bucket.access;
    let change = |labels: &mut Labels| {
        access.set_acl_of(labels, acl);
        Ok(())
    };
    // A change rewrites the object.
    if access.acl_of(&call.find(target).await?.object.meta.labels) != acl {
        check_may_grant(call, &target.bucket, acl)?;
        call.change_labels(target, &Labels { acl, ..Labels::default() }, change).await?;
    }
    Ok(Response::default())
}
