//! Reads: answered here, without a message, unless the key has a write under way.
//!
//! Why this is linearizable: a write is answered only after every member has marked its key dirty or has applied it. A
//! read that starts after that answer therefore meets the write here, as dirty (and waits for it) or as applied. The
//! lease makes sure that this server is still one of those members.

use star_core::{
    collections::Set,
    error::ErrorCode,
    ids::{Seq, ServerId},
    key::Key,
    message::ResponseBody,
    protocol::Effects,
    replication::requests::Asker,
    store::{Store, ValueFault},
};

use super::{
    config::{Bug, DirtyReads},
    context::Context,
    message::{Body, Message},
    replica::{Replica, Waiter},
};

impl Replica {
    /// A client's read.
    pub(crate) fn get<S: Store, E: Effects<Message>>(&mut self, cx: &mut Context<'_, S, E>, asker: Asker, key: &Key) {
        if let Some(refusal) = self.refuse_service(cx) {
            cx.answer(asker, &refusal, &[]);
            return;
        }
        if self.waits_for_disk(cx, asker, key) {
            return;
        }
        let answers_dirty = cx.config.has_bug(Bug::DirtyReadAtOnce);
        if cx.answer_if(asker, key, |entry| !entry.dirty || answers_dirty) {
            cx.shared.counters.reads_clean += 1;
            return;
        }
        cx.shared.counters.reads_dirty += 1;
        self.read_dirty(cx, asker, key);
    }

    fn read_dirty<S: Store, E: Effects<Message>>(&mut self, cx: &mut Context<'_, S, E>, asker: Asker, key: &Key) {
        if cx.config.dirty_reads == DirtyReads::Leader && !self.leads(cx.me()) {
            self.last_asked += 1;
            self.asked.insert(self.last_asked, (asker, key.clone(), cx.now));
            self.send(cx, self.view.leader, Body::Read { read: self.last_asked, key: key.clone() });
            return;
        }
        self.request_urgent_acks(cx.now);
        self.wait(self.last_change(key), Waiter::Read(asker, key.clone()));
    }

    /// The last seq here that changes the key, if it is not committed; else what is committed.
    pub(crate) fn last_change(&self, key: &Key) -> Seq {
        self.dirty.get(key).map_or(self.committed, |dirty| dirty.last)
    }

    pub(crate) fn wait(&mut self, seq: Seq, waiter: Waiter) {
        self.waiting.entry(seq).or_default().push(waiter);
    }

    /// Serves those who waited for what is committed now.
    pub(crate) fn release_waiters<S: Store, E: Effects<Message>>(&mut self, cx: &mut Context<'_, S, E>) {
        while let Some(entry) = self.waiting.first_entry() {
            if *entry.key() > self.committed {
                break;
            }
            let (seq, waiters) = entry.remove_entry();
            for waiter in waiters {
                match waiter {
                    Waiter::Read(asker, key) => self.answer_read(cx, asker, &key),
                    Waiter::List(list) => cx.shared.lists.release(self.star, list),
                    Waiter::Remote { from, read } => self.send(cx, from, Body::ReadAnswer { read, seq }),
                }
            }
        }
    }

    /// Answers a read that has waited; the lease may have run out meanwhile.
    fn answer_read<S: Store, E: Effects<Message>>(&mut self, cx: &mut Context<'_, S, E>, asker: Asker, key: &Key) {
        match self.refuse_service(cx) {
            Some(refusal) => cx.answer(asker, &refusal, &[]),
            None if self.waits_for_disk(cx, asker, key) => {}
            None => cx.answer_from_store(asker, key),
        }
    }

    /// Whether a read has to wait because the value is only on disk.
    fn waits_for_disk<S: Store, E: Effects<Message>>(
        &mut self,
        cx: &mut Context<'_, S, E>,
        asker: Asker,
        key: &Key,
    ) -> bool {
        let waits = cx.store.missing_bytes(key, true) > 0;
        if waits {
            self.wait_for_value(cx, asker, key);
        }
        waits
    }

    /// Lets a read wait for the disk or for a repair, or refuses it if the value cannot be had.
    #[cold]
    fn wait_for_value<S: Store, E: Effects<Message>>(&mut self, cx: &mut Context<'_, S, E>, asker: Asker, key: &Key) {
        let refusal = match cx.store.value_fault(key) {
            None => None,
            // The unreadable value is about to be replaced.
            Some(_) if self.dirty.contains_key(key) => return self.read_dirty(cx, asker, key),
            Some(ValueFault::Inaccessible(why)) => {
                let text = format!("server {} cannot read the value now: {why}. Try another server", cx.config.name);
                Some(ResponseBody::error(ErrorCode::NotServing, text))
            }
            Some(_) => self.repair_value(cx, key),
        };
        match refusal {
            Some(refusal) => cx.answer(asker, &refusal, &[]),
            None => self.fetching.push((asker, key.clone())),
        }
    }

    /// Values have come from the disk: those who wait for them read again, as if they had only asked now.
    pub(crate) fn on_fetched<S: Store, E: Effects<Message>>(&mut self, cx: &mut Context<'_, S, E>, keys: &Set<Key>) {
        let come: Vec<_> = self.fetching.extract_if(.., |(_, key)| keys.contains(key)).collect();
        come.into_iter().for_each(|(asker, key)| self.get(cx, asker, &key));
        self.answer_questions(cx);
        self.answer_value_requests(cx, keys);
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
        let Some((asker, key, _)) = self.asked.remove(&read) else { return };
        self.commit_to(cx, seq);
        self.answer_read(cx, asker, &key);
    }
}
