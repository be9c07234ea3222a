//! Stores an [`Input`] as one object.

use std::time::Duration;

use bytes::Bytes;
use clap::{Args, builder::NonEmptyStringValueParser};
use indicatif::ProgressBar;
use star::{Attributes, CasOutcome, ClientError, Condition, StarClient, Version, WriteOptions};
use star_core::config::units::parse_duration;

use super::{
    LONG_BYTES, bucket_rules,
    input::{Input, SHORT_STREAM_BYTES},
};
use crate::{error::CliError, interrupt::Interrupt};

// The flags that give a new object its attributes and its lifetime. Clap would show a doc comment in the help.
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

/// One write. An interrupt or a failing input ends it before the commit, so the key stays as it was.
#[derive(Debug)]
pub(crate) struct Upload<'a> {
    pub(crate) client: &'a StarClient,
    pub(crate) key: &'a str,
    pub(crate) options: WriteOptions,
    pub(crate) condition: Condition,
    pub(crate) progress: &'a ProgressBar,
    pub(crate) interrupt: &'a Interrupt,
}

impl Upload<'_> {
    /// Stores the input as a plain value where possible, because that is the fastest to read.
    pub(crate) async fn store(self, mut input: Input) -> Result<CasOutcome, CliError> {
        if input.is_long() && self.condition != Condition::Always {
            let version = self.client.stat(self.key).await?.map_or(Version(0), |info| info.version);
            if !self.condition.holds(version) {
                return Ok(CasOutcome::Conflict(version));
            }
        }
        if !self.options.is_plain() {
            return Ok(self.stream(input).await?.0);
        }
        let limit = self.client.value_bytes_max() as u64;
        let buffer_max = match input.size() {
            Some(size) if size > limit => None,
            Some(size) if input.is_file() => {
                let second = input.duplicate();
                match self.fill_room(input, size as usize).await {
                    Err(error) if error.client_error().is_some_and(ClientError::is_bucket_rule) => second.rewind()?,
                    outcome => return outcome,
                }
                input = second;
                self.progress.set_position(0);
                None
            }
            None => Some(limit.min(SHORT_STREAM_BYTES)),
            Some(_) => Some(limit),
        };
        if let Some(bytes_max) = buffer_max
            && let Some(value) = self.interrupt.guard(input.read_all(bytes_max)).await?
        {
            self.progress.inc(value.len() as u64);
            let value = Bytes::from(value);
            match self.client.write(self.key, value.clone(), self.options.encoding, self.condition).await {
                Err(error) if error.is_bucket_rule() => return self.stage_and_commit(value).await,
                outcome => return Ok(outcome?),
            }
        }
        Ok(self.stream(input).await?.0)
    }

    /// Stores the input with its options, in chunks if it is long. Also returns its length.
    pub(crate) async fn stream(self, mut input: Input) -> Result<(CasOutcome, u64), CliError> {
        if !input.is_long()
            && let Some(value) = self.interrupt.guard(input.read_all(LONG_BYTES)).await?
        {
            let length = value.len() as u64;
            self.progress.inc(length);
            let value = Bytes::from(value);
            let outcome = match self.client.put(self.key, value.clone(), self.options.clone(), self.condition).await {
                Err(error) if error.is_bucket_rule() => self.stage_and_commit(value).await?,
                outcome => outcome?,
            };
            return Ok((outcome, length));
        }
        let mut writer = self.client.writer(self.key, WriteOptions::default());
        let mut length = 0;
        let copied = self.interrupt.guard(async {
            while let Some(piece) = input.next().await? {
                writer.append(&piece).await?;
                length += piece.len() as u64;
                self.progress.inc(piece.len() as u64);
            }
            Ok(())
        });
        match copied.await {
            Ok(()) => {
                let staged = writer.stage().await?;
                Ok((bucket_rules::commit(self.client, self.key, staged, self.options, self.condition).await?, length))
            }
            // An abort would wait as long again for servers that are gone.
            Err(error) if error.client_error().is_some_and(ClientError::retry) => Err(error),
            Err(error) => {
                writer.abort().await;
                Err(error)
            }
        }
    }

    /// Stores a value in a bucket that has rules.
    async fn stage_and_commit(self, value: Bytes) -> Result<CasOutcome, CliError> {
        let mut writer = self.client.writer(self.key, WriteOptions::default());
        writer.append_shared(value).await?;
        bucket_rules::commit(self.client, self.key, writer.stage().await?, self.options, self.condition).await
    }

    /// Reads a file into a room (write buffer), which lies in the store of a server on this machine if there is one.
    async fn fill_room(&self, mut input: Input, length: usize) -> Result<CasOutcome, CliError> {
        let mut room = self.client.create(self.key, length).await?;
        let filled = self.interrupt.guard(async {
            let mut offset = 0;
            while let Some(piece) = input.next().await? {
                room.get_mut(offset..offset + piece.len()).ok_or_else(|| input.changed())?.copy_from_slice(&piece);
                offset += piece.len();
                self.progress.inc(piece.len() as u64);
            }
            if offset == length { Ok(()) } else { Err(input.changed()) }
        });
        filled.await?;
        Ok(room.seal_if(self.condition).await?)
    }
}
