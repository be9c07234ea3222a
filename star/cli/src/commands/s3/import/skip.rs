//! The values of `--skip`.

use std::ffi::OsStr;

use clap::{
    Arg, Command,
    builder::{PossibleValue, PossibleValuesParser, TypedValueParser},
};
use star_import::{Options, Setting};

use super::parse_bucket;

/// Settings, each with its bucket unless it is skipped in all.
#[derive(Clone, Debug)]
pub(super) struct Skip(Vec<(Option<String>, Setting)>);

impl Skip {
    pub(super) fn add_to(&self, options: &mut Options) {
        for (bucket, setting) in &self.0 {
            match bucket {
                Some(bucket) => options.skipped_in_bucket.push((bucket.clone(), *setting)),
                None => options.skipped.push(*setting),
            }
        }
    }
}

/// Parses `[BUCKET:]SETTING,...`. A bucket holds for all settings behind it, so `a:acl,policy` affects no other bucket.
#[derive(Clone)]
pub(super) struct SkipParser;

fn names() -> impl Iterator<Item = &'static str> {
    Setting::OPTIONAL.iter().map(|setting| setting.name())
}

impl TypedValueParser for SkipParser {
    type Value = Skip;

    fn parse_ref(&self, command: &Command, arg: Option<&Arg>, value: &OsStr) -> Result<Skip, clap::Error> {
        let mut bucket = None;
        let mut skipped = Vec::new();
        for mut item in value.to_string_lossy().split(',') {
            if let Some((name, setting)) = item.split_once(':') {
                bucket = Some(parse_bucket.parse_ref(command, arg, OsStr::new(name))?);
                item = setting;
            }
            let name = PossibleValuesParser::new(names()).parse_ref(command, arg, OsStr::new(item))?;
            let setting = Setting::OPTIONAL.iter().find(|setting| setting.name() == name);
            skipped.extend(setting.map(|setting| (bucket.clone(), *setting)));
        }
        Ok(Skip(skipped))
    }

    fn possible_values(&self) -> Option<Box<dyn Iterator<Item = PossibleValue> + '_>> {
        Some(Box::new(names().map(PossibleValue::new)))
    }
}
