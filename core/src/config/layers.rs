//! Reads the file, variables and flags as layers of entries, each of which knows where it came from.

use std::{
    collections::{BTreeMap, BTreeSet},
    path::Path,
};

use toml::{Table, Value, de::DeTable};

use super::{Config, ConfigError, ENV_PREFIX};
use crate::bounded;

/// Entries by section and key; later ones replace earlier ones.
#[derive(Debug, Default)]
pub(super) struct Layers {
    entries: Table,
    /// What set each `section.key`.
    origins: BTreeMap<String, String>,
    /// The file and line of each element, for each `section.key` that is a list in the file.
    element_origins: BTreeMap<String, Vec<String>>,
    /// Each `section.key` that a variable or a flag set.
    outside: BTreeSet<String>,
}

impl Layers {
    pub(super) fn add_file(&mut self, path: &Path) -> Result<(), ConfigError> {
        let text = read(path).map_err(|reason| ConfigError::Unreadable { path: path.to_owned(), reason })?;
        let line_at = |place: usize| line_at(&text, place);
        let syntax = |error: toml::de::Error| {
            let line = error.span().map_or(1, |span| line_of_error(&text, span.start, error.message()));
            let oddity = oddity(text.lines().nth(line - 1).unwrap_or_default());
            ConfigError::Syntax { path: path.to_owned(), line, reason: format!("{}{oddity}", error.message()) }
        };
        let table: Table = toml::from_str(&text).map_err(syntax)?;
        // The same document again, for the places of its keys.
        let places = DeTable::parse(&text).map_err(syntax)?;
        let mut lines = BTreeMap::new();
        for (section, content) in places.get_ref() {
            let name = section.get_ref();
            lines.insert(name.to_string(), line_at(section.span().start));
            for (key, value) in content.get_ref().as_table().into_iter().flatten() {
                let full_key = format!("{name}.{}", key.get_ref());
                lines.insert(full_key.clone(), line_at(key.span().start));
                if let Some(list) = value.get_ref().as_array() {
                    let origins = list.iter().map(|one| format!("{}:{}", path.display(), line_at(one.span().start)));
                    self.element_origins.insert(full_key, origins.collect());
                }
            }
        }
        let origin = |key: &str| format!("{}:{}", path.display(), lines.get(key).copied().unwrap_or(1));
        for (section, content) in table {
            match content {
                Value::Table(keys) if is_section(&section) => {
                    for (key, value) in keys {
                        let path = format!("{section}.{key}");
                        self.check_elements(&section, &key, &value)?;
                        // A number in quotes is a number where a text has no place.
                        let also = value.as_str().map_or_default(values);
                        let meanings: Vec<Value> = std::iter::once(value).chain(also).collect();
                        self.add(&section, &key, &meanings, origin(&path))?;
                    }
                }
                // An unknown section, or a key outside all sections.
                other => {
                    let alone = Table::from_iter([(section.clone(), other)]);
                    let checked = alone.try_into::<Config>();
                    checked.map_err(|error| entry_error(origin(&section), &section, &error))?;
                }
            }
        }
        Ok(())
    }

    /// Checks the elements of a list one by one, so that an error names the element's line.
    fn check_elements(&self, section: &str, key: &str, value: &Value) -> Result<(), ConfigError> {
        let path = format!("{section}.{key}");
        let parse = |list: Vec<Value>| {
            let keys = Table::from_iter([(key.to_owned(), Value::Array(list))]);
            Table::from_iter([(section.to_owned(), Value::Table(keys))]).try_into::<Config>()
        };
        // If the key takes no list, the fault is not that of an element.
        let elements = value.as_array().filter(|_| parse(Vec::new()).is_ok()).into_iter().flatten();
        for (element, origin) in elements.zip(self.element_origins.get(&path).into_iter().flatten()) {
            parse(vec![element.clone()]).map_err(|error| entry_error(origin.clone(), &path, &error))?;
        }
        Ok(())
    }

    /// Takes `STAR_SECTION__KEY`, and passes over all other variables.
    pub(super) fn add_variable(&mut self, name: &str, text: &str) -> Result<(), ConfigError> {
        let Some((section, key)) = name.strip_prefix(ENV_PREFIX).and_then(|rest| rest.split_once("__")) else {
            return Ok(());
        };
        let (section, key) = (section.to_ascii_lowercase(), key.to_ascii_lowercase());
        self.add(&section, &key, &values(text), format!("environment variable {name}"))?;
        self.outside.insert(format!("{section}.{key}"));
        Ok(())
    }

    pub(super) fn add_override(&mut self, path: &str, text: &str) -> Result<(), ConfigError> {
        let origin = "command line".to_owned();
        let Some((section, key)) = path.split_once('.') else {
            let reason = "a key is written as section.key, such as limits.key_bytes_max".to_owned();
            return Err(ConfigError::Entry { origin, key: path.to_owned(), reason });
        };
        self.add(section, key, &values(text), origin)?;
        self.outside.insert(path.to_owned());
        Ok(())
    }

