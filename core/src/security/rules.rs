//! Which right each request needs. The matches name every variant, so a new request does not compile until it has a rule.

use std::sync::Arc;

use compact_str::CompactString;

use super::{Action, DenyRule, KeyRecord, Verb};
use crate::{
    admission::refuse_request_id,
    hex::hex,
    ids::{RequestId, Version},
    message::{
        BatchAction, Condition, FeedAction, ListRequest, Local, ObjectRequest, RequestBody, Update, WatchRequest,
        WriteOptions,
    },
    object::{Attributes, Expiry, is_system},
    planted::is_planted,
};

/// An action that a key does not allow. The message completes the words "may not".
#[derive(Debug, thiserror::Error)]
pub(super) enum Forbidden {
    #[error("read {0:?}")]
    Read(String),
    #[error("read anything under {0:?}")]
    ReadUnder(String),
    #[error("write {0:?}")]
    Write(String),
    #[error("overwrite {0:?}. It may add objects one at a time, without a version as the condition")]
    Overwrite(String),
    #[error("delete {0:?}, or make an existing object expire")]
    Delete(String),
    #[error("do this with {name:?}, because the policy of the bucket {bucket} denies it")]
    ByPolicy { name: String, bucket: String },
    #[error("change the records of the S3 gateway, which needs an admin key")]
    WriteSystemKey,
    #[error("write to shared memory, which needs the right to write everything")]
    WriteSharedMemory,
    #[error("restore a backup, which needs an admin key")]
    Restore,
    #[error("act as an S3 gateway, which needs an admin key")]
    ActAsGateway,
    #[error("inject faults, which needs an admin key")]
    InjectFault,
    #[error("compare replicas, which needs an admin key")]
    Scrub,
    #[error("create, change or delete a feed, which needs an admin key")]
    ManageFeed,
    #[error("act as a server")]
    ActAsServer,
}

type Decision = Result<(), Forbidden>;

/// A client key, with the deny rules that bind it.
pub(super) struct Caller<'a> {
    pub(super) key: &'a KeyRecord,
    pub(super) deny_rules: &'a [Arc<DenyRule>],
}

/// Checks an action of a client, and narrows it where it asks for more than the client may see or change.
pub(super) fn apply(caller: &Caller<'_>, action: Action<'_>) -> Decision {
    let rights = &caller.key.rights;
    match action {
        Action::Any | Action::Local(Local::Capacity | Local::Metrics { .. }) => Ok(()),
        Action::Request(request) => check_request(caller, &mut request.body),
        Action::Local(Local::Watch(watch)) => caller.check_watch(watch),
        Action::Local(Local::Create { key, .. }) if is_system(key.as_str()) && !rights.admin => {
            Err(Forbidden::WriteSystemKey)
        }
        Action::Local(
            Local::Create { .. } | Local::Abort { .. } | Local::CreateChunk { .. } | Local::SealChunk { .. },
        ) => caller.check_shared_memory(),
        Action::Local(Local::Seal { condition, request_id, .. }) => {
            caller.check_put("", condition, request_id).and_then(|()| caller.check_shared_memory())
        }
        Action::Fault => ensure(rights.admin, || Forbidden::InjectFault),
        Action::ServerFrame => Err(Forbidden::ActAsServer),
    }
}

/// Returns whether a request writes one object, whatever the key has.
pub(super) fn is_unconditional_write(body: &RequestBody) -> bool {
    match body {
        RequestBody::Set { condition, .. } => *condition == Condition::Always,
        RequestBody::Object(request) => matches!(**request, ObjectRequest::Put { condition: Condition::Always, .. }),
        _ => false,
    }
}

fn check_request(caller: &Caller<'_>, body: &mut RequestBody) -> Decision {
    match body {
        RequestBody::Status => Ok(()),
        // Clients probe a slow server with this, and get the error for an invalid key.
        RequestBody::Get { key } if key.as_str().is_empty() => Ok(()),
        RequestBody::Get { key } => caller.check(Verb::Read, key.as_str()),
        RequestBody::GetMany { keys } => keys.iter().try_for_each(|key| caller.check(Verb::Read, key.as_str())),
        RequestBody::Set { key, condition, request_id, .. } => caller.check_put(key.as_str(), condition, request_id),
        RequestBody::Delete { key, condition, request_id } => {
            caller.check(Verb::Delete, key.as_str())?;
            caller.check_change(key.as_str(), *condition, request_id)
        }
        RequestBody::SetMany { entries, request_id, action } => {
            caller.scope(request_id);
            ensure(*action != BatchAction::DeleteByRules || caller.key.rights.admin, || Forbidden::ActAsGateway)?;
            entries.iter().map(|entry| entry.key.as_str()).try_for_each(|key| {
                if action.is_delete() {
                    caller.check(Verb::Delete, key)?;
                } else {
                    caller.check(Verb::Add, key)?;
                    caller.check(Verb::Overwrite, key)?;
                }
                if let BatchAction::Put(options) = action {
                    caller.check_options(key, options, Condition::Always)?;
                }
                caller.check_change(key, Condition::Always, &mut RequestId::Unnamed)
            })
        }
        RequestBody::List(list) => caller.check_list(list),
        RequestBody::Object(request) => check_object_request(caller, request),
    }
}

