//! Reads typed values from parsed TOML. Each error names its line.

use std::fmt::Display;

use chrono::{DateTime, NaiveDate, NaiveTime};
use star_core::config::units::parse_size;
use toml::de::DeValue;

use super::{FileError, Inputs, Result};

/// Returns the line of a byte, from 1.
pub(super) fn line_at(line_ends: &[usize], offset: usize) -> usize {
    line_ends.partition_point(|end| *end < offset) + 1
}

/// A value with its name and its place in the file. The items of an array have the array's name.
#[derive(Clone, Copy)]
pub(super) struct Node<'a> {
    pub(super) name: &'a str,
    pub(super) line: usize,
    pub(super) value: &'a DeValue<'a>,
    /// The line on which the value ends.
    pub(super) last_line: usize,
    line_ends: &'a [usize],
}

/// The entries of a table whose names are all known.
pub(super) struct Table<'a>(Vec<Node<'a>>);

impl<'a> Table<'a> {
    pub(super) fn get(&self, name: &str) -> Option<Node<'a>> {
        self.0.iter().find(|node| node.name == name).copied()
    }

    /// Returns the only entry with one of these names. Fails if there are several.
    pub(super) fn one_of(&self, names: &[&str]) -> Result<Option<Node<'a>>> {
        let mut found = self.0.iter().filter(|node| names.contains(&node.name));
        match (found.next(), found.next()) {
            (Some(first), Some(second)) => {
                Err(second.error(format!("{} and {} exclude each other. Remove one", first.name, second.name)))
            }
            (first, _) => Ok(first.copied()),
        }
    }
}

impl<'a> Node<'a> {
    pub(super) fn root(value: &'a DeValue<'a>, line_ends: &'a [usize]) -> Self {
        Self { name: "the file", line: 1, value, last_line: 1, line_ends }
    }

    pub(super) fn error(self, message: impl Into<String>) -> FileError {
        FileError::new(self.line, message)
    }

    /// Returns an error that begins with the value's name.
    pub(super) fn invalid(self, why: impl Display) -> FileError {
        self.error(format!("{}: {why}", self.name))
    }

    /// Returns the error for a value of the wrong type or form. It does not quote the value, which may be a secret.
    pub(super) fn expected(self, what: &str) -> FileError {
        self.error(format!("{} must be {what}", self.name))
    }

    pub(super) fn is_false(self) -> bool {
        self.value.as_bool() == Some(false)
    }

    fn child(self, name: &'a str, start: usize, value: &'a toml::Spanned<DeValue<'a>>) -> Self {
        let line = line_at(self.line_ends, start);
        let last_line = line_at(self.line_ends, value.span().end);
        Self { name, line, value: value.get_ref(), last_line, line_ends: self.line_ends }
    }

    /// Returns the entries of a table, in the order of the lines.
    pub(super) fn entries(self) -> Result<Vec<Self>> {
        let DeValue::Table(table) = self.value else { return Err(self.expected("a table")) };
        let mut entries: Vec<_> =
            table.iter().map(|(name, value)| self.child(name.get_ref(), name.span().start, value)).collect();
        entries.sort_by_key(|node| node.line);
        Ok(entries)
    }

