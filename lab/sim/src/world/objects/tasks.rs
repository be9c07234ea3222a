//! Chooses what a client of objects does next, as a sequence of steps, and makes the request of each step.

use bytes::Bytes;
use star_core::{
    ids::{RequestId, Version},
    message::{Condition, ListRequest, ObjectRequest, ReadPart, Request, RequestBody, WriteOptions},
    object::{ByteRange, ChunkRange, Expiry, Run, RunId},
    store::Encoding,
};

use super::{
    client::Client,
    clocks::true_ms,
    ledger::{Ledger, WRITE_NUMBER, Write},
    updates::UpdateStep,
};
use crate::{
    random::Random,
    world::settings::{MS, OBJECT_BYTES_MAX, ObjectSettings},
};

/// A lifetime that outlasts a run.
const LONG_TTL_MS: u64 = 3_600_000;

/// One step of a task. Keys and writes are indices into the [`Ledger`].
#[derive(Clone, Debug)]
pub(super) enum Step {
    /// Waits for this many nanoseconds.
    Stall(u64),
    /// Takes or renews a hold on the runs of a write.
    Hold {
        write: usize,
        hold: RunId,
        begins_upload: bool,
    },
    Release {
        write: usize,
        hold: RunId,
    },
    PutChunk {
        write: usize,
        part: ChunkRange,
        bytes: Bytes,
    },
    /// Writes an object, on the condition of a version. A writer that `dies` does not retry.
    Commit {
        write: usize,
        if_version: Option<Version>,
        dies: bool,
    },
    Delete {
        key: usize,
        if_version: Option<Version>,
    },
    Get(usize),
    Read {
        key: usize,
        part: ReadPart,
        if_version: Option<Version>,
    },
    /// Reads a part of a chunk, which must have these bytes.
    ReadChunk {
        write: usize,
        part: ChunkRange,
        bytes: Bytes,
    },
    Scan,
    List,
    Update(UpdateStep),
}

impl Step {
    /// Returns the step's request. Only writes use `request_id`.
    pub(super) fn request(&self, ledger: &Ledger, request_id: RequestId) -> Request {
        let key_of = |write: &usize| ledger.keys[ledger.writes[*write].key].clone();
        let condition = |version: &Option<Version>| version.map_or(Condition::Always, Condition::IfVersion);
        match self {
            Self::Stall(_) => unreachable!("a stall sends nothing"),
            Self::Hold { write, hold, .. } => {
                let runs = ledger.writes[*write].runs.iter().map(|run| run.id).collect();
                ObjectRequest::Hold { key: key_of(write), hold: *hold, runs, uses_reserve: false, request_id }.into()
            }
            Self::Release { write, hold } => ObjectRequest::Hold {
                key: key_of(write),
                hold: *hold,
                runs: Vec::new(),
                uses_reserve: false,
                request_id,
            }
            .into(),
            Self::PutChunk { write, part, bytes } => {
                ObjectRequest::PutChunk { key: key_of(write), run: part.run, index: part.index, request_id }
                    .with_value(bytes.clone())
            }
            Self::Commit { write, if_version, .. } => {
                let Write { content, runs, is_plain, expiry, .. } = &ledger.writes[*write];
                let value = if runs.is_empty() { Bytes::from(content.clone()) } else { Bytes::new() };
                let key = key_of(write);
                let condition = condition(if_version);
                if *is_plain {
                    let body = RequestBody::Set { key, encoding: Encoding::Raw, condition, request_id };
                    return Request { body, value };
                }
                let mut options = WriteOptions::default().metadata(WRITE_NUMBER, write.to_string());
                options.expiry = *expiry;
                ObjectRequest::Put { key, options, runs: runs.clone(), condition, request_id }.with_value(value)
            }
            Self::Delete { key, if_version } => {
                RequestBody::Delete { key: ledger.keys[*key].clone(), condition: condition(if_version), request_id }
                    .into()
            }
            Self::Get(key) => RequestBody::Get { key: ledger.keys[*key].clone() }.into(),
            Self::Read { key, part, if_version } => {
                ObjectRequest::Read { key: ledger.keys[*key].clone(), part: *part, if_version: *if_version }.into()
            }
            Self::ReadChunk { write, part, .. } => {
                let range = (part.range.start as u64..part.range.end as u64).into();
                ObjectRequest::ReadChunk { key: key_of(write), run: part.run, index: part.index, range }.into()
            }
            Self::Update(update) => update.request(request_id),
            Self::Scan => ListRequest { limit: 100, delimiter: Some("".into()), ..ListRequest::default() }.into(),
            Self::List => ListRequest { limit: 100, ..ListRequest::default() }.into(),
        }
    }
}

fn random_range(random: &mut Random) -> ByteRange {
    match random.below(3) {
        0 => (..).into(),
        1 => ByteRange::last(random.below(OBJECT_BYTES_MAX)),
        _ => ByteRange::new(random.below(OBJECT_BYTES_MAX / 2), random.below(OBJECT_BYTES_MAX)),
    }
}