fn check_object_request(caller: &Caller<'_>, request: &mut ObjectRequest) -> Decision {
    let rights = &caller.key.rights;
    if request.uses_reserve() && !rights.admin {
        *request = request.clone().using_reserve(false);
    }
    match request {
        ObjectRequest::Put { key, options, condition, request_id, .. } => {
            caller.check_put(key.as_str(), condition, request_id)?;
            caller.check_options(key.as_str(), options, *condition)
        }
        // A chunk is never replaced.
        ObjectRequest::PutChunk { key, request_id, .. } => {
            caller.check(Verb::Add, key.as_str())?;
            caller.check_change(key.as_str(), Condition::Always, request_id)
        }
        // A slow reader takes a hold, and so does an upload. Only these know the random ids of the runs.
        ObjectRequest::Hold { key, request_id, .. } => {
            caller.scope(request_id);
            caller.check_read_or_add(key.as_str())
        }
        ObjectRequest::DeleteByRules { request_id, .. } | ObjectRequest::SetGuard { request_id, .. } => {
            caller.scope(request_id);
            ensure(rights.admin, || Forbidden::ActAsGateway)
        }
        ObjectRequest::Time | ObjectRequest::TestWrite { .. } => Ok(()),
        // A key that may only read can back up.
        ObjectRequest::EndOfShard { .. } => caller.readable("").map(drop),
        ObjectRequest::Scrub { .. } => ensure(rights.admin, || Forbidden::Scrub),
        ObjectRequest::Feed { feed, action, .. } => {
            feed.caller = caller.consumer_name();
            match action {
                FeedAction::Create(_) | FeedAction::Delete => ensure(rights.admin, || Forbidden::ManageFeed),
                FeedAction::Acknowledge { .. } => Ok(()),
            }
        }
        ObjectRequest::ListFeeds { caller: name, .. } => {
            *name = caller.consumer_name();
            Ok(())
        }
        ObjectRequest::CheckSpace { key, .. } => caller.check_read_or_add(key.as_str()),
        ObjectRequest::Read { key, .. } | ObjectRequest::ReadChunk { key, .. } => {
            caller.check(Verb::Read, key.as_str())
        }
        ObjectRequest::DeletePrefix { prefix, .. } => {
            caller.check(Verb::Delete, prefix)?;
            caller.check_rules_under(&[Verb::Delete], prefix)?;
            caller.check_change(prefix, Condition::Always, &mut RequestId::Unnamed)
        }
    }
}