    /// Whether a variable or a flag set this `section.key`.
    pub(super) fn is_given_outside(&self, path: &str) -> bool {
        self.outside.contains(path)
    }

    /// Sets an entry to the first of `values` that it can have.
    fn add(&mut self, section: &str, key: &str, values: &[Value], origin: String) -> Result<(), ConfigError> {
        let path = format!("{section}.{key}");
        let mut first_error = None;
        for value in values {
            let keys = Table::from_iter([(key.to_owned(), value.clone())]);
            let alone = Table::from_iter([(section.to_owned(), Value::Table(keys.clone()))]);
            match alone.try_into::<Config>() {
                Ok(_) => {
                    let content = self.entries.entry(section).or_insert_with(|| Value::Table(Table::new()));
                    content.as_table_mut().expect("only tables are put in").extend(keys);
                    self.origins.insert(path, origin);
                    return Ok(());
                }
                Err(error) => {
                    first_error.get_or_insert(error);
                }
            }
        }
        first_error.map_or(Ok(()), |error| Err(entry_error(origin, &path, &error)))
    }

    /// All layers as one.
    pub(super) fn config(&self) -> Result<Config, ConfigError> {
        let all = self.entries.clone().try_into::<Config>();
        all.map_err(|error| entry_error("merged configuration".to_owned(), "configuration", &error))
    }

    /// An error about a key, with what set it.
    pub(super) fn error(&self, key: &str, reason: String) -> ConfigError {
        self.error_in(key, None, reason)
    }

    /// An error about a key, or about the element of its list with this index.
    pub(super) fn error_in(&self, key: &str, element: Option<usize>, reason: String) -> ConfigError {
        let in_file = self.element_origins.get(key).filter(|_| !self.is_given_outside(key));
        let origin = element.and_then(|index| in_file?.get(index)).or_else(|| self.origins.get(key));
        let origin = origin.cloned().unwrap_or_else(|| "default value".to_owned());
        ConfigError::Entry { origin, key: key.to_owned(), reason }
    }
}

fn is_section(name: &str) -> bool {
    Table::from_iter([(name.to_owned(), Value::Table(Table::new()))]).try_into::<Config>().is_ok()
}

/// What a bare text can mean: a TOML value, or a string without its quotes.
fn values(text: &str) -> Vec<Value> {
    let parsed = toml::from_str::<Table>(&format!("value = {text}")).ok();
    let parsed = parsed.filter(|table| table.len() == 1).and_then(|mut table| table.remove("value"));
    parsed.into_iter().chain([Value::String(text.to_owned())]).collect()
}

fn entry_error(origin: String, key: &str, error: &toml::de::Error) -> ConfigError {
    ConfigError::Entry { origin, key: key.to_owned(), reason: error.message().to_owned() }
}

/// A file with all settings and their comments has less than a tenth as many.
const TOKENS_MAX: usize = 50_000;

/// Reads a file whose TOML is within the limits. The error is for people.
pub(super) fn read(path: &Path) -> Result<String, String> {
    let text = bounded::read_text(path).map_err(|error| error.to_string())?;
    bounded::toml::check(&text, TOKENS_MAX).map(|()| text)
}

/// Returns the line of the byte at `place`, counted from 1. The end of the text belongs to its last line.
pub(super) fn line_at(text: &str, place: usize) -> usize {
    1 + memchr::memchr_iter(b'\n', &text.as_bytes()[..place.min(text.len().saturating_sub(1))]).count()
}

/// Returns the line to correct for a syntax error at `place`. The parser notices a missing comma or bracket only at what follows.
pub(super) fn line_of_error(text: &str, place: usize, message: &str) -> usize {
    let is_noticed_late = ["missing comma", "unclosed"].iter().any(|start| message.starts_with(start));
    let before = text.get(..place).filter(|_| is_noticed_late).unwrap_or_default();
    let has_content = |(_, line): &(usize, &str)| !line.trim().is_empty() && !line.trim().starts_with('#');
    before.lines().enumerate().filter(has_content).last().map_or_else(|| line_at(text, place), |(index, _)| index + 1)
}

/// What a line has that looks like something else; the end of an error about it.
pub(super) fn oddity(line: &str) -> &'static str {
    if line.trim_start().starts_with("```") {
        "; the line with ``` is not part of the configuration: remove it"
    } else if line.contains(['\u{a0}', '\u{202f}', '\u{2007}']) {
        "; the line has a non-breaking space: replace it with a plain space"
    } else if line.contains(['\u{201c}', '\u{201d}', '\u{201e}', '\u{2018}', '\u{2019}']) {
        "; the line has typographic quotes: replace them with plain quotes"
    } else {
        ""
    }
}
