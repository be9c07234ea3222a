//! Parses and evaluates a bucket's lifecycle configuration.

use std::collections::BTreeSet;

use crate::{
    error::{Code, Result, ensure},
    http::{
        text::{DAY_MS, parse_iso_time},
        xml::Element,
    },
    store::{Entry, Object, Tags},
};

const RULES_MAX: usize = 1000;

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Rule {
    pub(crate) id: String,
    pub(super) prefix: String,
    tags: Vec<(String, String)>,
    larger_than: Option<u64>,
    smaller_than: Option<u64>,
    days: Option<u64>,
    date_ms: Option<u64>,
    removes_markers: bool,
    /// With 0, only `newer_versions` decides.
    noncurrent_days: Option<u64>,
    /// How many noncurrent versions stay at any age.
    pub(super) newer_versions: u64,
    pub(super) upload_days: Option<u64>,
}

/// Returns the first midnight that is at least `days` after a time.
pub(super) fn after_days(since_ms: u64, days: u64, day_ms: u64) -> u64 {
    since_ms.div_ceil(day_ms).saturating_add(days).saturating_mul(day_ms)
}

/// Validates the values of a configuration, and returns its enabled rules. `api::elements` checks the names of its elements.
pub(crate) fn parse(configuration: &Element) -> Result<Vec<Rule>> {
    let mut ids = BTreeSet::new();
    let mut rules = Vec::new();
    for element in configuration.rules(RULES_MAX)? {
        let rule = Rule::parse(element)?;
        let status = element.required("Status")?;
        ensure!(["Enabled", "Disabled"].contains(&status), MalformedXML, "Status must be Enabled or Disabled");
        ensure!(
            rule.id.len() <= 255 && ids.insert(rule.id.clone()),
            InvalidArgument,
            "a rule's ID must be unique, with at most 255 bytes"
        );
        rules.extend((status == "Enabled").then_some(rule));
    }
    Ok(rules)
}

/// Returns the prefixes of the enabled rules in `new` that expire objects or versions, and that `old` lacks.
pub(crate) fn newly_expiring(old: Option<&Element>, new: &Element) -> Result<Vec<String>> {
    let known = old.and_then(|old| parse(old).ok()).unwrap_or_default();
    let is_known = |rule: &Rule| known.iter().any(|old| Rule { id: rule.id.clone(), ..old.clone() } == *rule);
    let added = parse(new)?.into_iter().filter(|rule| rule.expires_versions() && !is_known(rule));
    Ok(added.map(|rule| rule.prefix).collect())
}

fn positive(element: &Element, name: &'static str) -> Result<Option<u64>> {
    let number = element.parsed::<i32>(name)?;
    ensure!(number.is_none_or(i32::is_positive), InvalidArgument, "{name} must be at least 1");
    Ok(number.map(|number| number as u64))
}

impl Rule {
    fn parse(element: &Element) -> Result<Self> {
        let actions = ["Expiration", "NoncurrentVersionExpiration", "AbortIncompleteMultipartUpload"];
        let mut rule = Self { id: element.text_of("ID").unwrap_or_default().to_owned(), ..Self::default() };
        rule.add_conditions(element)?;
        if let Some(filter) = element.child("Filter") {
            rule.add_conditions(filter)?;
            filter.all("And").try_for_each(|all| rule.add_conditions(all))?;
        }
        let [current, noncurrent, uploads] = actions.map(|name| element.child(name));
        ensure!(current.or(noncurrent).or(uploads).is_some(), InvalidRequest, "a rule needs an action");
        if let Some(action) = current {
            let midnight = |text| parse_iso_time(text).filter(|ms| ms.is_multiple_of(DAY_MS));
            let date = action.text_of("Date").map(|text| {
                midnight(text).ok_or_else(|| Code::InvalidArgument.because("Date must be a midnight in UTC"))
            });
            rule.days = positive(action, "Days")?;
            rule.date_ms = date.transpose()?;
            ensure!(rule.days.and(rule.date_ms).is_none(), MalformedXML, "Expiration has Days or a Date, not both");
            rule.removes_markers = action.parsed("ExpiredObjectDeleteMarker")?.unwrap_or(false);
        }
        if let Some(action) = noncurrent {
            rule.newer_versions = action.parsed("NewerNoncurrentVersions")?.unwrap_or(0);
            let has_no_days = action.parsed::<i32>("NoncurrentDays")?.is_none_or(|days| days == 0);
            rule.noncurrent_days =
                if has_no_days && rule.newer_versions > 0 { Some(0) } else { positive(action, "NoncurrentDays")? };
            ensure!(
                rule.noncurrent_days.is_some(),
                MalformedXML,
                "NoncurrentVersionExpiration needs NoncurrentDays, or NewerNoncurrentVersions of at least 1"
            );
        }
        if let Some(action) = uploads {
            action.required("DaysAfterInitiation")?;
            rule.upload_days = positive(action, "DaysAfterInitiation")?;
            let has_only_prefix = rule.tags.is_empty() && rule.larger_than.or(rule.smaller_than).is_none();
            ensure!(has_only_prefix, InvalidRequest, "a rule that aborts uploads can filter only by prefix");
        }
        Ok(rule)
    }

