//! Reads: answered here, without a message, unless the key has a write under way.
//!
//! Why this is linearizable: a write is answered only after every member has marked its key dirty or has applied it. A
//! read that starts after that answer therefore meets the write here, as dirty (and waits for it) or as applied. The
//! lease makes sure that this server is still one of those members.

use star_core::{
    collections::Set,
    error::ErrorCode,
    ids::{Seq, ServerId, Version},
    key::Key,
    message::{ReadPart, ResponseBody},
    protocol::Effects,
    replication::requests::Asker,
    store::{Availability, Store, ValueFault},
};

use super::{
    cold_keys::{IndexBug, fetch_key},
    config::{Bug, DirtyReads},
    context::Context,
    message::{Body, Message},
    objects::{Expiration, ObjectBug, READER_REPORT},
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

impl Replica {
    /// A client's GET. A clean, plain object in memory is served here, and all else by [`Self::read`].
    pub(crate) fn get<S: Store, E: Effects<Message>>(&mut self, cx: &mut Context<'_, S, E>, asker: Asker, key: &Key) {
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
    pub(crate) fn read<S: Store, E: Effects<Message>>(&mut self, cx: &mut Context<'_, S, E>, read: Read) {
        if let Some(refusal) = self.refuse_service(cx) {
            return cx.answer(read.asker, &refusal, &[]);
        }
        let Some(read) = self.with_key(cx, read) else { return };
        if cx.config.has_bug(ObjectBug::ExpiredByOwnClock) && self.seems_due(cx, &read.key) {
            return cx.answer(read.asker, &ResponseBody::NotFound, &[]);
        }
        if self.leads(cx.me()) {
            match self.expire_if_due(cx, &read.key) {
                Expiration::NotDue => {}
                Expiration::Stamped => self.advance(cx),
                Expiration::Postponed => return self.reads.postponed.push(read),
            }
        } else if self.seems_due(cx, &read.key) {
            return self.ask_leader(cx, read);
        }
        if cx.store.look_up(&read.key).1 && !cx.config.has_bug(Bug::DirtyReadAtOnce) {
            cx.shared.counters.reads_dirty += 1;
            return self.read_dirty(cx, read);
        }
        let waiting = self.reads.fetching.len();
        self.respond(cx, read);
        cx.shared.counters.reads_clean += u64::from(self.reads.fetching.len() == waiting);
    }

    /// Returns a read whose key is in memory. Otherwise the read waits for the key index, or is refused.
    pub(crate) fn with_key<S: Store, E: Effects<Message>>(
        &mut self,
        cx: &mut Context<'_, S, E>,
        read: Read,
    ) -> Option<Read> {
        match fetch_key(cx.store, &read.key, true) {
            Availability::Ready => return Some(read),
            Availability::Pending => self.reads.fetching.push(read),
            _ => {
                let error = self.index_damage_error(cx);
                cx.answer(read.asker, &error, &[]);
            }
        }
        None
    }

    fn read_dirty<S: Store, E: Effects<Message>>(&mut self, cx: &mut Context<'_, S, E>, read: Read) {
        if cx.config.dirty_reads == DirtyReads::Leader && !self.leads(cx.me()) {
            return self.ask_leader(cx, read);
        }
        self.request_urgent_acks(cx.now);
        self.wait(self.last_change(&read.key), Waiter::Read(read));
    }

    fn ask_leader<S: Store, E: Effects<Message>>(&mut self, cx: &mut Context<'_, S, E>, read: Read) {
        self.reads.last_asked += 1;
        self.send(cx, self.view.leader, Body::Read { read: self.reads.last_asked, key: read.key.clone() });
        self.reads.asked.insert(self.reads.last_asked, (read, cx.now));
    }

    /// The last seq here that changes the key, if it is not committed; else what is committed.
    pub(crate) fn last_change(&self, key: &Key) -> Seq {
        self.dirty.get(key).map_or(self.committed, |dirty| dirty.last)
    }

    pub(crate) fn wait(&mut self, seq: Seq, waiter: Waiter) {
        self.reads.waiting.entry(seq).or_default().push(waiter);
    }

    /// Serves those who waited for what is committed now.
    pub(crate) fn release_waiters<S: Store, E: Effects<Message>>(&mut self, cx: &mut Context<'_, S, E>) {
        while let Some(entry) = self.reads.waiting.first_entry() {
            if *entry.key() > self.committed {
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
    fn answer_read<S: Store, E: Effects<Message>>(&mut self, cx: &mut Context<'_, S, E>, read: Read) {
        match self.refuse_service(cx) {
            Some(refusal) => cx.answer(read.asker, &refusal, &[]),
            None => self.respond(cx, read),
        }
    }

    /// Has a read whose bytes are not in memory wait for the disk or for a repair, or refuses it.
    pub(crate) fn wait_for_disk<S: Store, E: Effects<Message>>(&mut self, cx: &mut Context<'_, S, E>, read: Read) {
        if cx.store.value_fault(&read.key).is_some() && self.dirty.contains_key(&read.key) {
            // The unreadable value is about to be replaced.
            self.read_dirty(cx, read);
        } else if let Some(refusal) = self.refuse_unreadable(cx, &read.key) {
            cx.answer(read.asker, &refusal, &[]);
        } else {
            self.reads.fetching.push(read);
        }
    }

    /// Starts the repair of a damaged value. Returns the refusal for a value that cannot be had.
    pub(crate) fn refuse_unreadable<S: Store, E: Effects<Message>>(
        &mut self,
        cx: &mut Context<'_, S, E>,
        key: &Key,
    ) -> Option<ResponseBody> {
        match cx.store.value_fault(key)? {
            ValueFault::Inaccessible(why) => {
                let text = format!("server {} cannot read the value now: {why}. Try another server", cx.config.name);
                Some(ResponseBody::error(ErrorCode::NotServing, text))
            }
            _ => self.repair_value(cx, key),
        }
    }

    /// Keys or values have come from the disk: those who wait for them read again, as if they had only asked now.
    pub(crate) fn on_fetched<S: Store, E: Effects<Message>>(&mut self, cx: &mut Context<'_, S, E>, keys: &Set<Key>) {
        let come: Vec<_> = self.reads.fetching.extract_if(.., |read| keys.contains(&read.key)).collect();
        come.into_iter().for_each(|read| self.read(cx, read));
        for ((from, read), (epoch, key)) in std::mem::take(&mut self.reads.fetching_remote) {
            if epoch == self.view.epoch {
                self.on_read(cx, from, read, &key);
            }
        }
        self.continue_assemblies(cx);
        self.answer_questions(cx);
        self.answer_value_requests(cx, keys);
        self.continue_writes(cx, keys);
        self.continue_catch_up(cx);
        self.continue_collection(cx);
    }

    /// At the leader: another server asks which write to a key is the latest.
    pub(crate) fn on_read<S: Store, E: Effects<Message>>(
        &mut self,
        cx: &mut Context<'_, S, E>,
        from: ServerId,
        read: u64,
        key: &Key,
    ) {
        if !self.installed || !self.leads(cx.me()) {
            return; // The asker asks again.
        }
        if read == READER_REPORT {
            // The empty key stands for a reader of any object.
            let is_known = key.is_empty() || fetch_key(cx.store, key, false) == Availability::Ready;
            return self.record_reader(cx, &if is_known { key.clone() } else { Key::new("") });
        }
        match cx.store.catalog(self.star).has_deadlines().then(|| fetch_key(cx.store, key, true)) {
            None | Some(Availability::Ready) => {}
            Some(Availability::Pending) => {
                self.reads.fetching_remote.insert((from, read), (self.view.epoch, key.clone()));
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
        if seq <= self.committed {
            self.send(cx, from, Body::ReadAnswer { read, seq });
        } else {
            self.wait(seq, Waiter::Remote { from, read });
        }
    }

    /// The leader says that everything up to `seq` is committed: this server has acked it, so it holds it.
    pub(crate) fn on_read_answer<S: Store, E: Effects<Message>>(
        &mut self,
        cx: &mut Context<'_, S, E>,
        read: u64,
        seq: Seq,
    ) {
        let Some((read, _)) = self.reads.asked.remove(&read) else { return };
        self.commit_to(cx, seq);
        self.answer_read(cx, read);
    }
}
