//! The mapped store that a client reads from by itself, or those of a server that has several.

use std::{
    cell::RefCell,
    io,
    ops::Deref,
    sync::{
        Arc,
        atomic::{AtomicU64, AtomicUsize, Ordering},
    },
    time::Duration,
};

use bytes::Bytes;
use parking_lot::Mutex;
use star_core::{Clock, ClusterState, KeyRef, Version, store::Encoding};
use star_objstore::{AHEAD, Answer, AtPath, Described, Evicted, OpenError, Place, Reader, Reason, Ref};

use crate::{Object, Value, throttle::Throttle};

/// How long a mapped store that cannot answer any more is left alone before another is looked for.
const REOPEN_AFTER: Duration = Duration::from_secs(1);

/// The mapped store that reads are answered from, shared by the clones of a client.
#[derive(Debug)]
pub(super) struct Mapped {
    /// Names this one among all of the process.
    id: u64,
    /// Whether there is a mapped store to look for.
    is_wanted: bool,
    /// Names what `opened` is, among all such of the process; changes with it. See [`Held`].
    reader_id: AtomicU64,
    opened: Mutex<Opened>,
    /// When another may be looked for.
    reopen_at: Throttle,
}

/// The stores that are open. Empty before the first one is.
#[derive(Clone, Debug, Default)]
struct Opened {
    /// Where they lie, in the order of their readers.
    paths: Vec<String>,
    /// The only one.
    reader: Option<Arc<Reader>>,
    store_set: Option<Arc<StoreSet>>,
}

/// What came of a read from the mapped store.
#[derive(Debug)]
pub(super) enum MappedRead<T> {
    /// The key's object, or that it has none.
    Answer(Option<T>),
    /// It cannot answer now: a server must.
    AskServer,
}

/// The result of polling the mapped store for an object.
#[derive(Debug)]
pub(super) enum LocalRead {
    /// The object, or `None` if the key has none.
    Ready(Option<ObjectRef>),
    /// A write is in flight, bytes are evicted, or the server has no lease or has restarted, so a later poll may succeed.
    Pending,
    /// This store cannot serve the key.
    Unavailable,
}

/// What came of reads of several keys from the mapped store.
#[derive(Debug)]
pub(super) struct ManyRead {
    /// The object of each key.
    pub(super) found: Vec<Option<Object>>,
    /// The places of the keys of which it says nothing: a server must be asked.
    pub(super) left: Vec<usize>,
    /// Whether a server must be asked for a reason that is not the key's alone.
    pub(super) lapsed: bool,
}

impl ManyRead {
    fn push(&mut self, read: Result<MappedRead<Object>, Reason>) {
        self.lapsed |= read.is_err();
        match read {
            Ok(MappedRead::Answer(object)) => self.found.push(object),
            Ok(MappedRead::AskServer) | Err(_) => {
                self.left.push(self.found.len());
                self.found.push(None);
            }
        }
    }
}

/// An object from [`StarClient::get_ref`](crate::StarClient::get_ref): pinned in a mapped store, or a copy. It dereferences to `[u8]`.
///
/// A pinned object occupies space in the store until it is dropped, even after its key was overwritten or deleted. A forked child may
/// use the objects that it inherits, and holds its own pins on them.
#[derive(Debug)]
pub enum ObjectRef {
    /// The object is pinned in the mapped store. Later writes of the key do not change it.
    InPlace(Ref),
    /// The object is a copy in this process.
    Copied(Box<Object>),
}

impl ObjectRef {
    /// Returns the object's version.
    pub fn version(&self) -> Version {
        match self {
            Self::InPlace(object) => object.version(),
            Self::Copied(object) => object.version,
        }
    }

    /// Returns whether the value was written as raw bytes or as JSON.
    pub fn encoding(&self) -> Encoding {
        match self {
            Self::InPlace(object) => object.encoding(),
            Self::Copied(object) => object.encoding,
        }
    }

