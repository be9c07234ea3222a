//! Repairs a value that is damaged on this server's disk by fetching it from another server, and answers such requests of others.
//!
//! Any server's copy of the same version will do, because the store compares its digest. So no epoch matters here. Reads of the key
//! wait for the repair, and all other keys are served meanwhile.

mod pass;

use std::{
    collections::{BTreeMap, VecDeque},
    time::Duration,
};

use bytes::Bytes;
use star_core::{
    collections::Set,
    error::ErrorCode,
    ids::{ServerId, Version},
    key::Key,
    message::ResponseBody,
    object::is_internal,
    protocol::Effects,
    replication::retransmit::retransmit_timeout,
    store::{Availability, Object, Store, ValueFault},
    time::Time,
};

pub(crate) use self::pass::RepairPass;
use super::{
    cold_keys::fetch_key,
    context::Context,
    message::{Body, Message},
    replica::Replica,
};

/// How long reads get the error of a failed repair, before the other servers are asked again.
const FAILURE_KEPT: Duration = Duration::from_secs(2);

/// How long reads wait for the search of this server's own files, once no other server has a copy.
const SEARCH_TIMEOUT: Duration = Duration::from_secs(10);

/// The repairs of one star's values.
#[derive(Debug, Default)]
pub(crate) struct ValueRepairs {
    /// The repairs that wait for a reply.
    running: BTreeMap<Key, Repair>,
    /// Those that have recently failed. No key is in both.
    failed: BTreeMap<Key, Repair>,
    /// The requests of other servers that wait for this server's disk.
    requests: Vec<(ServerId, Key, Version)>,
}

#[derive(Debug)]
struct Repair {
    version: Version,
    value_bytes: u32,
    /// The servers that are still to answer. The first one has been asked. Empty once the repair has failed.
    sources: VecDeque<ServerId>,
    /// The servers that have not answered, or may still find a copy.
    unanswered: Vec<ServerId>,
    /// An intact copy has arrived, and the store had no space for it.
    lacks_space: bool,
    /// Whether it has failed, and reads wait for the search of this server's own files.
    awaits_search: bool,
    /// When the latest request was sent, or the repair failed.
    at: Time,
}

impl ValueRepairs {
    /// Returns the keys whose repair has recently failed.
    pub(crate) fn failed(&self) -> Set<Key> {
        self.failed.keys().cloned().collect()
    }
}

impl Replica {
    /// Starts the repair of a damaged value, if none is running. Returns the error for its readers once no copy can be found.
    pub(crate) fn repair_value<S: Store, E: Effects<Message>>(
        &mut self,
        cx: &mut Context<'_, S, E>,
        key: &Key,
    ) -> Option<ResponseBody> {
        // A server has no list of peers until it has registered.
        let summary = cx.store.summary(key)?;
        let cluster = cx.shared.cluster.clone()?;
        let ValueRepairs { running, failed, .. } = &mut self.disk.value_repairs;
        if running.get(key).or_else(|| failed.get(key)).is_none_or(|repair| repair.version != summary.version) {
            let others = cluster.data_servers().filter(|server| server.id != cx.me() && server.level >= 1);
            let mut sources: Vec<ServerId> = others.map(|server| server.id).collect();
            sources.sort_by_key(|id| (!self.view.is_member(*id), !self.view.learners.contains(id)));
            let version = summary.version;
            let value_bytes = summary.value_bytes as u32;
            let sources = sources.into();
            let unanswered = Vec::new();
            let repair = Repair {
                version,
                value_bytes,
                sources,
                unanswered,
                lacks_space: false,
                awaits_search: false,
                at: cx.now,
            };
            failed.remove(key);
            running.insert(key.clone(), repair);
            self.ask_for_value(cx, key);
        }
        let repair = self.disk.value_repairs.failed.get_mut(key)?;
        let released =
            cluster.present().filter(|server| server.level == 0 && server.id != cx.me()).map(|server| server.id);
        let unanswered = cluster.names(repair.unanswered.iter().copied().chain(released));
        let (code, reason) = if repair.lacks_space {
            (ErrorCode::NotServing, "that server has no space for an intact copy. Try another server".into())
        } else if cx.store.is_searching_for(key) {
            if cx.now.since(repair.at) < SEARCH_TIMEOUT {
                repair.awaits_search = true;
                return None;
            }
            (ErrorCode::NotServing, "that server is still searching its files for a copy. Try again".into())
        } else if !unanswered.is_empty() {
            let advice = "Retry when they are running, or overwrite the object";
            (ErrorCode::NotServing, format!("these servers have not supplied their copy: {unanswered}. {advice}"))
        } else {
            let advice = "If `star status` shows a failed disk, try to mount it first. Otherwise write the object again, for \
                example from a backup, or delete it";
            (ErrorCode::Damaged, format!("no other server has a readable copy. {advice}"))
        };
        let what =
            if is_internal(key.as_str()) { "a chunk of the object".into() } else { format!("the value of {key:?}") };
        let text = format!("{what} is damaged on the disk of {}, and {reason}", cx.config.name);
        Some(ResponseBody::error(code, text))
    }

