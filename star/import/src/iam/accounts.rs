//! Finds the policies, the state and the name of each user and service account.

use std::collections::{BTreeMap, BTreeSet};

use chrono::DateTime;
use serde_json::Value;
use star_core::security::{KeyRecord, Rights, Secret};

use super::{
    Account, Export, Remarks,
    export::{Mapping, ServiceAccount, User},
    policy,
    statement::{self, Statement, Variables},
};

/// Leaves space for a number that makes the name unique.
const NAME_BYTES_MAX: usize = 56;
const PARENT_BYTES_MAX: usize = 24;
/// Bounds the time of one key's translation. Star would refuse the result of more anyway.
const STATEMENTS_MAX: usize = 1000;
const ENABLE: &str = "so its key has expired. `star keys edit NAME --expires never` enables it";
const LDAP: &str = "the export shows LDAP, with which MinIO refuses its own users. If LDAP is off, pass --ldap-is-off";

/// Implements [`Export::translate`].
pub(super) fn translate(export: &Export, root: Option<&str>, now_ms: u64) -> Vec<Account> {
    let mut directory = Directory { export, policies: BTreeMap::new(), groups: BTreeMap::new(), root, now_ms };
    for (name, policy) in &export.policies {
        directory.policies.insert(name.as_str(), Statement::parse_all(policy, &format!("the policy {name:?}")));
    }
    for (name, group) in &export.groups {
        for member in group.members.iter().flatten() {
            directory.groups.entry(member.as_str()).or_default().push(name.as_str());
        }
    }
    let users = export.users.iter().map(|(id, user)| account(id, |remarks| directory.user_key(id, user, remarks)));
    let services = export.service_accounts.iter();
    let services = services.map(|(id, it)| account(id, |remarks| directory.service_key(id, it, remarks)));
    let mut accounts: Vec<_> = users.chain(services).collect();
    if export.uses_ldap {
        for account in accounts.iter_mut().filter(|account| is_local(export, &account.id)) {
            account.key = None;
            account.is_refused = true;
            account.remarks = Remarks { problems: BTreeSet::from([LDAP.to_owned()]), warnings: BTreeSet::new() };
        }
    }
    accounts
}

/// Returns whether an account is one of `MinIO`'s own users, or belongs to one.
fn is_local(export: &Export, id: &str) -> bool {
    let service = export.service_accounts.get(id).filter(|service| !has_claim(service, "ldapUser"));
    export.users.contains_key(id) || service.is_some_and(|service| export.users.contains_key(&service.parent))
}

fn account(id: &str, translate: impl FnOnce(&mut Remarks) -> Result<KeyRecord, String>) -> Account {
    let mut remarks = Remarks::default();
    let key = translate(&mut remarks);
    if let Err(why) = &key {
        remarks = Remarks { problems: BTreeSet::from([why.clone()]), warnings: BTreeSet::new() };
    }
    Account { id: id.to_owned(), key: key.ok(), is_refused: false, remarks }
}

struct Directory<'a> {
    export: &'a Export,
    /// `None` for a policy that cannot be read.
    policies: BTreeMap<&'a str, Option<Vec<Statement>>>,
    /// The groups of each user.
    groups: BTreeMap<&'a str, Vec<&'a str>>,
    root: Option<&'a str>,
    now_ms: u64,
}

/// The policies that are attached to a user.
#[derive(Default)]
struct Attached<'a> {
    /// For each name, whether its allows count. Its denies always do.
    policies: BTreeMap<&'a str, bool>,
    /// Why `MinIO` refuses all of the user's requests.
    disabled: Option<String>,
}

impl<'a> Attached<'a> {
    fn add(&mut self, mapping: Option<&'a Mapping>, has_allows: bool) {
        for name in mapping.into_iter().flat_map(Mapping::names) {
            *self.policies.entry(name).or_default() |= has_allows;
        }
    }
}

impl<'a> Directory<'a> {
    fn user_key(&self, id: &str, user: &User, remarks: &mut Remarks) -> Result<KeyRecord, String> {
        let attached = self.attached_to(id, user, "it");
        let mut key = new_key(&sanitize(id, NAME_BYTES_MAX), id, user.secret_key.as_ref())?;
        let statements = self.statements(&attached, remarks)?;
        set_rights(&mut key, &[statements], &Variables::new(id, "User", None), remarks)?;
        self.disable(&mut key, attached.disabled.as_deref(), remarks);
        Ok(key)
    }

