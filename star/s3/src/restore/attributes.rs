//! What a restore changes in the attributes of an object.

use star_client::{Attributes, ObjectInfo};

use crate::store::{Labels, Object, remove_receipt};

const TIME_FIELD: &str = r#""restored_ms":"#;

/// Removes what only tells how an object was written: its receipt, its cause, and the time of its restore.
pub fn remove_write_details(attributes: &mut Attributes) {
    remove_receipt(attributes);
    let Some(entry) = attributes.metadata.get_mut(Attributes::S3_ENTRY) else { return };
    let Some((start, time)) = entry.strip_suffix('}').and_then(|text| text.rsplit_once(TIME_FIELD)) else { return };
    if time.parse::<u64>().is_err() {
        return;
    }
    match start.strip_suffix(',') {
        Some(start) => *entry = [start, "}"].concat(),
        None if start == "{" => drop(attributes.metadata.remove(Attributes::S3_ENTRY)),
        None => {}
    }
}

/// Records the time from which lifecycle rules count, if that fits. A native object gets an entry for it only if it `may_expire`.
pub(super) fn set_restore_time(attributes: &mut Attributes, time_ms: u64, may_expire: bool) {
    remove_write_details(attributes);
    let old = attributes.metadata.get(Attributes::S3_ENTRY);
    let new = match old.filter(|entry| entry.starts_with(r#"{"of":"#)).and_then(|entry| entry.strip_suffix('}')) {
        Some(start) => format!("{start},{TIME_FIELD}{time_ms}}}"),
        None if old.is_none() && may_expire => format!("{{{TIME_FIELD}{time_ms}}}"),
        None => return,
    };
    if attributes.bytes() - old.map_or(0, String::len) + Attributes::S3_ENTRY.len() + new.len() <= Attributes::BYTES_MAX
    {
        attributes.metadata.insert(Attributes::S3_ENTRY.to_owned(), new);
    }
}

/// Describes an object as a copy under another key. That is private, is not locked, and is no version of the original.
pub fn detach(key: &str, info: &mut ObjectInfo) {
    if info.attributes.metadata.contains_key(Attributes::S3_ENTRY) {
        let mut object = Object::new(key, info.clone());
        object.meta.version_id = None;
        object.meta.content_id = None;
        object.meta.labels = Labels { tags: object.meta.labels.tags, ..Labels::default() };
        info.attributes = object.options().attributes;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_time_of_a_restore_changes_nothing_else() {
        let mut tagged = Object::new("k", ObjectInfo::default());
        tagged.meta.labels.tags.insert("restored_ms".into(), "1".into());
        for attributes in [Attributes::default(), tagged.options().attributes] {
            let mut info = ObjectInfo::default();
            info.attributes = attributes.clone();
            let mut expected = Object::new("k", info.clone());
            for time_ms in [5, 7] {
                set_restore_time(&mut info.attributes, time_ms, true);
                expected.meta.restored_ms = time_ms;
                assert_eq!(Object::new("k", info.clone()), expected);
            }
            remove_write_details(&mut info.attributes);
            assert_eq!(info.attributes, attributes);
        }
    }
}
