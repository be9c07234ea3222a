//! The flags that give a new object its attributes and its lifetime.

use std::time::Duration;

use clap::{Args, builder::NonEmptyStringValueParser};
use star::{Attributes, WriteOptions};
use star_core::config::units::parse_duration;

use crate::error::CliError;

#[derive(Debug, Args)]
pub(crate) struct AttributeArgs {
    /// Delete the object this long after the write, for example 90s, 12h or 7d
    #[arg(long, value_name = "TIME", value_parser = parse_ttl)]
    ttl: Option<Duration>,
    /// The object's media type, for example image/jpeg
    #[arg(long, value_name = "TYPE", value_parser = NonEmptyStringValueParser::new())]
    content_type: Option<String>,
    /// Store a name and a value with the object; can be repeated
    #[arg(long = "attribute", value_name = "NAME=VALUE", value_parser = parse_attribute)]
    metadata: Vec<(String, String)>,
}

impl AttributeArgs {
    /// Returns the options of a write. It checks their size, which the servers would do only at the end of an upload.
    pub(crate) fn options(&self) -> Result<WriteOptions, CliError> {
        let mut options = self.ttl.map_or_else(WriteOptions::default, |ttl| WriteOptions::default().ttl(ttl));
        options.attributes.content_type.clone_from(&self.content_type);
        options.attributes.metadata.extend(self.metadata.iter().cloned());
        let bytes = options.attributes.bytes();
        let limit = Attributes::BYTES_MAX;
        if bytes > limit {
            let error =
                CliError::usage(format!("the content type and attributes have {bytes} bytes; the limit is {limit}"));
            return Err(error.hint("store longer data as an object of its own"));
        }
        Ok(options)
    }
}

fn parse_ttl(text: &str) -> anyhow::Result<Duration> {
    let ttl = parse_duration(text).map_err(anyhow::Error::msg)?;
    anyhow::ensure!(!ttl.is_zero(), "the object would expire at once; omit --ttl to keep it");
    Ok(ttl)
}

fn parse_attribute(text: &str) -> anyhow::Result<(String, String)> {
    match text.split_once('=') {
        Some((name, value)) if !name.is_empty() => Ok((name.to_owned(), value.to_owned())),
        _ => anyhow::bail!("expected NAME=VALUE, for example author=kim"),
    }
}
