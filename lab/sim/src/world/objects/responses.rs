//! Checks the responses that clients of objects get, and adds them to the history.

use std::borrow::Cow;

use bytes::Bytes;
use star_core::{
    error::ErrorCode,
    ids::Version,
    message::{ObjectResponse, ReadPart, ResponseBody},
    object::{ListEntry, ObjectInfo, is_internal},
};

use super::{Objects, client::Outcome, clocks::true_ms, tasks::Step};
use crate::{
    history::{Op, Record},
    world::settings::MS,
};

/// When a request was first sent, and when it ended.
type Times = (u64, u64);

/// What a read has shown of a key.
#[derive(Clone, Copy)]
enum Seen {
    Nothing,
    /// A version, without enough bytes to tell which write made it.
    Version(Version),
    Write {
        write: usize,
        version: Version,
    },
}

impl Objects {
    pub(super) fn finish_step(
        &mut self,
        client: usize,
        step: &Step,
        times: Times,
        outcome: Outcome<'_>,
    ) -> Result<(), String> {
        let (body, value) = match (step, outcome) {
            (Step::Commit { write, if_version, .. }, _) => {
                return self.finish_commit(client, *write, *if_version, times, outcome);
            }
            (Step::Delete { key, if_version }, _) => {
                return self.record_write(client, (*key, None), *if_version, times, outcome);
            }
            (Step::Update(update), _) => return self.updates.record(*update, times, outcome),
            (_, Outcome::Refused | Outcome::Unknown) => return Ok(()),
            (_, Outcome::Response { body, value }) => (body, value),
        };
        let object = if let ResponseBody::Object(object) = body { Some(&**object) } else { None };
        match (step, body, object) {
            (Step::Hold { begins_upload, .. }, ResponseBody::Written { .. }, _) => {
                self.clients[client].held_since = (*begins_upload || self.is_held(client, times.1)).then_some(times.0);
            }
            (Step::PutChunk { .. } | Step::Release { .. }, ResponseBody::Written { .. }, _)
            | (Step::Release { .. }, ResponseBody::NotFound, _) => {}
            // A star that was reset has forgotten the request, and an earlier attempt has written the chunk.
            (Step::PutChunk { .. }, ResponseBody::Conflict { .. }, _) if self.ledger.has_lost => {}
            (Step::ReadChunk { bytes, .. }, _, Some(ObjectResponse::Bytes(..))) if value == bytes => {}
            (Step::ReadChunk { .. }, ResponseBody::NotFound, _) => self.ledger.counts.replaced += 1,
            (Step::Get(key) | Step::Read { key, .. }, ResponseBody::NotFound, _) => {
                self.record_read(client, *key, times, Seen::Nothing);
            }
            (Step::Get(key), ResponseBody::Value { version, .. }, _) => {
                let mut writes = self.ledger.writes.iter();
                let write = writes.position(|write| write.key == *key && write.content.as_bytes() == value);
                let write = write.ok_or_else(|| format!("a read returns one version: no client wrote {value:?}"))?;
                self.ledger.counts.assembled += u64::from(!self.ledger.writes[write].runs.is_empty());
                self.check_not_expired(write, times.0)?;
                self.record_read(client, *key, times, Seen::Write { write, version: *version });
            }
            (Step::Read { key, if_version: Some(wanted), .. }, ResponseBody::Conflict { version }, _)
                if version != wanted =>
            {
                self.record_read(client, *key, times, Seen::Version(*version));
            }
            (Step::Read { key, part, if_version }, _, Some(response)) => {
                self.finish_read(client, (*key, *part, *if_version), times, response, value)?;
            }
            (Step::Scan, _, Some(ObjectResponse::Entries { entries, more: false })) => {
                self.finish_scan(client, times, entries)?;
            }
            (Step::List, ResponseBody::Keys { keys, .. }, _) if !keys.iter().any(|key| is_internal(key)) => {}
            _ => return Err(format!("a wrong response: {body:?} with {value:?}")),
        }
        Ok(())
    }

    /// Returns whether the hold of a client's upload has certainly existed until `now`.
    fn is_held(&self, client: usize, now: u64) -> bool {
        let until =
            |since: u64| Some((since + self.settings.hold_ttl).saturating_sub(self.clocks.tolerance_ms(since)? * MS));
        !self.ledger.has_lost && self.clients[client].held_since.and_then(until).is_some_and(|until| now < until)
    }

    fn finish_commit(
        &mut self,
        client: usize,
        number: usize,
        if_version: Option<Version>,
        times: Times,
        mut outcome: Outcome<'_>,
    ) -> Result<(), String> {
        let is_held = self.is_held(client, times.1);
        let write = &mut self.ledger.writes[number];
        let counts = &mut self.ledger.counts;
        match outcome {
            Outcome::Response { body: ResponseBody::Written { version }, .. } => {
                write.acknowledged = Some(times.1);
                write.version = write.version.or(Some(*version));
                counts.uploads += u64::from(!write.runs.is_empty());
            }
            Outcome::Response { body: ResponseBody::Error(failure), .. } if failure.code == ErrorCode::Incomplete => {
                if is_held || write.runs.is_empty() {
                    return Err(format!("a hold keeps its chunks: {failure}"));
                }
                counts.incomplete += 1;
                write.called = None;
                outcome = Outcome::Refused;
            }
            Outcome::Response { .. } | Outcome::Refused => write.called = None,
            Outcome::Unknown => {}
        }
        let written = (write.key, Some(write.content.clone()));
        self.record_write(client, written, if_version, times, outcome)
    }

