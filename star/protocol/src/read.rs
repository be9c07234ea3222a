//! The reads that are not served at once, and the queues in which they wait.

use std::{collections::BTreeMap, mem};

use star_types::{
    collections::Set,
    error::ErrorCode,
    ids::{Epoch, Seq, ServerId, StarId, Version},
    key::Key,
    message::{ObjectResponse, ReadPart, ResponseBody},
    object::ObjectInfo,
    replication::requests::Asker,
    store::Availability,
    time::Time,
};

use crate::{
    cold_keys::fetch_key,
    context::{Context, Io},
    membership::Membership,
    message::Body,
    objects::Assembly,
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

/// Who waits for a seq to be committed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Waiter {
    /// A read of a key that was dirty.
    Read(Read),
    /// A list, by its number at the node.
    List(u64),
    /// Another server's read of a key that was dirty here, at the leader.
    Remote { from: ServerId, read: u64 },
}

/// The reads that wait at a replica: for a commit, the leader, an expiry or the disk. Each is in one queue.
#[derive(Debug, Default)]
pub(crate) struct WaitingReads {
    /// Reads and lists that wait until a seq is committed.
    waiting: BTreeMap<Seq, Vec<Waiter>>,
    /// Reads for which the leader was asked.
    asked: BTreeMap<u64, (Read, Time)>,
    last_asked: u64,
    /// At the leader: reads of objects that are due, and cannot be deleted yet.
    postponed: Vec<Read>,
    /// The reads that wait for a key in the key index, or for an evicted value.
    on_disk: Vec<Read>,
    /// At the leader: other servers' reads that wait for a key, each with the epoch in which it came.
    remote: BTreeMap<(ServerId, u64), (Epoch, Key)>,
    /// The reads that wait for a chunk.
    assemblies: Vec<Assembly>,
}

impl WaitingReads {
    /// Returns whether no client waits.
    pub(crate) fn is_idle(&self) -> bool {
        self.waiting.is_empty()
            && self.asked.is_empty()
            && self.on_disk.is_empty()
            && self.assemblies.is_empty()
            && self.postponed.is_empty()
    }

    /// Returns the lowest seq whose commit is awaited.
    #[inline]
    pub(crate) fn first_awaited(&self) -> Option<Seq> {
        self.waiting.first_key_value().map(|(seq, _)| *seq)
    }

    /// Returns the number of reads that wait for a key or a value from the disk.
    pub(crate) fn count_on_disk(&self) -> usize {
        self.on_disk.len()
    }

    pub(crate) fn postpone(&mut self, read: Read) {
        self.postponed.push(read);
    }

    pub(crate) fn wait_for_value(&mut self, read: Read) {
        self.on_disk.push(read);
    }

    pub(crate) fn wait_for_chunk(&mut self, assembly: Assembly) {
        self.assemblies.push(assembly);
    }

    /// At the leader: keeps another server's read until its key is in memory.
    pub(crate) fn keep_remote(&mut self, from: ServerId, read: u64, epoch: Epoch, key: Key) {
        self.remote.insert((from, read), (epoch, key));
    }

    /// Removes the waiters for the lowest seq, if that is committed.
    #[inline]
    pub(crate) fn take_committed(&mut self, committed: Seq) -> Option<(Seq, Vec<Waiter>)> {
        self.waiting.first_entry().filter(|entry| *entry.key() <= committed).map(|entry| entry.remove_entry())
    }

    /// Removes all waiters for commits, each with its seq.
    pub(crate) fn take_waiting(&mut self) -> impl Iterator<Item = (Seq, Waiter)> + use<> {
        mem::take(&mut self.waiting).into_iter().flat_map(|(seq, list)| list.into_iter().map(move |one| (seq, one)))
    }

    /// Removes the read that the leader has answered.
    pub(crate) fn take_answered(&mut self, number: u64) -> Option<Read> {
        self.asked.remove(&number).map(|(read, _)| read)
    }

    pub(crate) fn take_asked(&mut self) -> impl Iterator<Item = Read> + use<> {
        mem::take(&mut self.asked).into_values().map(|(read, _)| read)
    }

    pub(crate) fn take_postponed(&mut self) -> Vec<Read> {
        mem::take(&mut self.postponed)
    }

    /// Removes the reads that wait for these keys, or for their values.
    pub(crate) fn take_fetched(&mut self, keys: &Set<Key>) -> Vec<Read> {
        self.on_disk.extract_if(.., |read| keys.contains(&read.key)).collect()
    }

    pub(crate) fn take_remote(&mut self) -> BTreeMap<(ServerId, u64), (Epoch, Key)> {
        mem::take(&mut self.remote)
    }

    pub(crate) fn take_assemblies(&mut self) -> Vec<Assembly> {
        mem::take(&mut self.assemblies)
    }

    /// Returns the final size of the responses that are being assembled.
    pub(crate) fn assembling_bytes(&self) -> usize {
        self.assemblies.iter().map(Assembly::wanted_bytes).sum()
    }

    pub(crate) fn wait(&mut self, seq: Seq, waiter: Waiter) {
        self.waiting.entry(seq).or_default().push(waiter);
    }

    /// Returns a read whose key is in memory. Otherwise the read waits for the key index, or is refused.
    pub(crate) fn with_key(&mut self, cx: &mut Context<'_, impl Io>, view: &Membership, read: Read) -> Option<Read> {
        match fetch_key(cx.store, &read.key, true) {
            Availability::Ready => return Some(read),
            Availability::Pending => self.on_disk.push(read),
            Availability::Damaged => cx.answer(read.asker, &view.index_damage_error(cx), &[]),
        }
        None
    }

    pub(crate) fn ask_leader(&mut self, cx: &mut Context<'_, impl Io>, view: &Membership, read: Read) {
        self.last_asked += 1;
        view.send(cx, view.leader, Body::Read { read: self.last_asked, key: read.key.clone() });
        self.asked.insert(self.last_asked, (read, cx.now));
    }

    /// Asks the leader again about reads that it has not answered for long: their question may be lost.
    pub(crate) fn ask_again(&mut self, cx: &mut Context<'_, impl Io>, view: &Membership, installed: bool) {
        if !installed {
            return; // They are looked at anew once the view is installed, by whoever leads then.
        }
        let mut due = Vec::new();
        for (number, (read, said_at)) in &mut self.asked {
            if cx.now.since(*said_at) >= cx.config.repair_after {
                *said_at = cx.now;
                due.push(Body::Read { read: *number, key: read.key.clone() });
            }
        }
        for body in due {
            view.send(cx, view.leader, body);
        }
    }

    /// Refuses all reads and lists that wait, because this server is no longer a member.
    pub(crate) fn refuse_all(&mut self, cx: &mut Context<'_, impl Io>, star: StarId) {
        cx.shared.lists.give_up(star);
        let text = "this server is no longer a member of the key's star; try another server";
        let refusal = ResponseBody::error(ErrorCode::NotServing, text);
        let waiters = mem::take(&mut self.waiting).into_values().flatten();
        let waiting = waiters.filter_map(|waiter| if let Waiter::Read(read) = waiter { Some(read) } else { None });
        let asked = self.take_asked();
        let reads = waiting.chain(asked).chain(mem::take(&mut self.on_disk)).chain(mem::take(&mut self.postponed));
        reads.for_each(|read| cx.answer(read.asker, &refusal, &[]));
        mem::take(&mut self.assemblies).into_iter().for_each(|assembly| assembly.fail(cx, &refusal));
    }
}