impl Client {
    /// Queues the steps of a new task.
    pub(super) fn begin_task(&mut self, ledger: &mut Ledger, settings: &ObjectSettings, now: u64) {
        let key = self.random.below(ledger.keys.len() as u64) as usize;
        let if_version = self.versions.get(&key).copied().filter(|_| self.random.chance(300_000));
        let read = |part| Step::Read { key, part, if_version };
        let step = match self.random.weighted(&[12, 12, 4, 3, 20, 8, 10, 10, 3, 1]) {
            0 => {
                let write = self.new_write(ledger, key, now);
                return self.begin_upload(ledger, settings, write, if_version);
            }
            1 => Step::Commit { write: self.new_write(ledger, key, now), if_version, dies: false },
            2 => {
                let write = self.new_write(ledger, key, now);
                ledger.writes[write].is_plain = true;
                ledger.writes[write].expiry = Expiry::Never;
                Step::Commit { write, if_version, dies: false }
            }
            3 => Step::Delete { key, if_version },
            4 => Step::Get(key),
            5 => read(ReadPart::Info),
            6 => read(ReadPart::Bytes(random_range(&mut self.random))),
            7 => read(ReadPart::BytesOrRuns(random_range(&mut self.random))),
            8 => Step::Scan,
            _ => Step::List,
        };
        self.steps.push_back(step);
    }

    fn new_write(&mut self, ledger: &mut Ledger, key: usize, now: u64) -> usize {
        let number = ledger.writes.len();
        let random = &mut self.random;
        let mut content = format!("{number}:");
        content.extend((0..random.between(1, OBJECT_BYTES_MAX - 8)).map(|_| char::from(b'a' + random.below(26) as u8)));
        let ttl_max_ms = *random.pick(&[20, 100, 400]);
        let expiry = match random.weighted(&[4, 4, 1, 1]) {
            0 => Expiry::Never,
            1 => Expiry::AfterMs(random.between(1, ttl_max_ms)),
            2 => Expiry::AtMs(true_ms(now) + random.below(ttl_max_ms)),
            _ => Expiry::AfterMs(LONG_TTL_MS),
        };
        ledger.writes.push(Write { key, content, expiry, ..Write::default() });
        number
    }

    /// Queues an upload. Its writer may do without a hold, and may stall or die at any step.
    fn begin_upload(
        &mut self,
        ledger: &mut Ledger,
        settings: &ObjectSettings,
        write: usize,
        if_version: Option<Version>,
    ) {
        let random = &mut self.random;
        let size = ledger.writes[write].content.len() as u64;
        let first = if random.chance(250_000) { random.between(1, size) } else { size };
        let id = |part: u128| RunId::from((write as u128) << 1 | part);
        let runs = [(id(0), first), (id(1), size - first)].into_iter().filter(|(_, bytes)| *bytes > 0);
        ledger.writes[write].runs =
            runs.map(|(id, bytes)| Run::new(id, bytes, random.between(24, 48) as u32)).collect();

        let hold = id(0);
        let has_hold = random.chance(700_000);
        let mut steps = Vec::from_iter(has_hold.then_some(Step::Hold { write, hold, begins_upload: true }));
        for (part, bytes) in ledger.writes[write].chunks(0..size) {
            steps.push(Step::PutChunk { write, part, bytes });
            if has_hold && random.chance(200_000) {
                steps.push(Step::Hold { write, hold, begins_upload: false });
            }
        }
        if random.chance(500_000) {
            // Mostly the commit comes at about the time when the leader deletes the chunks.
            let unreferenced = if has_hold && random.chance(500_000) { settings.hold_ttl } else { 0 };
            let stall =
                unreferenced + settings.garbage_delay * 3 / 4 + random.below(settings.garbage_delay / 2 + 40 * MS);
            let at = if random.chance(700_000) { steps.len() } else { random.below(steps.len() as u64) as usize };
            steps.insert(at, Step::Stall(stall));
        }
        let last = if random.chance(250_000) { random.below(steps.len() as u64 + 2) as usize } else { usize::MAX };
        ledger.counts.abandoned += u64::from(last < steps.len());
        steps.push(Step::Commit { write, if_version, dies: last == steps.len() });
        steps.extend((has_hold && last == usize::MAX).then_some(Step::Release { write, hold }));
        self.held_since = None;
        self.steps.extend(steps.into_iter().take(last.saturating_add(1)));
    }

    /// Queues the reads of an object's chunks. The reader may be slow, and may take a hold.
    pub(super) fn begin_download(
        &mut self,
        ledger: &Ledger,
        settings: &ObjectSettings,
        write: usize,
        range: ByteRange,
    ) {
        let object = &ledger.writes[write];
        let random = &mut self.random;
        let hold = random.chance(400_000).then(|| RunId::from(u128::from(random.next_u64()) << 64));
        self.steps.extend(hold.map(|hold| Step::Hold { write, hold, begins_upload: false }));
        for (part, bytes) in object.chunks(range.within(object.content.len() as u64)) {
            self.steps.extend(random.chance(200_000).then(|| Step::Stall(random.below(3 * settings.garbage_delay))));
            self.steps.push_back(Step::ReadChunk { write, part, bytes });
        }
        self.steps.extend(hold.filter(|_| random.chance(700_000)).map(|hold| Step::Release { write, hold }));
        self.held_since = None;
    }
}
