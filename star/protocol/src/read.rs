//! Reads: answered here, without a message, unless the key has a write under way.
//!
//! Why this is linearizable: a write is answered only after every member has marked its key dirty or has applied it. A
//! read that starts after that answer therefore meets the write here, as dirty (and waits for it) or as applied. The
//! lease makes sure that this server is still one of those members. A read ignores the writes that this server has not
//! acked, because no server has committed them.

use std::{collections::BTreeMap, mem};

use star_core::{
    collections::Set,
    error::ErrorCode,
    ids::{Epoch, Seq, ServerId, Version},
    key::Key,
    message::{ObjectResponse, ReadPart, ResponseBody},
    object::{ObjectInfo, Trailer},
    replication::requests::Asker,
    store::{Availability, ValueFault, prelude::*},
};

use super::{
    catch_up::Learner,
    cold_keys::{IndexBug, fetch_key},
    config::{Bug, NodeConfig},
    context::{Context, Io},
    message::Body,
    objects::{Assembly, Expiration, ObjectBug},
    replica::{Replica, Waiter},
};

/// A read that is not served at once.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Read {
    pub(crate) asker: Asker,
    pub(crate) key: Key,
    pub(crate) kind: ReadKind,
}

/// What a read returns.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ReadKind {
    /// The whole object, as a plain value.
    Get,
    /// The object's description and a part of it, if it has this version.
    Object { part: ReadPart, if_version: Option<Version> },
}

impl ReadKind {
    /// Returns the response that precedes an object's bytes from `offset` on.
    #[inline]
    pub(crate) fn response(self, info: ObjectInfo, offset: u64) -> ResponseBody {
        match self {
            Self::Get => ResponseBody::Value { version: info.version, encoding: info.encoding },
            Self::Object { .. } => ObjectResponse::Bytes(info, offset).into(),
        }
    }
}

/// The reads of one star that wait for the disk.
#[derive(Debug, Default)]
pub(crate) struct DiskWaits {
    /// The reads that wait for a key in the key index, or for an evicted value.
    reads: Vec<Read>,
    /// At the leader: other servers' reads that wait for a key, each with the epoch in which it came.
    remote: BTreeMap<(ServerId, u64), (Epoch, Key)>,
    /// The reads that wait for a chunk.
    assemblies: Vec<Assembly>,
}

impl DiskWaits {
    /// Returns whether no client waits.
    pub(crate) fn is_idle(&self) -> bool {
        self.reads.is_empty() && self.assemblies.is_empty()
    }

    /// Returns the final size of the responses that are being assembled.
    pub(crate) fn assembling_bytes(&self) -> usize {
        self.assemblies.iter().map(Assembly::wanted_bytes).sum()
    }
}

impl Replica {
    /// A client's GET. A clean, plain object in memory is served here, and all else by [`Self::read`].
    pub(crate) fn get(&mut self, cx: &mut Context<'_, impl Io>, asker: Asker, key: &Key) {
        if self.refuse_service(cx).is_none()
            && (fetch_key(cx.store, key, true) == Availability::Ready || cx.config.has_bug(IndexBug::ReadWithoutKey))
            && cx.store.missing_bytes(key, true) == 0
            && cx.answer_if(asker, key, |entry| !entry.dirty)
        {
            cx.shared.counters.reads_clean += 1;
        } else {
            self.read(cx, Read { asker, key: key.clone(), kind: ReadKind::Get });
        }
    }