    fn ask_for_value<S: Store, E: Effects<Message>>(&mut self, cx: &mut Context<'_, S, E>, key: &Key) {
        let ValueRepairs { running, failed, .. } = &mut self.disk.value_repairs;
        let Some(repair) = running.get_mut(key) else { return };
        repair.at = cx.now;
        if let (Some(source), version) = (repair.sources.front().copied(), repair.version) {
            self.send(cx, source, Body::AskValue { key: key.clone(), version });
        } else {
            failed.extend(running.remove_entry(key));
        }
    }

    /// Asks the next server, because the last one has no copy or has timed out.
    fn ask_next_source<S: Store, E: Effects<Message>>(&mut self, cx: &mut Context<'_, S, E>, key: &Key) {
        let Some(repair) = self.disk.value_repairs.running.get_mut(key) else { return };
        repair.sources.pop_front();
        let has_failed = repair.sources.is_empty();
        self.ask_for_value(cx, key);
        if has_failed {
            self.on_fetched(cx, &Set::from_iter([key.clone()]));
        }
    }

    pub(crate) fn on_ask_value<S: Store, E: Effects<Message>>(
        &mut self,
        cx: &mut Context<'_, S, E>,
        from: ServerId,
        key: Key,
        version: Version,
    ) {
        let availability = fetch_key(cx.store, &key, false);
        let is_pending = availability == Availability::Pending;
        let tail = match cx.store.value_fault(&key) {
            _ if availability == Availability::Damaged => return, // The copy may be intact.
            _ if !is_pending && cx.store.look_up(&key).0 != Some(version) => None,
            Some(ValueFault::Damaged) if !cx.store.is_searching_for(&key) => None,
            Some(_) => return, // The copy may be intact, so the requester must not treat it as lost.
            None if is_pending || cx.store.missing_bytes(&key, false) > 0 => {
                let request = (from, key, version);
                if !self.disk.value_repairs.requests.contains(&request) {
                    self.disk.value_repairs.requests.push(request);
                }
                return;
            }
            None => cx.store.get(&key).object.map(|object| Bytes::copy_from_slice(object.value)),
        };
        let body = Body::Value { key, version, is_found: tail.is_some() };
        cx.effects.send(from, &Message { tail: tail.unwrap_or_default(), ..self.message(body) });
    }

    /// Answers the requests of other servers for values that have been read from disk.
    pub(crate) fn answer_value_requests<S: Store, E: Effects<Message>>(
        &mut self,
        cx: &mut Context<'_, S, E>,
        keys: &Set<Key>,
    ) {
        let fetched: Vec<_> =
            self.disk.value_repairs.requests.extract_if(.., |(_, key, _)| keys.contains(key)).collect();
        fetched.into_iter().for_each(|(from, key, version)| self.on_ask_value(cx, from, key, version));
    }

    /// Handles another server's reply, with or without a copy.
    pub(crate) fn on_value<S: Store, E: Effects<Message>>(
        &mut self,
        cx: &mut Context<'_, S, E>,
        from: ServerId,
        (key, version): (&Key, Version),
        value: Option<&[u8]>,
    ) {
        if value.is_some_and(|value| cx.store.repair_value(key, version, value)) {
            self.disk.value_repairs.failed.remove(key);
            if let Some(repair) = self.disk.value_repairs.running.remove(key) {
                cx.shared.repair_pass.on_repaired(cx.now.since(repair.at));
            }
            return;
        }
        let is_awaited = |repair: &&mut Repair| repair.version == version && repair.sources.front() == Some(&from);
        let Some(repair) = self.disk.value_repairs.running.get_mut(key).filter(is_awaited) else { return };
        // The key may have left memory meanwhile. The copy is then not known to be wrong.
        let is_unchecked = value.is_some() && fetch_key(cx.store, key, false) != Availability::Ready;
        if let Some(value) = value.filter(|_| !is_unchecked)
            && let (Some(encoding), Some(summary)) =
                (cx.store.header_of(key).map(|header| header.encoding), cx.store.summary(key))
        {
            repair.lacks_space |= Object { value, encoding, version }.digest() == summary.digest;
        }
        // A learner searches its value files once it has copied the key.
        if is_unchecked || self.view.learners.contains(&from) {
            repair.unanswered.push(from);
        }
        self.ask_next_source(cx, key);
    }

    /// Handles the timeouts of repairs.
    pub(crate) fn expire_value_repairs<S: Store, E: Effects<Message>>(&mut self, cx: &mut Context<'_, S, E>) {
        let ValueRepairs { running, failed, .. } = &mut self.disk.value_repairs;
        let mut late = Vec::new();
        for (key, repair) in running {
            let is_late = cx.now.since(repair.at) >= retransmit_timeout(cx.config.repair_after, 3, repair.value_bytes);
            if let Some(source) = repair.sources.front().filter(|_| is_late) {
                repair.unanswered.push(*source);
                late.push(key.clone());
                cx.shared.repair_pass.on_timeout();
            }
        }
        failed.retain(|_, repair| repair.awaits_search || cx.now.since(repair.at) < FAILURE_KEPT);
        let mut searched = Set::default();
        for (key, repair) in failed.iter_mut().filter(|(_, repair)| repair.awaits_search) {
            repair.awaits_search = cx.store.is_searching_for(key) && cx.now.since(repair.at) < SEARCH_TIMEOUT;
            searched.extend((!repair.awaits_search).then(|| key.clone()));
        }
        if !searched.is_empty() {
            self.on_fetched(cx, &searched);
        }
        late.iter().for_each(|key| self.ask_next_source(cx, key));
    }
}