    /// Returns the location of the bytes in the store's file. It is valid until `self` is dropped.
    ///
    /// Returns `None` for a copy, and for an object in chunks, which is not contiguous in the file.
    pub fn place(&self) -> Option<io::Result<Place>> {
        match self {
            Self::InPlace(object) => match object.place() {
                Err(error) if error.kind() == io::ErrorKind::Unsupported => None,
                place => Some(place),
            },
            Self::Copied(_) => None,
        }
    }
}

impl From<Object> for ObjectRef {
    fn from(object: Object) -> Self {
        Self::Copied(object.into())
    }
}

impl Deref for ObjectRef {
    type Target = [u8];

    fn deref(&self) -> &[u8] {
        match self {
            Self::InPlace(object) => object,
            Self::Copied(object) => &object.value,
        }
    }
}

/// The reader that this thread used last. A lock or a count that threads share would cost more than the read itself,
/// and keep the processor from beginning the next one.
#[derive(Debug)]
struct Held {
    /// Of the client's store.
    id: u64,
    /// Of this very reader.
    reader_id: u64,
    reader: Option<Arc<Reader>>,
    /// In place of the one, if there are several.
    store_set: Option<Arc<StoreSet>>,
}

impl Held {
    /// The reader that may have a key.
    #[inline]
    fn reader_of(&self, key: KeyRef<'_>) -> Option<&Reader> {
        match &self.reader {
            Some(reader) => Some(reader),
            None => self.reader_from_set(key),
        }
    }

    #[cold]
    #[inline(never)]
    fn reader_from_set(&self, key: KeyRef<'_>) -> Option<&Reader> {
        Some(self.store_set.as_ref()?.reader_of(key))
    }
}

thread_local! {
    static HELD: RefCell<Held> = const { RefCell::new(Held { id: 0, reader_id: 0, reader: None, store_set: None }) };
}

impl Mapped {
    pub(super) fn new(is_wanted: bool) -> Self {
        let (id, reader_id, reopen_at) = (next_id(), AtomicU64::new(next_id()), Throttle::default());
        Self { id, is_wanted, reader_id, opened: Mutex::default(), reopen_at }
    }

    /// A copy of the key's object, if this store can answer at once; None says nothing.
    #[inline]
    pub(super) fn try_get(&self, key: KeyRef<'_>) -> Option<Object> {
        self.held(|held| try_copy(held.reader_of(key)?, key))
    }

    /// The same in place.
    #[inline]
    pub(super) fn try_get_ref(&self, key: KeyRef<'_>) -> Option<Ref> {
        self.held(|held| held.reader_of(key)?.try_get_ref(key))
    }

    /// A copy of the key's object, if this store can answer.
    pub(super) fn get(&self, key: KeyRef<'_>) -> Result<MappedRead<Object>, Reason> {
        self.with(key, |reader| copy(reader, key))
    }

    /// Like [`Self::get`], but leaves an object in chunks to the server, because its size has no limit.
    pub(super) fn get_value(&self, key: KeyRef<'_>) -> Result<MappedRead<Object>, Reason> {
        if let Some(object) = self.try_get(key) {
            return Ok(MappedRead::Answer(Some(object)));
        }
        self.with(key, |reader| {
            let mut value = Vec::new();
            let answer = reader.get_short(key, usize::MAX, &mut value);
            copied(answer, value)
        })
    }