impl Caller<'_> {
    /// Returns whether a watch may report changes of this key.
    pub(super) fn may_see(&self, key: &str) -> bool {
        self.key.rights.may_read(key)
            && !self.deny_rules.iter().any(|rule| rule.forbids(Verb::List, key) || rule.forbids(Verb::Read, key))
    }

    /// Returns the name that a feed's consumer must have, or `None` for an admin, which may use every feed.
    fn consumer_name(&self) -> Option<CompactString> {
        (!self.key.rights.admin).then(|| self.key.name.as_str().into())
    }

    /// Checks a watch, and narrows its prefix. The response is filtered too.
    fn check_watch(&self, watch: &mut WatchRequest) -> Decision {
        if let Some(feed) = &mut watch.feed {
            feed.caller = self.consumer_name();
            return Ok(());
        }
        // The records of the S3 gateway name objects, so the rules of a listing apply.
        if is_system(&watch.prefix) {
            self.check_rules_under(&[Verb::List, Verb::Read], &watch.prefix)?;
        }
        if let [only] = &self.readable(&watch.prefix)?[..] {
            watch.prefix.clone_from(only);
        }
        Ok(())
    }

    #[inline]
    fn check(&self, verb: Verb, key: &str) -> Decision {
        let rights = &self.key.rights;
        ensure(rights.allows(verb, key), || match verb {
            Verb::Read | Verb::List => Forbidden::Read(truncated(key)),
            Verb::Overwrite => Forbidden::Overwrite(truncated(key)),
            Verb::Delete if rights.allows(Verb::Add, key) => Forbidden::Delete(truncated(key)),
            Verb::Add | Verb::Delete => Forbidden::Write(truncated(key)),
        })?;
        self.check_rules(key, |rule| rule.forbids(verb, key))
    }

    #[inline]
    fn check_rules(&self, name: &str, forbids: impl Fn(&DenyRule) -> bool) -> Decision {
        match self.deny_rules.iter().find(|rule| forbids(rule)) {
            Some(rule) => Err(Forbidden::ByPolicy { name: truncated(name), bucket: rule.bucket.clone() }),
            None => Ok(()),
        }
    }

    /// Refuses a request about a prefix as a whole, if a rule may cover one of its objects.
    fn check_rules_under(&self, verbs: &[Verb], prefix: &str) -> Decision {
        // A request for other keys omits system keys.
        let is_reached = |rule: &DenyRule| is_system(prefix) || !is_system(&rule.prefix);
        self.check_rules(prefix, |rule| {
            is_reached(rule) && verbs.iter().any(|verb| rule.may_forbid_under(*verb, prefix))
        })
    }

    fn check_read_or_add(&self, key: &str) -> Decision {
        self.check(Verb::Read, key).or_else(|refusal| self.check(Verb::Add, key).or(Err(refusal)))
    }

    /// Checks the write of one object. If the key may not overwrite, an unconditional write gets the condition `IfAbsent`.
    #[inline]
    fn check_put(&self, key: &str, condition: &mut Condition, request_id: &mut RequestId) -> Decision {
        self.check(Verb::Add, key)?;
        if !is_creation(*condition)
            && let Err(refusal) = self.check(Verb::Overwrite, key)
            && !is_planted("native-add-overwrites")
        {
            ensure(*condition == Condition::Always, || refusal)?;
            *condition = Condition::IfAbsent;
        }
        self.check_change(key, *condition, request_id)
    }

    /// Checks the options of a put, and removes those that need admin rights.
    fn check_options(&self, key: &str, options: &mut WriteOptions, condition: Condition) -> Decision {
        let is_admin = self.key.rights.admin;
        // A refusal would break clients that pass on the attributes that they have read.
        if !is_admin && !is_planted("forge-attribute") {
            options.attributes.metadata.remove(Attributes::S3_ENTRY);
        }
        options.follows_bucket_rules &= is_admin;
        options.uses_reserve &= is_admin;
        match options.update {
            // The response shows the value.
            Some(Update::Increment) => self.check(Verb::Read, key),
            None | Some(Update::Lifetime) if options.expiry != Expiry::Never && !is_creation(condition) => {
                self.check(Verb::Delete, key)
            }
            _ => Ok(()),
        }
    }

    /// Checks what all changes have in common.
    #[inline]
    fn check_change(&self, key: &str, condition: Condition, request_id: &mut RequestId) -> Decision {
        let is_admin = self.key.rights.admin;
        ensure(is_admin || !is_system(key), || Forbidden::WriteSystemKey)?;
        self.scope(request_id);
        // It changes the versions of all objects of its star.
        let is_restore = matches!(condition, Condition::Restore { .. });
        ensure(is_admin || !is_restore, || Forbidden::Restore)
    }

    /// A room is named by a number that can be guessed, and its producer can write the whole mapped file anyway.
    fn check_shared_memory(&self) -> Decision {
        ensure(self.key.rights.may_write("") && self.deny_rules.is_empty(), || Forbidden::WriteSharedMemory)
    }

    fn readable(&self, prefix: &str) -> Result<Vec<CompactString>, Forbidden> {
        let parts = self.key.rights.readable_under(prefix);
        ensure(!parts.is_empty(), || Forbidden::ReadUnder(truncated(prefix)))?;
        Ok(parts.into_iter().map(CompactString::from).collect())
    }

    /// Checks a listing, and narrows it to the parts of its prefix that the key may read.
    fn check_list(&self, list: &mut ListRequest) -> Decision {
        // Descriptions include attributes.
        let verbs: &[Verb] = if list.delimiter.is_some() { &[Verb::List, Verb::Read] } else { &[Verb::List] };
        if self.key.rights.may_read(&list.prefix) {
            return self.check_rules_under(verbs, &list.prefix);
        }
        ensure(list.within.is_empty(), || Forbidden::Read(truncated(&list.prefix)))?;
        list.within = self.readable(&list.prefix)?;
        list.within.iter().try_for_each(|part| self.check_rules_under(verbs, part))
    }

    /// Makes a text id specific to the key. Writes with equal ids count as one, so another client's would otherwise suppress this one.
    #[inline]
    fn scope(&self, request_id: &mut RequestId) {
        // An invalid id stays, and is refused later.
        if let RequestId::Text(text) = &*request_id
            && refuse_request_id(request_id).is_none()
        {
            let digest = ring::digest::digest(&ring::digest::SHA256, format!("{}:{text}", self.key.id).as_bytes());
            *request_id = RequestId::Text(hex(&digest.as_ref()[..16]).into());
        }
    }
}

/// Returns whether a write on this condition can only create an object.
fn is_creation(condition: Condition) -> bool {
    matches!(condition, Condition::IfAbsent | Condition::IfVersion(Version(0)))
}

#[inline]
fn ensure(holds: bool, what: impl FnOnce() -> Forbidden) -> Decision {
    if holds { Ok(()) } else { Err(what()) }
}

/// Shortens a key for a message, because its length is not checked yet.
fn truncated(key: &str) -> String {
    key[..key.floor_char_boundary(256)].to_owned()
}
