//! What only the policy of a client key is asked.

use star_core::security::{Pattern, Selection};

use super::{Action, Effect, Policy, Statement};

impl Policy {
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
}

impl Statement {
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