    fn add_conditions(&mut self, element: &Element) -> Result<()> {
        if let Some(prefix) = element.child("Prefix").filter(|prefix| **prefix != Element::new("Prefix")) {
            ensure!(
                self.prefix.is_empty() && prefix.children.is_empty(),
                MalformedXML,
                "a rule has one prefix, which is text"
            );
            ensure!(prefix.text.len() <= 1024, InvalidArgument, "a prefix has at most 1024 bytes");
            self.prefix.clone_from(&prefix.text);
        }
        for tag in element.all("Tag") {
            self.tags.push((tag.required("Key")?.to_owned(), tag.text_of("Value").unwrap_or_default().to_owned()));
        }
        self.larger_than = self.larger_than.max(element.parsed("ObjectSizeGreaterThan")?);
        self.smaller_than = self.smaller_than.into_iter().chain(element.parsed("ObjectSizeLessThan")?).min();
        Ok(())
    }

    fn covers(&self, key: &str, size: u64, tags: &Tags) -> bool {
        key.starts_with(&self.prefix)
            && self.larger_than.is_none_or(|limit| size > limit)
            && self.smaller_than.is_none_or(|limit| size < limit)
            && self.tags.iter().all(|(name, value)| tags.get(name) == Some(value))
    }

    /// Returns whether it may expire the object of a key after some days.
    pub(crate) fn counts_days(&self, key: &str) -> bool {
        self.days.is_some() && key.starts_with(&self.prefix)
    }

    pub(super) fn expires_objects(&self) -> bool {
        self.days.or(self.date_ms).is_some()
    }

    pub(super) fn expires_versions(&self) -> bool {
        self.expires_objects() || self.removes_markers || self.noncurrent_days.is_some()
    }

    fn deadline_after(&self, written_ms: Option<u64>, day_ms: u64) -> Option<u64> {
        self.date_ms.or_else(|| Some(after_days(written_ms?, self.days?, day_ms)))
    }

    /// Returns when a key's current object expires.
    pub(crate) fn deadline_ms(&self, key: &str, object: &Object, day_ms: u64) -> Option<u64> {
        self.deadline_after(object.written_ms(), day_ms)
            .filter(|_| self.covers(key, object.info.size, &object.meta.labels.tags))
    }

    /// Returns the days after which an object expires, if the time of its write is unknown.
    pub(super) fn days_of_undated(&self, key: &str, object: &Object) -> Option<u64> {
        self.days
            .filter(|_| object.written_ms().is_none() && self.covers(key, object.info.size, &object.meta.labels.tags))
    }

    fn covers_entry(&self, key: &str, entry: &Entry) -> bool {
        self.covers(key, entry.content.as_ref().map_or(0, |content| content.size), &entry.labels.tags)
    }

    pub(super) fn expires_noncurrent(&self) -> bool {
        self.noncurrent_days.is_some()
    }

    /// Returns whether an entry that has been noncurrent since `replaced_ms` has expired.
    pub(super) fn removes_noncurrent(
        &self,
        key: &str,
        entry: &Entry,
        replaced_ms: u64,
        now_ms: u64,
        day_ms: u64,
    ) -> bool {
        self.noncurrent_days.is_some_and(|days| days == 0 || after_days(replaced_ms, days, day_ms) <= now_ms)
            && self.covers_entry(key, entry)
            && entry.check_unlocked(false, now_ms).is_ok()
    }

    /// Returns whether it may have removed a version of this key that became noncurrent at `replaced_ms`.
    pub(crate) fn may_have_removed(&self, key: &str, replaced_ms: u64, now_ms: u64) -> bool {
        // A gateway that knows rules without days also records its removals.
        key.starts_with(&self.prefix)
            && self.noncurrent_days.is_some_and(|days| days > 0 && after_days(replaced_ms, days, DAY_MS) <= now_ms)
    }

    /// Returns whether an entry is a delete marker that has expired, if it is the key's only entry.
    pub(super) fn removes_lone_marker(&self, key: &str, entry: &Entry, now_ms: u64, day_ms: u64) -> bool {
        let is_old = self.deadline_after(Some(entry.added_ms), day_ms).is_some_and(|deadline| deadline <= now_ms);
        entry.content.is_none() && self.covers_entry(key, entry) && (self.removes_markers || is_old)
    }
}