    /// Adds a write to the history; a delete has no content.
    fn record_write(
        &mut self,
        client: usize,
        (key, content): (usize, Option<String>),
        if_version: Option<Version>,
        (call, ret): Times,
        outcome: Outcome<'_>,
    ) -> Result<(), String> {
        let op = match (&content, if_version) {
            (None, _) => Op::Delete,
            (Some(_), None) => Op::Write,
            (Some(_), Some(_)) => Op::CompareAndSet,
        };
        let (ret, ok, version) = match outcome {
            Outcome::Unknown => (None, false, None),
            Outcome::Refused => (Some(ret), false, None),
            Outcome::Response { body: ResponseBody::Written { version }, .. } => (Some(ret), true, Some(*version)),
            Outcome::Response { body: ResponseBody::NotFound, .. } if op == Op::Delete => (Some(ret), true, None),
            Outcome::Response { body: ResponseBody::Conflict { version }, .. } if if_version.is_some() => {
                (Some(ret), false, Some(*version))
            }
            Outcome::Response { body, .. } => return Err(format!("a wrong response: {body:?}")),
        };
        let client = &mut self.clients[client];
        client.versions.extend(version.map(|version| (key, version)));
        let pending = self.ledger.pending(client.number, op, key, call);
        self.ledger.records.push(Record { value: content.map(Cow::Owned), version, if_version, ret, ok, ..pending });
        Ok(())
    }

    fn record_read(&mut self, client: usize, key: usize, (call, ret): Times, seen: Seen) {
        let client = &mut self.clients[client];
        let read = Record { ret: Some(ret), ok: true, ..self.ledger.pending(client.number, Op::Read, key, call) };
        let record = match seen {
            Seen::Nothing => read,
            // A failed condition is how a history says that only the version is known.
            Seen::Version(version) => {
                Record { op: Op::Delete, if_version: Some(Version(0)), version: Some(version), ok: false, ..read }
            }
            Seen::Write { write, version } => {
                Record { value: Some(self.ledger.writes[write].content.clone().into()), version: Some(version), ..read }
            }
        };
        client.versions.insert(key, record.version.unwrap_or_default());
        self.ledger.records.push(record);
    }

    /// Checks a description, and adds it to the history as a read. Returns its write, unless the object is plain.
    fn record_info(
        &mut self,
        client: usize,
        key: usize,
        times: Times,
        info: &ObjectInfo,
    ) -> Result<Option<usize>, String> {
        let name = self.ledger.keys[key].clone();
        let write = self.ledger.identify(&name, info, &self.clocks, times.1)?;
        let seen = write.map_or(Seen::Version(info.version), |write| Seen::Write { write, version: info.version });
        self.record_read(client, key, times, seen);
        Ok(write)
    }

    fn finish_read(
        &mut self,
        client: usize,
        (key, part, if_version): (usize, ReadPart, Option<Version>),
        times: Times,
        response: &ObjectResponse,
        value: &Bytes,
    ) -> Result<(), String> {
        let (ObjectResponse::Info(info) | ObjectResponse::Bytes(info, _) | ObjectResponse::Runs(info, _)) = response
        else {
            return Err(format!("a wrong response: {response:?}"));
        };
        let write = self.record_info(client, key, times, info)?;
        write.map_or(Ok(()), |write| self.check_not_expired(write, times.0))?;
        let is_right = match (part, response, write) {
            (ReadPart::Info, ObjectResponse::Info(_), _) => true,
            (ReadPart::BytesOrRuns(range), ObjectResponse::Runs(_, runs), Some(write)) => {
                self.clients[client].begin_download(&self.ledger, &self.settings, write, range);
                *runs == self.ledger.writes[write].runs
            }
            (ReadPart::Bytes(range) | ReadPart::BytesOrRuns(range), ObjectResponse::Bytes(_, offset), _) => {
                let range = range.within(info.size);
                let mut candidates = self.ledger.writes.iter().enumerate().filter(|(number, one)| match write {
                    Some(write) => *number == write,
                    None => one.is_plain && one.key == key && one.content.len() as u64 == info.size,
                });
                let bytes = range.start as usize..range.end as usize;
                *offset == range.start && candidates.any(|(_, one)| one.content.as_bytes()[bytes.clone()] == value[..])
            }
            _ => false,
        };
        if is_right && if_version.is_none_or(|wanted| wanted == info.version) {
            return Ok(());
        }
        Err(format!("a read returns one version: {response:?} with {value:?}"))
    }

    fn finish_scan(&mut self, client: usize, times: Times, entries: &[ListEntry]) -> Result<(), String> {
        if let Some(entry) = entries.iter().find(|entry| is_internal(&entry.key)) {
            return Err(format!("a listing shows the internal key {:?}", entry.key));
        }
        for key in 0..self.ledger.keys.len() {
            let entry = entries.iter().find(|entry| entry.key == self.ledger.keys[key].as_str());
            match entry.and_then(|entry| entry.object.as_ref()) {
                Some(info) => _ = self.record_info(client, key, times, info)?,
                None => self.record_read(client, key, times, Seen::Nothing),
            }
        }
        Ok(())
    }

    /// With correct clocks, a read that begins after a write's response and after its deadline must not return the object.
    fn check_not_expired(&self, write: usize, call: u64) -> Result<(), String> {
        let write = &self.ledger.writes[write];
        let is_after_write = !self.ledger.has_lost && write.acknowledged.is_some_and(|at| at < call);
        match write.deadline_ms.zip(self.clocks.tolerance_ms(call)) {
            Some((deadline, tolerance)) if is_after_write && deadline + tolerance < true_ms(call) => Err(format!(
                "no read after the deadline: one that began {} ms after it returned {write:?}",
                true_ms(call) - deadline
            )),
            _ => Ok(()),
        }
    }
}
