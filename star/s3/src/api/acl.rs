//! The one access control list that exists: everything is private, and belongs to the cluster.

use crate::{
    error::{Result, S3Error},
    http::{Response, xml::Element},
};

const OWNER: &str = "star";

pub(super) fn owner(element: &'static str) -> Element {
    Element::new(element).field("ID", OWNER).field("DisplayName", OWNER)
}

pub(super) fn get() -> Response {
    let grant = Element::new("Grant").with(owner("Grantee")).field("Permission", "FULL_CONTROL");
    Response::xml(
        &Element::new("AccessControlPolicy").with(owner("Owner")).with(Element::new("AccessControlList").with(grant)),
    )
}

/// Accepts the list that [`get`] returns, which tools copy along with an object.
pub(super) fn set(policy: &Element) -> Result<Response> {
    let is_own = |grant: &Element| {
        grant.child("Grantee").and_then(|grantee| grantee.text_of("ID")) == Some(OWNER)
            && grant.text_of("Permission") == Some("FULL_CONTROL")
    };
    let is_private =
        policy.all("AccessControlList").all(|list| !list.children.is_empty() && list.children.iter().all(is_own));
    is_private
        .then(Response::default)
        .ok_or_else(|| S3Error::unsupported("ACL grants. Give a key its rights with `star keys add`"))
}
