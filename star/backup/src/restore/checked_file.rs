//! A backup file as the source of a restore.

use std::ops::Range;

use bytes::Bytes;
use star_core::Version;
use star_s3::restore::{MissingObjects, Role, classify};

use super::{Options, Pass, Restorer, Source, Value};
use crate::{
    Error, Flaw,
    file::{FileValue, Input, Item, ObjectHeader, Reader},
};

/// Ranges of the file that are closer than this are read as one, which bounds their number.
const GAP_BYTES_MIN: u64 = 1 << 20;

/// A backup that has been read once, so that its flaws and the places of its objects are known.
pub struct CheckedFile<'a> {
    input: &'a dyn Input,
    name: &'a str,
    on_progress: &'a dyn Fn(u64),
    highest_version: Version,
    missing: MissingObjects,
    has_flaws: bool,
    origin: Option<crate::file::Origin>,
    /// When the last of its version records was written.
    last_record_ms: u64,
    has_matches: bool,
    /// The objects of each pass.
    parts: [Part; Pass::ALL.len()],
}

#[derive(Default)]
struct Part {
    objects: u64,
    /// Each range begins and ends with one of the objects.
    ranges: Vec<Range<u64>>,
}

impl<'a> CheckedFile<'a> {
    /// Reads the whole file, and reports its flaws. The restore must use the same `options`. `name` is the file's name in errors.
    ///
    /// `on_progress` gets the position in the file, both now and during the restore.
    pub fn check(
        input: &'a dyn Input,
        name: &'a str,
        options: &Options,
        on_progress: &'a dyn Fn(u64),
        on_flaw: &mut dyn FnMut(Flaw),
    ) -> Result<Self, Error> {
        let mut file = Self {
            input,
            name,
            on_progress,
            highest_version: Version(0),
            missing: MissingObjects::default(),
            has_flaws: false,
            origin: None,
            last_record_ms: 0,
            has_matches: false,
            parts: Default::default(),
        };
        let mut reader = Reader::new(input, name)?;
        while let Some(item) = reader.next_item()? {
            match item {
                Item::Flaw(flaw) => {
                    // A missing end has no objects whose versions are in the file.
                    if flaw.key().is_some() || matches!(flaw, Flaw::Gap(_) | Flaw::UnnamedRecords(_)) {
                        file.missing.add(flaw.key());
                    }
                    file.has_flaws = true;
                    on_flaw(flaw);
                }
                Item::Object(record) => {
                    on_progress(record.range.end);
                    file.highest_version = file.highest_version.max(record.header.info.version);
                    let ObjectHeader { key, info } = &record.header;
                    file.has_matches = file.has_matches || options.is_match(key);
                    if classify(key).role == Role::Versions {
                        file.last_record_ms = file.last_record_ms.max(info.modified_ms.unwrap_or(0));
                    }
                    if let Some(pass) = options.pass_of(key) {
                        file.parts[pass as usize].add(record.range);
                    }
                }
            }
        }
        file.origin = reader.origin();
        Ok(file)
    }

    /// Returns whether the prefix matches one of its intact objects, or a whole bucket.
    pub fn has_matches(&self) -> bool {
        self.has_matches
    }

    /// Returns the highest version of its intact objects.
    pub fn highest_version(&self) -> Version {
        self.highest_version
    }

    /// Returns whether the file says that its cluster admitted anyone without a key.
    pub fn is_of_open_cluster(&self) -> bool {
        self.origin.is_some_and(|origin| origin.is_open)
    }
}

impl Part {
    fn add(&mut self, range: Range<u64>) {
        self.objects += 1;
        match self.ranges.last_mut() {
            Some(last) if range.start - last.end < GAP_BYTES_MIN => last.end = range.end,
            _ => self.ranges.push(range),
        }
    }
}

impl Source for CheckedFile<'_> {
    async fn supply(&mut self, restorer: &mut Restorer<'_>) -> Result<(), Error> {
        restorer.set_missing(&self.missing);
        restorer.describe_backup(self.origin.map(|origin| origin.started_ms), self.last_record_ms, !self.has_flaws);
        let part = &self.parts[restorer.pass as usize];
        let mut reader = Reader::new(self.input, self.name)?;
        let mut objects = 0;
        for range in &part.ranges {
            reader.skip_to(range.start);
            while let Some(item) = reader.next_item()? {
                let Item::Object(record) = item else { continue };
                if restorer.wants(&record.header.key) {
                    let value = ReportedValue { value: record.value, on_progress: self.on_progress };
                    restorer.add(record.header, &value).await?;
                    objects += 1;
                }
                if record.range.end >= range.end {
                    break;
                }
            }
        }
        if objects == part.objects { Ok(()) } else { Err(Error::Changed { name: self.name.to_owned() }) }
    }
}

/// A value that reports the position of each read.
struct ReportedValue<'a> {
    value: FileValue<'a>,
    on_progress: &'a dyn Fn(u64),
}

impl Value for ReportedValue<'_> {
    fn read_at(&self, offset: u64) -> Result<Bytes, Error> {
        (self.on_progress)(self.value.position_of(offset));
        self.value.read_at(offset)
    }
}
