//! Translates the statements of one policy, so that Star decides each request as `MinIO` did.

use std::{collections::BTreeSet, fmt::Display};

use serde_json::{Value, json};
use star_core::planted::is_planted;
use star_s3::key_policy::normalize;

use super::{
    Remarks,
    actions::{ACTIONS, Action, LIST, LIST_VERSIONS, NEVER_ALLOWED, Place, Tags, WIDER_DENIES},
    conditions::{COPY_SOURCE, Condition, NEW_TAG, PREFIX, SOURCE_IP, TAG_KEYS, Translated, presence},
    resources::{self, Patterns, Resources},
    statement::{Clause, Statement, Variables},
};

const PROXIES: &str =
    "a policy compares the client's address. Behind a proxy, start every gateway with --trusted-proxy";
const LOST_ACLS: &str = "in Star, a bucket pattern such as *-logs gives no right on the ACLs of objects";
const DENIED_ACLS: &str = "in Star, the Deny of s3:PutBucketPolicy also stops uploads with a public ACL";

/// Returns a key's policy. `others` are the statements of its second policy, if it has one.
pub(super) fn translate(
    statements: &[&Statement],
    others: &[&Statement],
    variables: &Variables,
    remarks: &mut Remarks,
) -> Result<String, String> {
    let allows = |wanted: &dyn Fn(&Statement) -> bool| statements.iter().any(|it| !it.is_deny && wanted(it));
    let needs_plain_listing = |it: &&Statement| {
        if it.is_deny { lists_only_versions(it) } else { it.names(LIST) && !it.names(LIST_VERSIONS) }
    };
    for (denied, other, requests) in WIDER_DENIES {
        if statements.iter().any(|it| it.is_deny && it.names(denied) && !it.names(other))
            && allows(&|it| it.names(other))
        {
            remarks.warnings.insert(format!("in Star, the Deny of s3:{denied} also stops {requests}"));
        }
    }
    let mut translator = Translator {
        variables,
        remarks,
        allows_writes: allows(&|it| it.names("PutObject")),
        allows_only_versions: allows(&lists_only_versions),
        other_needs_plain_listing: others.iter().any(needs_plain_listing),
        seen: BTreeSet::new(),
        output: Vec::new(),
    };
    statements.iter().for_each(|statement| translator.add(statement));
    document(&translator.output)
}

fn lists_only_versions(statement: &Statement) -> bool {
    statement.names(LIST_VERSIONS) && !statement.names(LIST)
}

fn document(statements: &[Value]) -> Result<String, String> {
    let text = json!({"Version": "2012-10-17", "Statement": statements}).to_string();
    normalize(&text).map_err(|error| error.message().to_owned())
}

struct Translator<'a> {
    variables: &'a Variables,
    remarks: &'a mut Remarks,
    allows_writes: bool,
    /// Whether an `Allow` names the listing of versions without the plain one.
    allows_only_versions: bool,
    /// Whether the key's other policy may allow the listing of versions only by way of the plain one.
    other_needs_plain_listing: bool,
    /// The texts of `output`. A user and its groups often repeat a statement.
    seen: BTreeSet<String>,
    output: Vec<Value>,
}