    fn service_key(&self, id: &str, service: &ServiceAccount, remarks: &mut Remarks) -> Result<KeyRecord, String> {
        if self.export.users.contains_key(id) {
            return Err("a user has the same access key".to_owned());
        }
        let attached = self.attached_to_parent(service, remarks)?;
        let principal_type = if attached.is_some() { "AssumedRole" } else { "Account" };
        let variables = Variables::new(&service.parent, principal_type, service.claims.as_ref());
        let parent = sanitize(variables.get("aws:username").unwrap_or_default(), PARENT_BYTES_MAX);
        let own_name = service.name.as_deref().filter(|name| !name.is_empty()).unwrap_or(id);
        let name = sanitize(&format!("{parent}.{own_name}"), NAME_BYTES_MAX);
        let mut key = new_key(&name, id, service.secret_key.as_ref())?;

        let own = own_policy(service)?;
        let mut policies: Vec<Vec<&Statement>> = Vec::new();
        policies.extend(attached.as_ref().map(|attached| self.statements(attached, remarks)).transpose()?);
        policies.extend(own.as_ref().map(|statements| statements.iter().collect::<Vec<_>>()));
        set_rights(&mut key, &policies, &variables, remarks)?;

        if let Some(text) = &service.expiration {
            let time = DateTime::parse_from_rfc3339(text).map_err(|_| "its expiry is no valid time")?;
            // The years 1 and 1970 mean that it never expires.
            key.expires_ms = u64::try_from(time.timestamp_millis()).ok().filter(|ms| *ms > 0);
        } else {
            let text = "this release of MinIO exports no expiry. If there was one, set it with `star keys edit`";
            remarks.warnings.insert(text.to_owned());
        }
        // MinIO's own import of users leaves accounts in this state. Whether other releases refuse them too is unknown.
        if own.is_none() && service.session_policy.is_some() && key.expires_ms.is_some_and(|ms| ms > self.now_ms) {
            key.expires_ms = Some(self.now_ms);
            let text = "MinIO 2025-01-20 refuses an account with an expiry and a blank policy, so its key has expired. \
                        If it did work, enable it with `star keys edit NAME --expires TIME`";
            remarks.problems.insert(text.to_owned());
        }
        let of_parent = attached.as_ref().and_then(|attached| attached.disabled.as_deref());
        self.disable(&mut key, if service.status.is_enabled() { of_parent } else { Some("it is disabled") }, remarks);
        Ok(key)
    }

    /// `subject` stands for the user in a message.
    fn attached_to(&self, name: &str, user: &User, subject: &str) -> Attached<'a> {
        let export = self.export;
        let mut attached = Attached::default();
        attached.add(export.user_mappings.get(name).or_else(|| export.external_mappings.get(name)), true);
        for group in self.groups.get(name).into_iter().flatten().copied() {
            let is_enabled = self.is_enabled(group);
            attached.add(export.group_mappings.get(group), is_enabled);
            // MinIO then ignores the user's other policies too.
            if !is_enabled {
                attached.disabled = Some(format!("{subject} is in the disabled group {group:?}"));
            }
        }
        if !user.status.is_enabled() {
            attached.disabled = Some(format!("{subject} is disabled"));
        }
        attached
    }

    fn is_enabled(&self, group: &str) -> bool {
        self.export.groups.get(group).is_some_and(|group| group.status.is_enabled())
    }

    /// Returns `None` for the root user, to whom no policy applies.
    fn attached_to_parent(
        &self,
        service: &ServiceAccount,
        remarks: &mut Remarks,
    ) -> Result<Option<Attached<'a>>, String> {
        let export = self.export;
        let parent = service.parent.as_str();
        let is_ldap = has_claim(service, "ldapUser");
        let mut attached = Attached::default();
        if has_claim(service, "roleArn") {
            return Err("its rights come from a role of OpenID, which the export lacks".to_owned());
        } else if is_ldap || has_claim(service, "sub") {
            attached.add(export.external_mappings.get(parent), true);
            attached.add(export.user_mappings.get(parent), !is_ldap && !export.external_mappings.contains_key(parent));
            let text = "its user is in LDAP or OpenID, which Star does not ask. Revoke the key when that user leaves";
            remarks.warnings.insert(text.to_owned());
        } else if let Some(user) = export.users.get(parent) {
            attached = self.attached_to(parent, user, "its user");
        } else if self.root == Some(parent) {
            return Ok(None);
        } else {
            // A former root user has left accounts without any rights, and they look the same.
            return Err(format!(
                "its user {parent:?} is not in the export. If that is MINIO_ROOT_USER, name it with --root-user"
            ));
        }
        for group in service.groups.iter().flatten() {
            let mapping = export.group_mappings.get(group).or_else(|| export.external_group_mappings.get(group));
            attached.add(mapping, is_ldap || self.is_enabled(group));
        }
        if attached.policies.is_empty() && !export.users.contains_key(parent) {
            return Err("its user is in LDAP or OpenID, and the export has no policy for that user".to_owned());
        }
        Ok(Some(attached))
    }

    fn statements(&self, attached: &Attached<'_>, remarks: &mut Remarks) -> Result<Vec<&Statement>, String> {
        let mut statements = Vec::new();
        for (name, has_allows) in &attached.policies {
            match self.policies.get(*name) {
                Some(Some(found)) => statements.extend(found.iter().filter(|it| it.is_deny || *has_allows)),
                Some(None) => {
                    return Err(format!("the policy {name:?} is too long, or has a form that Star does not know"));
                }
                None => {
                    remarks.warnings.insert(format!("the policy {name:?} is attached, but does not exist"));
                }
            }
        }
        if statements.len() > STATEMENTS_MAX {
            return Err(format!("its policies have more than {STATEMENTS_MAX} statements"));
        }
        Ok(statements)
    }

    fn disable(&self, key: &mut KeyRecord, why: Option<&str>, remarks: &mut Remarks) {
        if let Some(why) = why {
            key.expires_ms = Some(key.expires_ms.map_or(self.now_ms, |expires_ms| expires_ms.min(self.now_ms)));
            remarks.warnings.insert(format!("{why}, {ENABLE}"));
        }
    }
}

