//! Tags of buckets and objects.

use super::{Call, call::Target, headers::VERSION_ID};
use crate::{
    body::Source,
    error::{Result, ensure},
    http::{Request, Response, text::parse_query, xml::Element},
    store::{Bucket, Labels, Tags},
};

pub(super) const ON_OBJECT_MAX: usize = 10;
pub(super) const ON_BUCKET_MAX: usize = 50;

fn validate(pairs: Vec<(String, String)>, limit: usize) -> Result<Tags> {
    ensure!(pairs.len() <= limit, InvalidTag, "there may be at most {limit} tags");
    let mut tags = Tags::new();
    for (name, value) in pairs {
        let fits = (1..=128).contains(&name.chars().count()) && value.chars().count() <= 256;
        ensure!(fits, InvalidTag, "a tag's key has 1 to 128 characters, and its value at most 256");
        ensure!(
            !name.contains(char::is_control) && !value.contains(char::is_control),
            InvalidTag,
            "a tag has a control character"
        );
        ensure!(tags.insert(name, value).is_none(), InvalidTag, "two tags have the same key");
    }
    Ok(tags)
}

pub(super) fn from_header(request: &Request) -> Result<Tags> {
    validate(parse_query(request.header("x-amz-tagging").unwrap_or_default())?, ON_OBJECT_MAX)
}

pub(super) fn from_xml(tagging: &Element, limit: usize) -> Result<Tags> {
    tagging.required("TagSet")?;
    from_list(tagging.child("TagSet"), limit)
}

/// Parses an element whose children are tags.
pub(super) fn from_list(list: Option<&Element>, limit: usize) -> Result<Tags> {
    let pair = |tag: &Element| Ok((tag.required("Key")?.to_owned(), tag.required("Value")?.to_owned()));
    validate(list.into_iter().flat_map(|list| &list.children).map(pair).collect::<Result<_>>()?, limit)
}

fn respond(tags: &Tags) -> Response {
    let tags = tags.iter().map(|(name, value)| Element::new("Tag").field("Key", name).field("Value", value));
    Response::xml(&Element::new("Tagging").with(Element::new("TagSet").with_all(tags)))
}

pub(super) fn of_bucket(bucket: &Bucket) -> Result<Response> {
    ensure!(!bucket.tags.is_empty(), NoSuchTagSet, "the bucket has no tags");
    Ok(respond(&bucket.tags))
}

pub(super) async fn set_on_bucket(call: &Call, tagging: &Element) -> Result<Response> {
    let tags = from_xml(tagging, ON_BUCKET_MAX)?;
    call.configure(|bucket| bucket.tags.clone_from(&tags)).await.map(|()| Response::no_content())
}

pub(super) async fn of_object(call: &Call, target: &Target) -> Result<Response> {
    let meta = call.find(target).await?.object.meta;
    Ok(respond(&meta.labels.tags).with_optional(VERSION_ID, meta.version_id))
}

/// Replaces the tags by those in a body, or by none.
pub(super) async fn set_on_object(call: &Call, target: &Target, body: Option<&mut Source>) -> Result<Response> {
    let (tags, response) = match body {
        Some(source) => (from_xml(&call.read_xml(source).await?, ON_OBJECT_MAX)?, Response::default()),
        None => (Tags::new(), Response::no_content()),
    };
    let new = Labels { tags, ..Labels::default() };
    let change = |labels: &mut Labels| {
        labels.tags.clone_from(&new.tags);
        Ok(())
    };
    Ok(response.with_optional(VERSION_ID, call.change_labels(target, &new, change).await?))
}
