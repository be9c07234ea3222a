//! The names and encodings in a journal that exist only for the sake of older releases, which may open it after a downgrade.
//!
//! Releases before 0.2.0 ignore unknown files, but refuse a log file in a newer format. So files that they must not ignore look like one.

use star_core::{
    object::Trailer,
    store::{Modified, StoredEncoding},
};
use xxhash_rust::xxh3::xxh3_64;

use crate::directory::Name;

/// The text of [`Name::IndexMarker`], with the highest number of a log file. Older releases would take a star with an index for damaged.
pub(crate) const INDEX_MARKER: &str = "log-4611686018427387904";

/// The text of [`Name::DiskListCopy`]; no log file has number 0. Older releases would miss the values on data disks.
pub(crate) const DISK_LIST_COPY: &str = "log-0";

/// The magic and the format of a log file that no release has written.
pub(crate) const LOG_MAGIC: [u8; 7] = *b"STARLOG";
pub(crate) const REFUSED_FORMAT: u8 = b'5';

/// Returns a header with two words of content, which releases before 0.2.0 take for that of a log file in a newer format.
pub(crate) fn refused_header([first, second]: [u64; 2]) -> Vec<u8> {
    let words = [0, first, second].map(u64::to_le_bytes);
    let header = [&LOG_MAGIC[..], &[REFUSED_FORMAT], words.as_flattened()].concat();
    [&header[..], &xxh3_64(&header).to_le_bytes()].concat()
}

/// Returns the content of [`Name::IndexMarker`].
pub(crate) fn index_marker() -> Vec<u8> {
    refused_header([0, xxh3_64(&[])])
}

/// Returns the name of a file of the ballast. It is that of a spare log file, so older releases remove it.
pub(crate) const fn ballast_name(number: u64) -> Name {
    Name::Spare(number)
}

/// Returns the trailer that makes a plain value with a time an extended one, for a snapshot that contains it. `None` if it needs none.
///
/// Release 0.1.2 ignores a time after a location, but would take one after a value for a part of that.
#[inline]
pub(crate) fn time_as_trailer(
    encoding: StoredEncoding,
    value_bytes: usize,
    time: &[u8],
) -> Option<impl AsRef<[u8]> + use<>> {
    let plain = encoding.plain().filter(|_| !time.is_empty())?;
    Some(Trailer::for_plain(plain, value_bytes, Modified::from_bytes(time)))
}

/// Returns the plain value, its encoding and its time, if an extended value ends with a result of [`time_as_trailer`].
#[inline]
pub(crate) fn split_time(value: &[u8]) -> Option<(&[u8], StoredEncoding, &[u8])> {
    Trailer::split_plain(value).map(|(data, plain, time)| (data, plain.into(), time))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::batch::NUMBER_MAX;

    #[test]
    fn the_markers_look_like_log_files_of_format_5() {
        assert_eq!(INDEX_MARKER, Name::Log(NUMBER_MAX).text());
        assert_eq!(DISK_LIST_COPY, Name::Log(0).text());
        let header = refused_header([1, 2]);
        assert_eq!(header[..32], *b"STARLOG5\0\0\0\0\0\0\0\0\x01\0\0\0\0\0\0\0\x02\0\0\0\0\0\0\0");
        assert_eq!(header[32..], xxh3_64(&header[..32]).to_le_bytes());
    }
}