    /// Any read, from its beginning.
    #[inline(never)]
    pub(crate) fn read(&mut self, cx: &mut Context<'_, impl Io>, read: Read) {
        if let Some(refusal) = self.refuse_service(cx) {
            return cx.answer(read.asker, &refusal, &[]);
        }
        let Some(read) = self.with_key(cx, read) else { return };
        if cx.config.has_bug(ObjectBug::ExpiredByOwnClock) && self.seems_due(cx, &read.key) {
            return cx.answer(read.asker, &ResponseBody::NotFound, &[]);
        }
        if self.view.is_leader() {
            match self.expire_if_due(cx, &read.key) {
                Expiration::NotDue => {}
                Expiration::Stamped => self.advance(cx),
                Expiration::Postponed => return self.reads.postponed.push(read),
            }
        } else if self.seems_due(cx, &read.key) {
            return self.ask_leader(cx, read);
        }
        if let Some(seq) = self.awaited_by_read(cx, &read.key).filter(|_| !cx.config.has_bug(Bug::DirtyReadAtOnce)) {
            cx.shared.counters.reads_dirty += 1;
            return self.wait_for_commit(cx, seq, read);
        }
        let waiting = self.reads.disk.reads.len();
        self.respond(cx, read);
        cx.shared.counters.reads_clean += u64::from(self.reads.disk.reads.len() == waiting);
    }

    /// Returns a read whose key is in memory. Otherwise the read waits for the key index, or is refused.
    pub(crate) fn with_key(&mut self, cx: &mut Context<'_, impl Io>, read: Read) -> Option<Read> {
        match fetch_key(cx.store, &read.key, true) {
            Availability::Ready => return Some(read),
            Availability::Pending => self.reads.disk.reads.push(read),
            Availability::Damaged => cx.answer(read.asker, &self.index_damage_error(cx), &[]),
        }
        None
    }

    /// Returns the last seq that a client may have observed anywhere. Each commit needs this server's ack, and the leader's commit is its
    /// ack. The base covers the acks of earlier epochs.
    pub(crate) fn promised(&self, config: &NodeConfig) -> Seq {
        if !self.installed {
            self.order.ready()
        } else if !self.view.is_leader() {
            self.ackable_seq(config).max(self.base)
        } else if config.has_bug(Bug::PromiseForgottenAtTakeover) {
            self.order.committed()
        } else {
            self.order.committed().max(self.base)
        }
    }

    /// Returns the uncommitted seq that a read of this key must wait for, if there is one.
    fn awaited_by_read(&self, cx: &Context<'_, impl Io>, key: &Key) -> Option<Seq> {
        let last = self.dirty.get(key)?.last;
        // An expired object must not be returned, although the write that replaces it is uncommitted.
        let may_expire = cx.store.catalog(self.star).has_deadlines()
            && cx.store.header_of(key).and_then(|header| header.trailer?.expires_ms()).is_some();
        (may_expire || self.promised(cx.config) > self.order.committed()).then_some(last)
    }

    fn wait_for_commit(&mut self, cx: &Context<'_, impl Io>, seq: Seq, read: Read) {
        self.leader_link.ask_for_commits(cx.now);
        self.wait(seq, Waiter::Read(read));
    }

    fn ask_leader(&mut self, cx: &mut Context<'_, impl Io>, read: Read) {
        self.reads.last_asked += 1;
        self.send(cx, self.view.leader, Body::Read { read: self.reads.last_asked, key: read.key.clone() });
        self.reads.asked.insert(self.reads.last_asked, (read, cx.now));
    }

    /// The last seq here that changes the key, if it is not committed; else what is committed.
    pub(crate) fn last_change(&self, key: &Key) -> Seq {
        self.dirty.get(key).map_or(self.order.committed(), |dirty| dirty.last)
    }

    pub(crate) fn wait(&mut self, seq: Seq, waiter: Waiter) {
        self.reads.waiting.entry(seq).or_default().push(waiter);
    }

    /// Serves those who waited for what is committed now.
    pub(crate) fn release_waiters(&mut self, cx: &mut Context<'_, impl Io>) {
        while let Some(entry) = self.reads.waiting.first_entry() {
            if *entry.key() > self.order.committed() {
                break;
            }
            let (seq, waiters) = entry.remove_entry();
            for waiter in waiters {
                match waiter {
                    Waiter::Read(read) => self.answer_read(cx, read),
                    Waiter::List(list) => cx.shared.lists.release(self.star, list),
                    Waiter::Remote { from, read } => self.send(cx, from, Body::ReadAnswer { read, seq }),
                }
            }
        }
    }

    /// Answers a read that has waited; the lease may have run out meanwhile.
    fn answer_read(&mut self, cx: &mut Context<'_, impl Io>, read: Read) {
        match self.refuse_service(cx) {
            Some(refusal) => cx.answer(read.asker, &refusal, &[]),
            None => self.respond(cx, read),
        }
    }

