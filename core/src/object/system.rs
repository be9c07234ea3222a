//! System keys: ordinary objects that hold the records of a service such as the S3 gateway.

/// The beginning of every system key: a noncharacter and 128 random bits, so that no key of a user is reserved.
///
/// Watches omit system keys, and so do lists whose prefix does not begin with this. Only an admin may write them. The records that belong
/// to the objects under a prefix continue with that prefix, so that a backup of the prefix finds them.
pub const SYSTEM_PREFIX: &str = "\u{10FFFF}s7Jd2QpWx9UeA4nVk5ChTw";

/// Returns whether a key begins with [`SYSTEM_PREFIX`].
#[inline]
pub fn is_system(key: &str) -> bool {
    key.as_bytes().first() == SYSTEM_PREFIX.as_bytes().first() && key.starts_with(SYSTEM_PREFIX)
}