    /// Copies of the keys' objects, as far as this store can answer.
    pub(super) fn get_many(&self, keys: &[KeyRef<'_>]) -> ManyRead {
        let mut read = ManyRead { found: Vec::with_capacity(keys.len()), left: Vec::new(), lapsed: false };
        let answered = self.held(|held| {
            let reader = held.reader.as_ref()?;
            for group in keys.chunks(AHEAD) {
                reader.prefetch(group);
                for key in group {
                    match try_copy(reader, *key) {
                        Some(object) => read.found.push(Some(object)),
                        None => read.push(copy(reader, *key)),
                    }
                }
            }
            Some(())
        });
        if answered.is_none() {
            self.get_many_from_set(keys, &mut read);
        }
        read
    }

    fn get_many_from_set(&self, keys: &[KeyRef<'_>], read: &mut ManyRead) {
        for group in keys.chunks(AHEAD) {
            self.held(|held| held.store_set.as_ref().map(|set| set.prefetch(group)));
            for key in group {
                match self.try_get(*key) {
                    Some(object) => read.found.push(Some(object)),
                    None => read.push(self.get(*key)),
                }
            }
        }
    }

    /// The key's object in place, if this store can answer; a copy if nothing more can be pinned.
    pub(super) fn get_ref(&self, key: KeyRef<'_>) -> Result<MappedRead<ObjectRef>, Reason> {
        let found = self.with(key, |reader| match reader.get_ref(key) {
            Ok(found) => Ok(MappedRead::Answer(found.map(ObjectRef::InPlace))),
            Err(Reason::Dirty | Reason::Contended) => Ok(MappedRead::AskServer),
            Err(reason) => Err(reason),
        });
        match found {
            Err(Reason::NoPin) => Ok(match self.get(key)? {
                MappedRead::Answer(found) => MappedRead::Answer(found.map(|object| ObjectRef::Copied(object.into()))),
                MappedRead::AskServer => MappedRead::AskServer,
            }),
            found => found,
        }
    }

    /// Returns the key's object with its description, if this store can answer.
    pub(super) fn describe(&self, key: KeyRef<'_>) -> Result<MappedRead<Described>, Reason> {
        self.with(key, |reader| match reader.describe(key) {
            Ok(found) => Ok(MappedRead::Answer(found)),
            Err(Reason::Dirty | Reason::Contended | Reason::NoPin) => Ok(MappedRead::AskServer),
            Err(reason) => Err(reason),
        })
    }

    /// Pins the key's object, or reports whether a later attempt may succeed.
    pub(super) fn poll(&self, key: KeyRef<'_>) -> LocalRead {
        match self.get_ref(key) {
            Ok(MappedRead::Answer(answer)) => LocalRead::Ready(answer),
            Ok(MappedRead::AskServer) | Err(Reason::NoLease) => LocalRead::Pending,
            Err(Reason::Moved) if self.path(None).is_some() => LocalRead::Pending,
            Err(_) => LocalRead::Unavailable,
        }
    }

    /// Checks that the server has a lease, and serves the key's star.
    pub(super) fn check_serving(&self, key: KeyRef<'_>) -> Result<(), Reason> {
        self.with(key, |reader| reader.check_serving(key))
    }

    /// Returns what the server must load of the key's object.
    pub(super) fn evicted(&self, key: KeyRef<'_>) -> Option<Evicted> {
        self.held(|held| held.reader_of(key)?.evicted(key))
    }

    /// Whether the key has an object, if this store can answer.
    pub(super) fn contains(&self, key: KeyRef<'_>) -> Result<MappedRead<()>, Reason> {
        self.with(key, |reader| match reader.contains(key) {
            Ok(found) => Ok(MappedRead::Answer(found.then_some(()))),
            Err(Reason::Dirty | Reason::Contended) => Ok(MappedRead::AskServer),
            Err(reason) => Err(reason),
        })
    }

    /// Where the store lies that reads of this key are answered from; without a key, where the first one does.
    pub(super) fn path(&self, key: Option<KeyRef<'_>>) -> Option<String> {
        let opened = self.opened.lock();
        let place = opened.store_set.as_ref().zip(key).map_or(0, |(set, key)| set.index_of(key));
        opened.paths.get(place).cloned()
    }

    /// Where all stores lie that reads are answered from.
    pub(super) fn paths(&self) -> Vec<String> {
        self.opened.lock().paths.clone()
    }

    /// Hands the reader that has a key to `read`; [`Reason::Moved`] if there is none.
    fn with<R>(&self, key: KeyRef<'_>, read: impl Fn(&Reader) -> Result<R, Reason>) -> Result<R, Reason> {
        match self.held(|held| Some(read(held.reader_of(key)?))).unwrap_or(Err(Reason::Moved)) {
            Err(reason) => self.look_at_all(key, read).unwrap_or(Err(reason)),
            answer => answer,
        }
    }

    /// Stars move between the stores of a server. `None` if there is only one.
    #[cold]
    fn look_at_all<R>(
        &self,
        key: KeyRef<'_>,
        read: impl Fn(&Reader) -> Result<R, Reason>,
    ) -> Option<Result<R, Reason>> {
        let store_set = self.opened.lock().store_set.clone()?;
        Some(store_set.search(key, read))
    }

    /// Hands what this thread holds to `read`.
    #[inline]
    fn held<R>(&self, read: impl FnOnce(&Held) -> Option<R>) -> Option<R> {
        // A thread that ends has no such place any more.
        HELD.try_with(|held| {
            let held = &mut *held.borrow_mut();
            if held.reader_id != self.reader_id.load(Ordering::Acquire) {
                self.take_up(held);
            }
            read(held)
        })
        .ok()?
    }

    #[cold]
    fn take_up(&self, held: &mut Held) {
        let Opened { reader, store_set, .. } = self.opened.lock().clone();
        *held = Held { id: self.id, reader_id: self.reader_id.load(Ordering::Acquire), reader, store_set };
    }

    /// Whether another store may be looked for now: seldom, and by one thread.
    pub(super) fn is_due(&self) -> bool {
        self.is_wanted && self.reopen_at.claim(Clock.now(), REOPEN_AFTER)
    }

    /// Opens the first of these stores that belongs to the cluster, and with it the others of its machine; each comes with the name of
    /// that. Says why not if none does.
    pub(super) fn open<'a>(
        &self,
        cluster: Option<&ClusterState>,
        stores: impl Iterator<Item = (&'a str, &'a str)>,
    ) -> Result<(), String> {
        let Some(cluster) = cluster.filter(|_| self.is_wanted) else {
            return Err("the cluster has no view yet".to_owned());
        };
        let (mut why, mut machine, mut paths, mut readers) = (None, None, Vec::new(), Vec::new());
        for (its_machine, path) in stores {
            if machine.is_some_and(|machine| machine != its_machine) {
                continue;
            }
            match Reader::open(path) {
                Ok(reader) if reader.belongs_to(cluster) => {
                    machine = Some(its_machine);
                    paths.push(path.to_owned());
                    readers.push(Arc::new(reader));
                }
                Ok(_) => why = Some(format!("{path} belongs to another cluster")),
                // Servers of other machines have no file here; a file that was refused tells more.
                Err(error) if error.at_path() == AtPath::Nothing => {
                    why.get_or_insert_with(|| error.to_string());
                }
                // The store's own advice is for a server. The path may be another machine's, if its directory is closed to this user.
                Err(OpenError::Io { source, .. }) if source.kind() == io::ErrorKind::PermissionDenied => {
                    let directory = path.rsplit_once('/').map_or(path, |(directory, _)| directory);
                    why = Some(format!(
                        "cannot read the stores in {directory}: {source}. Run as the server's user, or set store.group on the \
                         server and add this user to its group"
                    ));
                }
                Err(error) => why = Some(error.to_string()),
            }
        }
        if readers.is_empty() {
            return Err(why.unwrap_or_else(|| "no server of the cluster reports a store file".to_owned()));
        }
        readers.iter().for_each(Reader::unmap_when_retired);
        let store_set = (readers.len() > 1).then(|| Arc::new(StoreSet::new(readers.clone())));
        let reader = readers.pop().filter(|_| store_set.is_none());
        let mut opened = self.opened.lock();
        *opened = Opened { paths, reader, store_set };
        self.reader_id.store(next_id(), Ordering::Release);
        Ok(())
    }
}

/// A number that nothing else has.
fn next_id() -> u64 {
    static NEXT: AtomicU64 = AtomicU64::new(1);
    NEXT.fetch_add(1, Ordering::Relaxed)
}

/// What is too short to be held in place.
pub(super) fn copy_of(object: &Ref) -> ObjectRef {
    let (version, encoding) = (object.version(), object.encoding());
    ObjectRef::from(Object { value: Value::copy_of(object), version, encoding })
}

/// A copy of what a key's object is, if it is found at once.
#[inline(always)]
#[allow(clippy::inline_always, reason = "part of the one short function that a read is")]
fn try_copy(reader: &Reader, key: KeyRef<'_>) -> Option<Object> {
    let mut value = Value::new();
    let ((), version, encoding) = reader.try_get(
        key,
        #[inline(always)]
        |found| value.fill(found),
    )?;
    Some(Object { value, version, encoding })
}

/// The same with all that can be said of a key. `Err` with a reason that is not the key's alone.
fn copy(reader: &Reader, key: KeyRef<'_>) -> Result<MappedRead<Object>, Reason> {
    let mut value = Vec::new();
    let answer = reader.get(key, &mut value);
    copied(answer, value)
}

fn copied(answer: Answer, value: Vec<u8>) -> Result<MappedRead<Object>, Reason> {
    match answer {
        Answer::Found { version, encoding } => {
            Ok(MappedRead::Answer(Some(Object { value: Bytes::from(value).into(), version, encoding })))
        }
        Answer::NotFound => Ok(MappedRead::Answer(None)),
        Answer::Ask(Reason::Dirty | Reason::Contended) => Ok(MappedRead::AskServer),
        Answer::Ask(reason) => Err(reason),
    }
}

impl Drop for Mapped {
    fn drop(&mut self) {
        // Other threads unmap the file when they next read through a client, when they end, or when it is retired.
        let _ = HELD.try_with(|held| {
            let held = &mut *held.borrow_mut();
            if held.id == self.id {
                (held.reader, held.store_set) = (None, None);
            }
        });
    }
}

/// The readers of one server's mapped stores, with a cache of which reader serves which star.
///
/// A server has one store for each write thread, with the objects of some stars (shards).
#[derive(Debug)]
struct StoreSet {
    readers: Vec<Arc<Reader>>,
    /// For each star, the index of the reader that last served it.
    last_reader: Vec<AtomicUsize>,
}

impl StoreSet {
    /// Creates a set from one or more readers of the same cluster.
    fn new(readers: Vec<Arc<Reader>>) -> Self {
        let last_reader = (0..readers[0].stars()).map(|_| AtomicUsize::new(0)).collect();
        Self { readers, last_reader }
    }

