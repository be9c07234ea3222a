//! Limits that hold while input is read and parsed, before its memory is spent. `docs/reference/limits.md` lists their values.
//!
//! A limit of size alone is not enough: two bytes of JSON or TOML can become a node of several hundred.

pub mod json;
mod read;
#[cfg(feature = "server")]
pub mod toml;

pub use star_types::bounded::{list, map};

pub use self::read::{SMALL_FILE_BYTES_MAX, read, read_file, read_line, read_pem, read_text};