    /// Responds to a read with the key's committed object, once its bytes are available.
    pub(crate) fn respond(&mut self, cx: &mut Context<'_, impl Io>, read: Read) {
        let Some(read) = self.with_key(cx, read) else { return };
        let Some(header) = cx.store.header_of(&read.key) else {
            return cx.answer(read.asker, &ResponseBody::NotFound, &[]);
        };
        let info = header.info();
        let runs = header.trailer.map_or_default(Trailer::runs);
        let (part, if_version) = match read.kind {
            ReadKind::Get => (ReadPart::Bytes((..).into()), None),
            ReadKind::Object { part, if_version } => (part, if_version),
        };
        if if_version.is_some_and(|wanted| wanted != info.version) {
            return cx.answer(read.asker, &ResponseBody::Conflict { version: info.version }, &[]);
        }
        let range = match part {
            ReadPart::BytesOrRuns(_) if !runs.is_empty() => {
                self.record_reader(cx, Some(&read.key));
                return cx.answer(read.asker, &ObjectResponse::Runs(info, runs).into(), &[]);
            }
            ReadPart::Bytes(range) | ReadPart::BytesOrRuns(range) => range.within(info.size),
            ReadPart::Info => return cx.answer(read.asker, &ObjectResponse::Info(info).into(), &[]),
        };
        if !runs.is_empty() {
            if let Some(assembly) = Assembly::begin(cx, read, (info, runs), range) {
                self.assemble(cx, assembly);
            }
            return;
        }
        let Some(bytes) = cx.store.fetch_range(&read.key, range.start as usize..range.end as usize) else {
            return self.wait_for_disk(cx, read);
        };
        let (body, bytes) = if bytes.len() as u64 == range.end - range.start {
            (read.kind.response(info, range.start), bytes)
        } else {
            (ResponseBody::error(ErrorCode::Internal, "the object is shorter than its recorded size"), &[][..])
        };
        read.asker.answer(cx.effects, &mut cx.shared.gathers, &body, bytes);
    }

    /// Continues an assembly, and responds after its last chunk.
    fn assemble(&mut self, cx: &mut Context<'_, impl Io>, mut assembly: Assembly) {
        match assembly.copy_chunks(cx.store, self.star, cx.config.stars) {
            None => {}
            Some((key, Availability::Ready)) => match self.refuse_unreadable(cx, &key) {
                None => return self.reads.disk.assemblies.push(assembly),
                Some(refusal) if assembly.is_current(cx.store) => return assembly.fail(cx, &refusal),
                // Other servers may have deleted their copies, so the failed repair says nothing of the key's object.
                Some(_) => {}
            },
            Some((_, Availability::Pending)) => return self.reads.disk.assemblies.push(assembly),
            Some(_) => return assembly.fail(cx, &self.index_damage_error(cx)),
        }
        let Some(read) = assembly.finish(cx, self.view.is_serving()) else { return };
        match self.dirty.get(&read.key) {
            // A new read might ignore this write, and would then miss the same chunk.
            Some(dirty) if self.view.is_serving() => self.wait_for_commit(cx, dirty.last, read),
            _ => self.read(cx, read),
        }
    }

    /// Continues the reads that wait for a chunk from the disk.
    pub(crate) fn continue_assemblies(&mut self, cx: &mut Context<'_, impl Io>) {
        mem::take(&mut self.reads.disk.assemblies).into_iter().for_each(|assembly| self.assemble(cx, assembly));
    }