pub(super) fn has_claim(service: &ServiceAccount, name: &str) -> bool {
    service.claims.as_ref().is_some_and(|claims| claims.contains_key(name))
}

/// Returns `None` if a service account has all rights of its user.
fn own_policy(service: &ServiceAccount) -> Result<Option<Vec<Statement>>, String> {
    let unknown = || "its own policy is too long, or has a form that Star does not know".to_owned();
    let Some(policy) = &service.session_policy else {
        return if has_claim(service, "sessionPolicy") { Err(unknown()) } else { Ok(None) };
    };
    let statements = Statement::parse_all(policy, "its own policy").ok_or_else(unknown)?;
    // MinIO's console stores this for no policy. With a version or an empty list, it allows nothing.
    let is_blank = |value: &Value| value.is_null() || value == "";
    let is_absent = policy.as_object().is_some_and(|fields| fields.values().all(is_blank));
    Ok((!is_absent).then_some(statements))
}

/// Gives a key what all of these policies allow.
fn set_rights(
    key: &mut KeyRecord,
    policies: &[Vec<&Statement>],
    variables: &Variables,
    remarks: &mut Remarks,
) -> Result<(), String> {
    if policies.iter().all(|policy| statement::is_unlimited(policy)) {
        key.rights.admin = true;
        let text = "it had all rights, so it is an admin key, also for the console and the native protocol";
        remarks.warnings.insert(text.to_owned());
        return Ok(());
    }
    if policies.iter().all(|policy| policy.iter().any(|statement| statement.allows_administration())) {
        remarks.warnings.insert("its admin: and kms: actions are left out, because Star lacks those APIs".to_owned());
    }
    for (index, statements) in policies.iter().enumerate() {
        let others = policies.get(1 - index).map_or_default(Vec::as_slice);
        let text = policy::translate(statements, others, variables, remarks);
        key.policies.push(text.map_err(|why| format!("Star refuses its policies: {why}"))?);
    }
    Ok(())
}

fn new_key(name: &str, id: &str, secret: Option<&Secret>) -> Result<KeyRecord, String> {
    let secret = secret.ok_or("the export has no secret for it")?;
    let key = KeyRecord::generate(name, Rights::default());
    key.and_then(|key| key.with_credentials(id.to_owned(), secret.clone())).map_err(|error| error.to_string())
}

/// Returns a valid name for a key.
fn sanitize(text: &str, bytes_max: usize) -> String {
    let valid = |one: char| if one.is_ascii_alphanumeric() || "-_.".contains(one) { one } else { '-' };
    let name: String = text.chars().skip_while(|one| !one.is_ascii_alphanumeric()).map(valid).take(bytes_max).collect();
    if name.is_empty() { "user".to_owned() } else { name }
}
