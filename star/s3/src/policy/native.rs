//! Translates denies into rules for the native protocol. A rule may forbid more than its statement, but never less.

use star_core::{
    object::SYSTEM_PREFIX,
    security::{DenyRule, Selection, Verb},
};

use super::{Action, Condition, Effect, Fact, Policy, Right};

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

impl Policy {
    /// Returns whether a deny binds native clients in every request, because the servers cannot evaluate one of its conditions.
    pub(crate) fn has_wider_native_deny(&self) -> bool {
        self.with_effect(Effect::Deny).any(|statement| {
            statement.conditions.iter().all(Condition::may_hold_natively)
                && statement.conditions.iter().any(|condition| matches!(condition.key.native_values(), Fact::Unknown))
        })
    }

    /// Returns the rules that bind native clients as this policy of `bucket` binds those of S3.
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