impl Translator<'_> {
    fn add(&mut self, statement: &Statement) {
        let actions = self.actions(statement);
        if actions.is_empty() {
            return;
        }
        let resources = Resources::of(statement, self.variables);
        resources.reasons.iter().for_each(|why| self.report(statement, why));
        let parse = |clause| Condition::parse(clause, self.variables);
        let parsed: Vec<_> = statement.clauses.iter().map(parse).collect();
        let has_tags = parsed.iter().flatten().any(Condition::is_on_tags);
        for tags in [Tags::Existing, Tags::New, Tags::Absent] {
            let is_in_group = |action: &&Action| if has_tags { action.tags == tags } else { tags == Tags::Absent };
            let group: Vec<_> = actions.iter().filter(is_in_group).copied().collect();
            if group.is_empty() {
                continue;
            }
            for clauses in self.alternatives(statement, &parsed, tags) {
                self.add_by_place(statement, &group, &resources, &clauses);
                if !statement.is_deny {
                    self.add_implied(statement, &group, &resources.objects, &clauses);
                }
            }
        }
    }

    fn report(&mut self, statement: &Statement, why: impl Display) {
        let result = if statement.is_deny { "denies more" } else { "allows less" };
        self.remarks.problems.insert(format!("{} {result} in Star: {why}", statement.origin));
    }

    /// `MinIO` lists versions if all of a key's policies allow that, or if they all allow the plain listing.
    fn actions(&mut self, statement: &Statement) -> Vec<Action> {
        let mut has_versions = lists_only_versions(statement);
        if has_versions && statement.is_deny {
            has_versions = self.allows_only_versions;
            if has_versions {
                let text = format!("in Star, the Deny of s3:{LIST_VERSIONS} also holds where s3:{LIST} is allowed");
                self.remarks.warnings.insert(text);
            }
        } else if has_versions && self.other_needs_plain_listing {
            self.report(statement, format_args!("s3:{LIST_VERSIONS} needs s3:{LIST} beside the key's other policy"));
            has_versions = false;
        }
        let is_included =
            |action: &&Action| action.follows_from(statement) || has_versions && action.name == LIST_VERSIONS;
        ACTIONS.iter().filter(is_included).copied().collect()
    }

    /// Returns the conditions of each statement that replaces this one, for actions with these tags.
    fn alternatives(
        &mut self,
        statement: &Statement,
        parsed: &[Result<Condition<'_>, String>],
        tags: Tags,
    ) -> Vec<Vec<Clause>> {
        let Some(mut regular) = self.clauses(statement, parsed.iter(), tags) else { return Vec::new() };
        let conditions = || parsed.iter().flatten();
        // A listing without a prefix must pass in Star both as it is and with the empty prefix.
        let passes = |it: &Condition<'_>, prefix: Option<&str>| it.holds_for(prefix) != Some(statement.is_deny);
        if conditions().any(|it| it.key == PREFIX && passes(it, None) && !passes(it, Some(""))) {
            self.remarks
                .warnings
                .insert("in Star, a condition on s3:prefix also stops listings without one".to_owned());
        }
        if tags != Tags::Existing {
            return vec![regular];
        }
        // MinIO treats the source of a copy as if it had no tags.
        let holds_for_copies = conditions().filter(|it| it.is_on_tags()).all(|it| it.holds_for(None) != Some(false));
        if holds_for_copies != statement.is_deny {
            self.remarks.warnings.insert("in Star, a condition on an object's tags also stops copies of it".to_owned());
            return vec![regular];
        }
        if !statement.is_deny {
            regular.push(presence(COPY_SOURCE, false));
            return vec![regular];
        }
        let others = parsed.iter().filter(|it| !it.as_ref().is_ok_and(Condition::is_on_tags));
        let mut for_copies = self.clauses(statement, others, tags).unwrap_or_default();
        for_copies.push(presence(COPY_SOURCE, true));
        vec![regular, for_copies]
    }

    /// Returns `None` if the statement never applies, or is an `Allow` that Star cannot express.
    fn clauses<'i, 'c: 'i>(
        &mut self,
        statement: &Statement,
        parsed: impl Iterator<Item = &'i Result<Condition<'c>, String>>,
        tags: Tags,
    ) -> Option<Vec<Clause>> {
        let mut clauses = Vec::new();
        let mut reasons = Vec::new();
        for condition in parsed {
            let condition = condition.as_ref().map_err(String::clone);
            match condition.and_then(|it| it.translate(tags, statement.is_deny, self.variables)) {
                Ok(Translated::Constant(true)) => {}
                Ok(Translated::Constant(false)) => return None,
                Ok(Translated::Clause(clause)) => reasons.extend(add_checked(&mut clauses, clause).err()),
                Err(why) => reasons.push(why),
            }
        }
        reasons.iter().for_each(|why| self.report(statement, why));
        if clauses.iter().any(|clause| clause.key == SOURCE_IP) {
            self.remarks.warnings.insert(PROXIES.to_owned());
        }
        (reasons.is_empty() || statement.is_deny && !is_planted("minio-import-drops-deny")).then_some(clauses)
    }

    /// Adds as few statements as the patterns for buckets and for objects permit.
    fn add_by_place(&mut self, statement: &Statement, actions: &[Action], resources: &Resources, clauses: &[Clause]) {
        let at = |place: Place| -> Vec<&'static str> {
            actions.iter().filter(|it| it.place == place).map(|it| it.name).collect()
        };
        let mut on_buckets = at(Place::Bucket);
        let mut on_objects = at(Place::Object);
        let mut on_contents = at(Place::Contents);
        if !on_contents.is_empty() && resources.contents.len() < resources.buckets.len() {
            self.remarks.warnings.insert(LOST_ACLS.to_owned());
        }
        if statement.is_deny
            && self.allows_writes
            && on_contents.contains(&"PutObjectAcl")
            && (statement.resources.is_inverted || !resources.contents.is_empty())
            && !(on_objects.contains(&"PutObject") && resources.contents == resources.objects)
        {
            self.remarks.warnings.insert(DENIED_ACLS.to_owned());
        }
        if resources.contents == resources.objects {
            on_objects.append(&mut on_contents);
        }
        let mut patterns = resources.objects.clone();
        if !on_objects.is_empty() && !on_buckets.is_empty() && resources.can_be_joined() {
            on_objects.append(&mut on_buckets);
            patterns.extend(resources.buckets.iter().cloned());
        }
        self.push(statement, None, &on_objects, &patterns, clauses);
        self.push(statement, None, &on_buckets, &resources.buckets, clauses);
        self.push(statement, None, &on_contents, &resources.contents, clauses);
    }

    /// In `MinIO`, uploads and copies need no right on tags. Star needs one in a bucket whose policy compares tags.
    ///
    /// These statements do not allow the operations on tags themselves.
    fn add_implied(&mut self, statement: &Statement, actions: &[Action], objects: &Patterns, clauses: &[Clause]) {
        let has = |name: &str| actions.iter().any(|action| action.name == name);
        let with = |key: &str| {
            let mut clauses = clauses.to_vec();
            join(&mut clauses, presence(key, true)).then_some(clauses)
        };
        // An `Allow` of uploads that compares their tags includes setting these.
        if has("PutObject")
            && !has("PutObjectTagging")
            && !clauses.iter().any(|clause| clause.key.starts_with(NEW_TAG))
            && let Some(clauses) = with(TAG_KEYS)
        {
            self.push(statement, Some("UploadsWithTags"), &["PutObject"], objects, &clauses);
        }
        if self.allows_writes
            && has("GetObject")
            && !has("GetObjectTagging")
            && let Some(clauses) = with(COPY_SOURCE)
        {
            let names = ["GetObjectTagging", "GetObjectVersionTagging"];
            self.push(statement, Some("CopiesWithTags"), &names, objects, &clauses);
        }
    }

    fn push(&mut self, source: &Statement, id: Option<&str>, names: &[&str], patterns: &Patterns, clauses: &[Clause]) {
        let is_inverted = source.resources.is_inverted;
        if names.is_empty() || patterns.is_empty() && !is_inverted {
            return;
        }
        let mut fields = json!({"Effect": if source.is_deny { "Deny" } else { "Allow" }});
        if let Some(id) = id {
            fields["Sid"] = id.into();
        }
        let mut others: Vec<_> =
            ACTIONS.iter().map(|action| action.name).filter(|name| !names.contains(name)).collect();
        others.extend(NEVER_ALLOWED.into_iter().filter(|_| !source.is_deny));
        let (field, listed) = match others.len() {
            0 => ("Action", &["*"][..]),
            count if count < names.len() && source.is_open_ended() => ("NotAction", &others[..]),
            _ => ("Action", names),
        };
        fields[field] = listed.iter().map(|name| format!("s3:{name}")).collect();
        if patterns.is_empty() {
            fields["Resource"] = "*".into();
        } else {
            let field = if is_inverted { "NotResource" } else { "Resource" };
            fields[field] = patterns.iter().map(|pattern| format!("{}{pattern}", resources::PREFIX)).collect();
        }
        clauses.iter().for_each(|clause| set_condition(&mut fields, clause));
        if self.seen.insert(fields.to_string()) {
            self.output.push(fields);
        }
    }
}

fn set_condition(fields: &mut Value, clause: &Clause) {
    fields["Condition"][&clause.operator][&clause.key] = clause.values.clone().into();
}

/// Adds a clause, unless another has its operator and key. Returns whether the list has it now.
fn join(clauses: &mut Vec<Clause>, clause: Clause) -> bool {
    if let Some(other) = clauses.iter().find(|other| other.operator == clause.operator && other.key == clause.key) {
        return *other == clause;
    }
    clauses.push(clause);
    true
}

/// Adds a clause if the gateway accepts it.
fn add_checked(clauses: &mut Vec<Clause>, clause: Clause) -> Result<(), String> {
    let mut probe = json!({"Effect": "Allow", "Action": "s3:GetObject", "Resource": "*"});
    set_condition(&mut probe, &clause);
    let why = format!("Star has no equivalent of the condition {} on {}", clause.operator, clause.key);
    if document(&[probe]).is_ok() && join(clauses, clause) { Ok(()) } else { Err(why) }
}
