//! The policies of buckets, of client keys and of temporary keys, in Amazon's policy language.

mod action;
mod attempt;
mod condition;
mod json;
mod key;
mod native;
mod of_key;
mod other_actions;
mod parse;
#[cfg(test)]
mod tests;

use star_core::security::{Pattern, Selection, Verb};

use self::condition::Condition;
pub(crate) use self::{
    action::{Action, Actions, Right},
    attempt::{Attempt, Fact},
    parse::{Subject, compact},
};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Effect {
    Allow,
    Deny,
}

/// A parsed policy. The default allows nothing.
#[derive(Clone, Debug, Default)]
pub(crate) struct Policy {
    statements: Vec<Statement>,
    compares_labels: bool,
}

#[derive(Clone, Debug)]
struct Statement {
    effect: Effect,
    /// An exception also selects anonymous callers.
    key_ids: Selection<String>,
    /// Empty if the statement has no effect.
    actions: Actions,
    /// Matched against `bucket/key`, or `bucket`.
    resources: Selection<Pattern>,
    conditions: Vec<Condition>,
}

impl Statement {
    fn is_for(&self, key_id: Option<&str>) -> bool {
        self.key_ids.selects(|id| Some(id.as_str()) == key_id)
    }

    fn applies(&self, attempt: Attempt<'_>) -> bool {
        let Attempt { key_id, action, resource, .. } = attempt;
        (self.actions.contains(action) || self.includes_tagging(attempt))
            && self.is_for(key_id)
            && self.resources.selects(|pattern| pattern.matches(resource))
            && self.conditions.iter().all(|condition| condition.holds(attempt, self.effect))
    }

    /// An allow of writes that compares their tags includes setting these, because it could not be used otherwise.
    fn includes_tagging(&self, attempt: Attempt<'_>) -> bool {
        attempt.is_on_new_object
            && attempt.action == Action::PutObjectTagging
            && self.effect == Effect::Allow
            && self.actions.contains(Action::PutObject)
            && self.conditions.iter().any(|condition| condition.key.is_new_tag())
    }

    /// No condition makes a statement private. Even a single address may be that of a proxy, which everybody can use.
    fn is_public(&self) -> bool {
        self.effect == Effect::Allow && self.is_for(None) && !self.actions.is_empty()
    }

    /// Returns its actions that apply to the bucket, or may apply to an object in it.
    fn actions_in(&self, bucket: &str) -> Actions {
        let has_bucket = self.resources.selects(|pattern| pattern.matches(bucket));
        let has_objects = self.resources.may_select_under(&format!("{bucket}/"));
        self.actions.filter(|action| if action.is_on_object() { has_objects } else { has_bucket })
    }
}

impl Policy {
    pub(crate) fn denies(&self, attempt: Attempt<'_>) -> bool {
        self.with_effect(Effect::Deny).any(|statement| statement.applies(attempt))
    }

    /// Returns whether a statement allows the attempt. A deny may still apply.
    pub(crate) fn allows(&self, attempt: Attempt<'_>, ignores_public: bool) -> bool {
        self.allowing(ignores_public).any(|statement| statement.applies(attempt))
    }

    /// Returns whether a statement allows this caller the action on any resource.
    pub(crate) fn may_allow(&self, key_id: Option<&str>, action: Action, ignores_public: bool) -> bool {
        self.allowing(ignores_public).any(|statement| statement.actions.contains(action) && statement.is_for(key_id))
    }

    /// Returns whether a condition needs the tags or the lock of a version.
    pub(crate) fn compares_labels(&self) -> bool {
        self.compares_labels
    }

    pub(crate) fn has_deny(&self) -> bool {
        self.with_effect(Effect::Deny).next().is_some()
    }

    pub(crate) fn is_public(&self) -> bool {
        self.statements.iter().any(Statement::is_public)
    }

    /// Returns the ids of the client keys that it names, each with whether a deny is for that key.
    pub(crate) fn key_ids(&self) -> impl Iterator<Item = (&String, bool)> {
        self.statements.iter().flat_map(|statement| {
            let is_denied = statement.effect == Effect::Deny && !statement.is_for(None);
            listed(&statement.key_ids).iter().map(move |id| (id, is_denied))
        })
    }

    /// Describes what it allows everybody, such as `read photos/public/*`.
    pub(crate) fn describe_public(&self, bucket: &str) -> Vec<String> {
        const SETTINGS: &str = "read settings of the bucket";
        let mut lines = Vec::new();
        for statement in self.statements.iter().filter(|statement| statement.is_public()) {
            let actions = statement.actions_in(bucket);
            let has = |is_wanted: fn(Action) -> bool| actions.iter().any(is_wanted);
            let patterns = listed(&statement.resources).iter().filter(|it| it.may_match_under(&format!("{bucket}/")));
            let named = patterns.cloned().map(String::from).collect::<Vec<_>>().join(" and ");
            let objects = match statement.resources {
                Selection::Except(_) if named.is_empty() => "all objects".to_owned(),
                Selection::Except(_) => format!("all objects except {named}"),
                Selection::Only(_) => named,
            };
            let suffix = if statement.conditions.is_empty() { "" } else { " on a condition" };
            let kinds = [
                (
                    has(|action| action.is_on_object() && action.right() == Right::To(Verb::Read)),
                    format!("read {objects}"),
                ),
                (has(|action| action.is_on_object() && !action.is_read()), format!("change {objects}")),
                (
                    has(|action| matches!(action, Action::ListBucket | Action::ListBucketVersions)),
                    "list the bucket".to_owned(),
                ),
                (has(|action| action == Action::ListBucketMultipartUploads), "list unfinished uploads".to_owned()),
                (has(|action| !action.is_on_object() && action.right() == Right::To(Verb::Read)), SETTINGS.to_owned()),
                (
                    has(|action| matches!(action.right(), Right::Configure | Right::Manage)),
                    "configure the bucket".to_owned(),
                ),
            ];
            lines.extend(kinds.into_iter().filter(|(is_allowed, _)| *is_allowed).map(|(_, text)| text + suffix));
        }
        if lines.is_empty() && self.is_public() {
            lines.push(SETTINGS.to_owned());
        }
        let is_limited = self.with_effect(Effect::Deny).any(|statement| statement.is_for(None));
        if let Some(last) = lines.last_mut().filter(|_| is_limited) {
            last.push_str(", unless the policy denies it");
        }
        lines
    }

    fn allowing(&self, ignores_public: bool) -> impl Iterator<Item = &Statement> {
        self.with_effect(Effect::Allow).filter(move |statement| !(ignores_public && statement.is_public()))
    }

    fn with_effect(&self, effect: Effect) -> impl Iterator<Item = &Statement> {
        self.statements.iter().filter(move |statement| statement.effect == effect && !statement.actions.is_empty())
    }
}

fn listed<T>(selection: &Selection<T>) -> &[T] {
    match selection {
        Selection::Only(items) | Selection::Except(items) => items,
    }
}
