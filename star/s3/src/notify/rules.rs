//! A bucket's notification configuration: which events go to which target.

use serde::{Deserialize, Serialize};

use super::event::{self, Event};
use crate::{
    error::{Code, Result, ensure},
    http::xml::Element,
};

const RULES_MAX: usize = 100;
const EVENTS_MAX: usize = 32;
const TEXT_BYTES_MAX: usize = 1024;
/// `mc event add` names it by default. Star has no events for reads, so a rule must also name another.
const READS: &str = "s3:ObjectAccessed:*";

/// One `QueueConfiguration`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct Rule {
    pub(crate) id: String,
    arn: String,
    events: Vec<String>,
    prefix: String,
    suffix: String,
}

fn target_of(arn: &str) -> Option<&str> {
    match arn.split(':').collect::<Vec<_>>()[..] {
        ["arn", _, "sqs", _, name, "webhook"] if !name.is_empty() => Some(name),
        _ => None,
    }
}

impl Rule {
    fn parse(element: &Element) -> Result<Self> {
        let mut rule = Self {
            id: element.text_of("Id").unwrap_or_default().to_owned(),
            arn: element.required("Queue")?.trim().to_owned(),
            events: element.all("Event").map(|event| event.text.trim().to_owned()).collect(),
            ..Self::default()
        };
        let keys = element.child("Filter").and_then(|filter| filter.child("S3Key"));
        for filter in keys.into_iter().flat_map(|keys| keys.all("FilterRule")) {
            let field = match filter.required("Name")?.to_ascii_lowercase().as_str() {
                "prefix" => &mut rule.prefix,
                "suffix" => &mut rule.suffix,
                _ => return Err(Code::InvalidArgument.because("the name of a FilterRule must be prefix or suffix")),
            };
            ensure!(field.is_empty(), InvalidArgument, "a filter may have one prefix and one suffix");
            filter.required("Value")?.clone_into(field);
        }
        rule.check().map(|()| rule)
    }

    fn check(&self) -> Result<()> {
        let Self { id, arn, events, prefix, suffix } = self;
        ensure!(
            [id, arn, prefix, suffix].into_iter().chain(events).all(|text| text.len() <= TEXT_BYTES_MAX),
            InvalidArgument,
            "a text in a QueueConfiguration exceeds {TEXT_BYTES_MAX} bytes"
        );
        ensure!(
            target_of(arn).is_some(),
            InvalidArgument,
            "{arn:?} does not name a webhook. Write arn:minio:sqs::NAME:webhook"
        );
        ensure!(
            (1..=EVENTS_MAX).contains(&events.len()),
            InvalidArgument,
            "a QueueConfiguration must have 1 to {EVENTS_MAX} events"
        );
        let has_any = events.iter().any(|name| event::is_sent(name));
        for name in events {
            ensure!(
                event::is_sent(name) || has_any && name == READS,
                InvalidArgument,
                "Star does not send the event {name:?}. Use s3:ObjectCreated:* or s3:ObjectRemoved:*, or one of their events"
            );
        }
        Ok(())
    }

    /// Returns the name of its target.
    pub(crate) fn target(&self) -> &str {
        target_of(&self.arn).unwrap_or_default()
    }

    pub(crate) fn selects(&self, event: &Event) -> bool {
        event.matches(&self.events, &self.prefix, &self.suffix)
    }

    fn describe(&self) -> Element {
        let filters = [("prefix", &self.prefix), ("suffix", &self.suffix)].into_iter();
        let filters = filters.filter(|(_, value)| !value.is_empty());
        let keys = Element::new("S3Key").with_all(
            filters.map(|(name, value)| Element::new("FilterRule").field("Name", name).field("Value", value)),
        );
        let root = Element::new("QueueConfiguration").optional("Id", Some(&self.id).filter(|id| !id.is_empty()));
        let root = self.events.iter().fold(root.field("Queue", &self.arn), |root, name| root.field("Event", name));
        root.with_all((!keys.children.is_empty()).then(|| Element::new("Filter").with(keys)))
    }
}

/// Parses a `NotificationConfiguration`. It does not check whether the targets exist.
pub(crate) fn parse(root: &Element) -> Result<Vec<Rule>> {
    ensure!(root.name == "NotificationConfiguration", MalformedXML, "the body must be a NotificationConfiguration");
    ensure!(root.children.len() <= RULES_MAX, InvalidArgument, "a bucket may have {RULES_MAX} notification rules");
    let rules = root.all("QueueConfiguration").map(Rule::parse).collect::<Result<Vec<_>>>()?;
    for (index, Rule { id, .. }) in rules.iter().enumerate() {
        let is_unique = id.is_empty() || rules[..index].iter().all(|other| other.id != *id);
        ensure!(is_unique, InvalidArgument, "two rules have the id {id:?}");
    }
    Ok(rules)
}

/// Returns the `NotificationConfiguration` that has these rules.
pub(crate) fn describe(rules: &[Rule]) -> Element {
    Element::new("NotificationConfiguration").with_all(rules.iter().map(Rule::describe))
}
