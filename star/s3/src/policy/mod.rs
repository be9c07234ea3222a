//! The policies of buckets, of client keys and of temporary keys, in Amazon's policy language.

mod action;
mod attempt;
mod condition;
mod parse;
#[cfg(test)]
mod tests;

use star_core::{
    object::SYSTEM_PREFIX,
    security::{DenyRule, Pattern, Selection, Verb},
};

use self::condition::Condition;
pub(crate) use self::{
    action::{Action, Actions, Right},
    attempt::{Attempt, Fact},
    parse::{Subject, compact},
};
use crate::error::Result;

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

    /// Returns prefixes that together contain all its objects in the bucket.
    fn prefixes_in(&self, bucket: &str) -> Vec<String> {
        let whole = format!("{bucket}/");
        let Selection::Only(patterns) = &self.resources else { return vec![whole] };
        let literal_start = |pattern: &Pattern| {
            let text = String::from(pattern.clone());
            let start = text.split(['*', '?', '\\']).next().filter(|start| start.starts_with(&whole));
            start.unwrap_or(&whole).to_owned()
        };
        patterns.iter().filter(|pattern| pattern.may_match_under(&whole)).map(literal_start).collect()
    }
}

impl Policy {
    pub(crate) fn parse(text: &str, subject: Subject<'_>) -> Result<Self> {
        let statements = parse::statements(text, subject)?;
        let compares_labels =
            statements.iter().flat_map(|statement| &statement.conditions).any(|condition| condition.key.is_label());
        Ok(Self { statements, compares_labels })
    }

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

    /// Returns whether a statement allows the action on some part of the bucket.
    pub(crate) fn may_allow_in(&self, bucket: &str, action: Action) -> bool {
        self.with_effect(Effect::Allow).any(|statement| statement.actions_in(bucket).contains(action))
    }

    /// Returns an action that a bucket's policy allows everybody, and that this policy may not allow on the same resources.
    pub(crate) fn exceeded_by(&self, of_bucket: &Self, bucket: &str) -> Option<Action> {
        of_bucket.statements.iter().filter(|statement| statement.is_public()).find_map(|statement| {
            let prefixes = statement.prefixes_in(bucket);
            statement.actions_in(bucket).iter().find(|action| {
                if action.is_on_object() {
                    prefixes.iter().any(|prefix| !self.always_allows_under(*action, prefix))
                } else {
                    let has_bucket = |resources: &Selection<Pattern>| resources.selects(|it| it.matches(bucket));
                    !self.always_allows(*action, has_bucket, has_bucket)
                }
            })
        })
    }

    fn always_allows_under(&self, action: Action, prefix: &str) -> bool {
        let has_all = |resources: &Selection<Pattern>| match resources {
            Selection::Only(patterns) => patterns.iter().any(|pattern| pattern.matches_all_under(prefix)),
            Selection::Except(patterns) => !patterns.iter().any(|pattern| pattern.may_match_under(prefix)),
        };
        self.always_allows(action, has_all, |resources| resources.may_select_under(prefix))
    }

    /// Returns whether an allow without conditions has all the resources in question, and no deny has any of them.
    fn always_allows(
        &self,
        action: Action,
        has_all: impl Fn(&Selection<Pattern>) -> bool,
        has_any: impl Fn(&Selection<Pattern>) -> bool,
    ) -> bool {
        let about = |effect| self.with_effect(effect).filter(move |statement| statement.actions.contains(action));
        about(Effect::Allow).any(|statement| statement.conditions.is_empty() && has_all(&statement.resources))
            && !about(Effect::Deny).any(|statement| has_any(&statement.resources))
    }

    /// Returns whether a deny binds native clients in every request, because the servers cannot evaluate one of its conditions.
    pub(crate) fn has_wider_native_deny(&self) -> bool {
        self.with_effect(Effect::Deny).any(|statement| {
            statement.conditions.iter().all(Condition::may_hold_natively)
                && statement.conditions.iter().any(|condition| matches!(condition.key.native_values(), Fact::Unknown))
        })
    }

    /// Returns the rules that bind native clients as this policy of `bucket` binds those of S3. A rule may forbid more than its
    /// statement, but never less.
    pub(crate) fn deny_rules(&self, bucket: &str, is_versioned: bool) -> Vec<DenyRule> {
        let mut rules = Vec::new();
        for statement in self.with_effect(Effect::Deny) {
            if !statement.conditions.iter().all(Condition::may_hold_natively) {
                continue;
            }
            let actions = statement.actions_in(bucket);
            let rule = |verbs, prefix| DenyRule::new(bucket, statement.key_ids.clone(), verbs, prefix);
            let mut verbs: Vec<_> = actions.iter().flat_map(|action| verbs_of(action, is_versioned)).copied().collect();
            verbs.sort_unstable();
            verbs.dedup();
            if !verbs.is_empty() {
                let mut on_objects = rule(verbs, format!("{bucket}/"));
                on_objects.objects = statement.resources.clone();
                rules.push(on_objects);
            }
            if actions.contains(Action::ListBucketVersions) {
                rules.push(rule(vec![Verb::List], format!("{bucket}/")));
            }
            // The gateway's records have the settings, the versions and the parts. Only an admin can change them.
            if actions.iter().any(Action::is_read) {
                rules.push(rule(vec![Verb::Read, Verb::List], format!("{SYSTEM_PREFIX}{bucket}/")));
            }
        }
        if rules.is_empty() && self.has_deny() {
            // The cluster must stay closed for this deny too.
            rules.push(DenyRule::new(bucket, Selection::Only(Vec::new()), Vec::new(), format!("{bucket}/")));
        }
        rules
    }
}

fn listed<T>(selection: &Selection<T>) -> &[T] {
    match selection {
        Selection::Only(items) | Selection::Except(items) => items,
    }
}

/// Returns the native verbs that can have an action's effect.
fn verbs_of(action: Action, is_versioned: bool) -> &'static [Verb] {
    match action {
        Action::PutObject => &[Verb::Add, Verb::Overwrite],
        // Either destroys an object that is not recorded as a version yet.
        Action::DeleteObjectVersion if is_versioned => &[Verb::Delete, Verb::Overwrite],
        Action::DeleteObject | Action::DeleteObjectVersion => &[Verb::Delete],
        // A native read returns the attributes too.
        _ if action.is_on_object() && action.right() == Right::To(Verb::Read) => &[Verb::Read],
        _ => &[],
    }
}