    /// Refuses all reads and lists that wait, because this server is no longer a member.
    pub(crate) fn refuse_reads(&mut self, cx: &mut Context<'_, impl Io>) {
        cx.shared.lists.give_up(self.star);
        let text = "this server is no longer a member of the key's star; try another server";
        let refusal = ResponseBody::error(ErrorCode::NotServing, text);
        let waiters = mem::take(&mut self.reads.waiting).into_values().flatten();
        let waiting = waiters.filter_map(|waiter| if let Waiter::Read(read) = waiter { Some(read) } else { None });
        let asked = mem::take(&mut self.reads.asked).into_values().map(|(read, _)| read);
        let reads = waiting
            .chain(asked)
            .chain(mem::take(&mut self.reads.disk.reads))
            .chain(mem::take(&mut self.reads.postponed));
        reads.for_each(|read| cx.answer(read.asker, &refusal, &[]));
        mem::take(&mut self.reads.disk.assemblies).into_iter().for_each(|assembly| assembly.fail(cx, &refusal));
    }

    /// Has a read whose bytes are not in memory wait for the disk or for a repair, or refuses it.
    fn wait_for_disk(&mut self, cx: &mut Context<'_, impl Io>, read: Read) {
        if cx.store.value_fault(&read.key).is_some() && self.dirty.contains_key(&read.key) {
            // The unreadable value is about to be replaced.
            self.wait_for_commit(cx, self.last_change(&read.key), read);
        } else if let Some(refusal) = self.refuse_unreadable(cx, &read.key) {
            cx.answer(read.asker, &refusal, &[]);
        } else {
            self.reads.disk.reads.push(read);
        }
    }

    /// Starts the repair of a damaged value. Returns the refusal for a value that cannot be had.
    fn refuse_unreadable(&mut self, cx: &mut Context<'_, impl Io>, key: &Key) -> Option<ResponseBody> {
        match cx.store.value_fault(key)? {
            ValueFault::Inaccessible(why) => {
                let text = format!("server {} cannot read the value now: {why}. Try another server", cx.config.name);
                Some(ResponseBody::error(ErrorCode::NotServing, text))
            }
            ValueFault::Damaged => self.repair_value(cx, key),
        }
    }

    /// Keys or values have come from the disk: those who wait for them read again, as if they had only asked now.
    pub(crate) fn on_fetched(&mut self, cx: &mut Context<'_, impl Io>, keys: &Set<Key>) {
        let fetched: Vec<_> = self.reads.disk.reads.extract_if(.., |read| keys.contains(&read.key)).collect();
        fetched.into_iter().for_each(|read| self.read(cx, read));
        for ((from, read), (epoch, key)) in mem::take(&mut self.reads.disk.remote) {
            if epoch == self.view.epoch {
                self.on_read(cx, from, read, &key);
            }
        }
        self.continue_assemblies(cx);
        self.answer_catch_ups(cx);
        self.answer_value_requests(cx, keys);
        self.continue_writes(cx, keys);
        self.run_learner(cx, Learner::resume);
        self.continue_collection(cx);
        self.with_scrub(|scrub, shard| scrub.answer(cx, shard));
    }

    /// At the leader: another server asks which write to a key is the latest.
    pub(crate) fn on_read(&mut self, cx: &mut Context<'_, impl Io>, from: ServerId, read: u64, key: &Key) {
        if !self.installed || !self.view.is_leader() {
            return; // The asker asks again.
        }
        match cx.store.catalog(self.star).has_deadlines().then(|| fetch_key(cx.store, key, true)) {
            None | Some(Availability::Ready) => {}
            Some(Availability::Pending) => {
                self.reads.disk.remote.insert((from, read), (self.view.epoch, key.clone()));
                return;
            }
            // This server leaves the star, and the asker asks the next leader.
            Some(_) => return,
        }
        match self.expire_if_due(cx, key) {
            Expiration::NotDue => {}
            Expiration::Stamped => self.advance(cx),
            Expiration::Postponed => return,
        }
        let seq = self.last_change(key);
        if seq <= self.order.committed() {
            self.send(cx, from, Body::ReadAnswer { read, seq });
        } else {
            self.wait(seq, Waiter::Remote { from, read });
        }
    }

    /// The leader says that everything up to `seq` is committed: this server has acked it, so it holds it.
    pub(crate) fn on_read_answer(&mut self, cx: &mut Context<'_, impl Io>, read: u64, seq: Seq) {
        let Some((read, _)) = self.reads.asked.remove(&read) else { return };
        self.commit_to(cx, seq);
        self.answer_read(cx, read);
    }
}