    /// Returns a table, which may have only the `known` names.
    pub(super) fn table(self, known: &[&str]) -> Result<Table<'a>> {
        let entries = self.entries()?;
        let Some(unknown) = entries.iter().find(|node| !known.contains(&node.name)) else { return Ok(Table(entries)) };
        let advice = match closest(unknown.name, known) {
            Some(name) => format!("Did you mean {name}?"),
            None if unknown.value.is_table() && !known.contains(&"buckets") => {
                format!("A name with a dot needs quotes. The fields are {}", known.join(", "))
            }
            None => format!("The fields are {}", known.join(", ")),
        };
        Err(unknown.error(format!("{} has no field {:?}. {advice}", self.name, unknown.name)))
    }

    /// Returns the items of an array, or else the value itself.
    pub(super) fn items(self) -> Vec<Self> {
        match self.value {
            DeValue::Array(items) => items.iter().map(|item| self.child(self.name, item.span().start, item)).collect(),
            _ => vec![self],
        }
    }

    pub(super) fn text(self) -> Result<&'a str> {
        self.value.as_str().ok_or_else(|| self.expected("a string in quotes"))
    }

    pub(super) fn texts(self) -> Result<Vec<String>> {
        let text =
            |item: Self| item.value.as_str().map(str::to_owned).ok_or_else(|| item.expected("a list of strings"));
        self.items().into_iter().map(text).collect()
    }

    /// Returns the one of `choices` that a string equals, in any case.
    pub(super) fn choice(self, choices: &[&'static str]) -> Result<&'static str> {
        let text = self.value.as_str().unwrap_or_default();
        let found = choices.iter().find(|choice| choice.eq_ignore_ascii_case(text));
        found.copied().ok_or_else(|| self.expected(&format!("one of {choices:?}")))
    }

    pub(super) fn flag(self) -> Result<bool> {
        self.value.as_bool().ok_or_else(|| self.expected("true or false, without quotes"))
    }

    /// Returns a whole number. One that exceeds TOML's range is a string.
    pub(super) fn count(self) -> Result<u64> {
        let number = match self.value {
            DeValue::Integer(number) => u64::from_str_radix(number.as_str(), number.radix()).ok(),
            DeValue::String(digits) => digits.parse().ok(),
            _ => None,
        };
        number.ok_or_else(|| self.expected("a whole number that is not negative"))
    }

    pub(super) fn size(self) -> Result<u64> {
        match self.value.as_str() {
            // A print has a string for a number that TOML cannot hold.
            Some(text) if text.trim().parse::<i64>().is_ok() => {
                Err(self.expected("a size with a unit, such as \"500 GiB\""))
            }
            Some(text) => parse_size(text).map_err(|why| self.invalid(why)),
            None => self.count().map_err(|_| self.expected("a size such as \"500 GiB\"")),
        }
    }

    /// Returns milliseconds since 1970. A date stands for its start in UTC.
    pub(super) fn time_ms(self) -> Result<u64> {
        let text = match self.value {
            DeValue::Datetime(time) => time.to_string(),
            other => other.as_str().unwrap_or_default().to_owned(),
        };
        let date = NaiveDate::parse_from_str(&text, "%Y-%m-%d").map(|date| date.and_time(NaiveTime::MIN).and_utc());
        let time = date.or_else(|_| DateTime::parse_from_rfc3339(&text).map(|time| time.to_utc()));
        let ms = time.ok().and_then(|time| u64::try_from(time.timestamp_millis()).ok());
        ms.filter(|ms| *ms <= super::documents::TIME_MS_MAX).ok_or_else(|| {
            self.expected("a date such as 2030-01-31, or a time with its zone such as 2030-01-31T12:00:00Z")
        })
    }

    /// Returns the text of the variable or the file that a field such as `secret_env` or `secret_file` names.
    pub(super) fn secret_text(self, inputs: &dyn Inputs) -> Result<String> {
        if !self.name.ends_with("_env") {
            return self.file(inputs);
        }
        // The error omits the name, which may be the secret itself by mistake.
        let bytes = inputs.variable(self.text()?).ok_or_else(|| self.invalid("that variable is not set"))?;
        star_core::text::decode(&bytes).map_err(|_| self.invalid("that variable is not UTF-8"))
    }

    /// Returns the text of the file that it names. The error omits the path, which may be a secret by mistake.
    pub(super) fn file(self, inputs: &dyn Inputs) -> Result<String> {
        let unreadable =
            |error| self.invalid(format_args!("cannot read the file, whose path is relative to this one: {error}"));
        let bytes = inputs.file(self.text()?).map_err(unreadable)?;
        star_core::text::decode(&bytes).map_err(|error| self.invalid(format_args!("cannot read the file: {error}")))
    }
}

/// Returns the known name that `typed` probably stands for.
fn closest<'a>(typed: &str, known: &[&'a str]) -> Option<&'a str> {
    let typed = typed.to_ascii_lowercase();
    let (distance, name) = known.iter().map(|name| (edit_distance(typed.as_bytes(), name.as_bytes()), *name)).min()?;
    (distance <= (name.len() / 3).max(2).min(name.len() - 1)).then_some(name)
}

fn edit_distance(one: &[u8], other: &[u8]) -> usize {
    let mut row: Vec<_> = (0..=other.len()).collect();
    for (index, byte) in one.iter().enumerate() {
        let mut diagonal = std::mem::replace(&mut row[0], index + 1);
        for (column, wanted) in other.iter().enumerate() {
            let cost = (diagonal + usize::from(byte != wanted)).min(row[column] + 1).min(row[column + 1] + 1);
            diagonal = std::mem::replace(&mut row[column + 1], cost);
        }
    }
    row[other.len()]
}
