//! Translates denies into rules for the native protocol. A rule may forbid more than its statement, but never less.

use star_core::{
    object::SYSTEM_PREFIX,
    security::{DenyRule, Verb},
};

use super::{Action, Condition, Effect, Policy, Right};

/// Returns the native verbs that can have an action's effect.
fn verbs_of(action: Action) -> &'static [Verb] {
    match action {
        Action::PutObject => &[Verb::Add, Verb::Overwrite],
        Action::DeleteObject => &[Verb::Delete],
        // Either destroys an object that is not recorded as a version yet.
        Action::DeleteObjectVersion => &[Verb::Delete, Verb::Overwrite],
        // A native read returns the attributes too.
        _ if action.is_on_object() && action.right() == Right::To(Verb::Read) => &[Verb::Read],
        _ => &[],
    }
}

impl Policy {
    /// Returns the rules that bind native clients as this policy of `bucket` binds those of S3.
    pub(crate) fn deny_rules(&self, bucket: &str) -> Vec<DenyRule> {
        let mut rules = Vec::new();
        for statement in self.with_effect(Effect::Deny) {
            if !statement.conditions.iter().all(Condition::may_hold_natively) {
                continue;
            }
            let actions = statement.actions_in(bucket);
            let rule = |verbs, prefix| DenyRule::new(bucket, statement.key_ids.clone(), verbs, prefix);
            // The deny of a delete implies that of a version's delete. Alone, it leaves overwrites allowed, as in S3.
            let is_implied = |action| action == Action::DeleteObjectVersion && actions.contains(Action::DeleteObject);
            let mut verbs: Vec<_> = actions.iter().filter(|it| !is_implied(*it)).flat_map(verbs_of).copied().collect();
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
        rules
    }
}
