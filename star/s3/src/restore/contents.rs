//! Relates a backup's objects to the contents of their versions, and gives contents keys in the stars (shards) of their objects.
//!
//! The number at the end of a content's id selects its star, so it depends on the number of stars. The rest of the id identifies the content.

use star_client::{Attributes, ClientError, ErrorCode, ObjectInfo, StarClient};

use crate::store::{Name, Object, Records, check_bucket_name};

/// Returns the key of the version's content that a user's object is a copy of. Only an admin can have written that claim.
pub fn content_of_copy(key: &str, info: &ObjectInfo) -> Option<String> {
    let (name, object) = as_copy(key, info)?;
    Some(name.content(object.meta.content_id.as_ref()?))
}

/// Returns the entity tag that the gateway has stored with an object or a content.
pub fn stored_etag(info: &ObjectInfo) -> Option<String> {
    info.attributes.metadata.contains_key(Attributes::S3_ENTRY).then(|| Object::new("", info.clone()).meta.etag)
}

/// Changes the key of a backup's content, or the description of its copy, to the content's id in this cluster. It may be repeated.
pub async fn relocate(client: &StarClient, key: &mut String, info: &mut ObjectInfo) -> Result<(), ClientError> {
    let record = Records::parse(key).filter(|record| record.kind == Records::Versions);
    if let Some(name) = record.and_then(|record| record.name) {
        if let Some(id) = relocated_id(client, &name, &key[name.content("").len()..]).await? {
            *key = name.content(&id);
        }
    } else if let Some((name, mut object)) = as_copy(key, info)
        && let Some(saved_id) = object.meta.content_id.take()
        && let Some(id) = relocated_id(client, &name, &saved_id).await?
    {
        object.meta.content_id = Some(id);
        info.attributes = object.options().attributes;
    }
    Ok(())
}

/// Returns the id that a backup's content has in this cluster, if that is another.
pub(crate) async fn relocated_id(client: &StarClient, name: &Name, id: &str) -> Result<Option<String>, ClientError> {
    let Some((identity, _)) = id.rsplit_once('.') else { return Ok(None) };
    let saved = name.content(id);
    let colocated = client.colocated_key(name.content(identity), name.as_str())?;
    // Versions may name a content that the cluster has only under the backup's key.
    if colocated == saved || exists(client, &saved).await? && !exists(client, &colocated).await? {
        return Ok(None);
    }
    Ok(Some(colocated[name.content("").len()..].to_owned()))
}

/// Returns whether two ids name the same content, perhaps in clusters with different numbers of stars.
pub(crate) fn is_same_content(one: Option<&str>, other: Option<&str>) -> bool {
    one.zip(other).is_some_and(|(one, other)| one.split('.').next() == other.split('.').next())
}

/// Describes a user's object if it may be the copy of a content.
fn as_copy(key: &str, info: &ObjectInfo) -> Option<(Name, Object)> {
    // This saves parsing the entries of objects without versions.
    info.attributes.metadata.get(Attributes::S3_ENTRY).filter(|entry| entry.contains("content_id"))?;
    let (bucket, rest) = key.split_once('/')?;
    check_bucket_name(bucket).ok()?;
    Some((Name::listed(bucket, rest), Object::new(key, info.clone())))
}

async fn exists(client: &StarClient, key: &str) -> Result<bool, ClientError> {
    match client.stat(key).await {
        Err(error) if error.has_code(ErrorCode::Damaged) => Ok(true),
        found => Ok(found?.is_some()),
    }
}
