//! Encodings that exist only because older gateways refuse a record with a new field. `DESIGN/wire.md` lists them.

use ring::digest::{SHA256, digest};

use crate::{
    http::text::hex,
    store::{Bucket, Restriction},
};

/// Begins the names in [`Bucket::imported`] that mark what a key without admin rights has set. Gateways of 0.2.0 keep that map, but
/// refuse a record with a new field.
const MARK: &str = "not by an admin: ";
const DENY: &str = "deny ";
/// The digits of an upload's id that hold its time and a random number.
const UNIQUE_DIGITS: usize = 36;

impl Restriction {
    fn mark(self) -> String {
        match self {
            Self::ObjectLock => format!("{MARK}object lock"),
            Self::DefaultRetention => format!("{MARK}default retention"),
            Self::DisabledAcls => format!("{MARK}disabled ACLs"),
            Self::Deny(fingerprint) => format!("{MARK}{DENY}{fingerprint:032x}"),
        }
    }
}

impl Bucket {
    /// Before an upgrade from 0.1.2 is finalized, a record can have no marks, and older gateways would ignore the difference.
    pub(crate) fn is_by_admin(&self, restriction: Restriction) -> bool {
        self.is_finalized() && !self.imported.contains_key(&restriction.mark())
    }

    /// Records whether an admin has set a restriction.
    pub(crate) fn set_author(&mut self, restriction: Restriction, is_admin: bool) {
        if is_admin {
            self.imported.remove(&restriction.mark());
        } else if self.is_finalized() {
            self.imported.insert(restriction.mark(), [0, 0]);
        }
    }

    /// Takes the authors of all restrictions from `other`.
    pub(crate) fn copy_authors(&mut self, other: &Self) {
        self.imported.retain(|name, _| !name.starts_with(MARK));
        self.imported.extend(other.imported.clone().into_iter().filter(|(name, _)| name.starts_with(MARK)));
    }

    /// Makes all denies count as those of an admin.
    pub(crate) fn clear_authors_of_denies(&mut self) {
        let prefix = [MARK, DENY].concat();
        self.imported.retain(|name, _| !name.starts_with(&prefix));
    }
}

/// Returns the id of an upload: the first of these digits, and a hash of the key that begins it.
pub(crate) fn upload_id(digits: &str, key_id: Option<&str>) -> String {
    let unique = &digits[..UNIQUE_DIGITS];
    let hash = digest(&SHA256, format!("{unique}{}", key_id.unwrap_or_default()).as_bytes());
    format!("{unique}{}", hex(&hash.as_ref()[..4]))
}

pub(crate) fn is_upload_of(id: &str, key_id: Option<&str>) -> bool {
    id.get(..UNIQUE_DIGITS).is_some_and(|unique| id == upload_id(unique, key_id))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_upload_id_names_its_key_in_44_digits() {
        let id = upload_id(&"0".repeat(44), Some("app"));
        assert_eq!(id, "0000000000000000000000000000000000001a6a5e55");
        assert!(is_upload_of(&id, Some("app")));
        assert!(!is_upload_of(&id, Some("other")));
        assert!(!is_upload_of("short", Some("app")));
    }
}