    fn cached_index(&self, key: KeyRef<'_>) -> &AtomicUsize {
        &self.last_reader[usize::from(key.star(self.last_reader.len() as u16).0)]
    }

    /// Returns the index of the reader that last served the key's star.
    fn index_of(&self, key: KeyRef<'_>) -> usize {
        self.cached_index(key).load(Ordering::Relaxed)
    }

    /// Returns the reader that last served the key's star.
    fn reader_of(&self, key: KeyRef<'_>) -> &Reader {
        &self.readers[self.index_of(key)]
    }

    /// Prefetches each key from its reader into the CPU cache.
    fn prefetch(&self, keys: &[KeyRef<'_>]) {
        for (index, reader) in self.readers.iter().enumerate() {
            let own_keys: Vec<KeyRef<'_>> = keys.iter().copied().filter(|key| self.index_of(*key) == index).collect();
            reader.prefetch(&own_keys);
        }
    }

    /// Tries `read` on each reader, and caches the first that succeeds.
    ///
    /// If none succeeds, returns the reason of the last reader that serves the star, or `NotServing`.
    fn search<R>(&self, key: KeyRef<'_>, read: impl Fn(&Reader) -> Result<R, Reason>) -> Result<R, Reason> {
        let mut last_reason = Reason::NotServing;
        for (index, reader) in self.readers.iter().enumerate() {
            match read(reader) {
                Ok(answer) => {
                    self.cached_index(key).store(index, Ordering::Relaxed);
                    return Ok(answer);
                }
                Err(Reason::NotServing) => {}
                Err(reason) => last_reason = reason,
            }
        }
        Err(last_reason)
    }
}
