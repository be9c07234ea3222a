//! The native base class of `starstore.Client`: blocking operations that release the GIL while they wait.

use std::{collections::BTreeMap, pin::pin, sync::Arc, time::Duration};

use bytes::Bytes;
use pyo3::{
    exceptions::{PyKeyError, PyValueError},
    prelude::*,
    types::{PyDict, PyList, PyMapping},
};
use star_client::{BlockingClient, CasOutcome, ClientError, ObjectRef, Options, StarClient, Transport};
use star_core::{Version, message::Condition, network::address};

use crate::{
    errors::{conflict, raise},
    object::Object,
    room::Room,
    set_many::set_many,
    value::bytes_of,
    watch::Watch,
};

/// How often a blocking call checks for signals such as Ctrl-C.
pub(crate) const SIGNAL_CHECK_INTERVAL: Duration = Duration::from_millis(100);
/// Smaller objects are copied: that is as fast as pinning them, and a process can pin only 896 objects.
const IN_PLACE_FROM_BYTES: usize = 4096;
/// Values of at least this size are written directly into shared memory if a server runs on this machine.
const ROOM_FROM_BYTES: usize = 1 << 20;
/// The number of keys per list request.
const PAGE_KEYS: u32 = 1000;

/// The native base class of `starstore.Client`. Use `starstore.connect` to create a client.
#[pyclass(frozen, subclass, module = "starstore._native")]
pub(crate) struct Client {
    client: Arc<BlockingClient>,
}

/// Runs an operation to completion with the GIL released. An exception from a signal handler cancels it.
pub(crate) fn wait<T: Send, F: Future<Output = Result<T, ClientError>> + Send>(
    py: Python<'_>,
    client: &BlockingClient,
    work: impl FnOnce(StarClient) -> F + Send,
) -> PyResult<T> {
    py.detach(|| {
        let async_client = client.client().map_err(|error| raise(&error))?.clone();
        let mut work = pin!(work(async_client));
        loop {
            let step = async { tokio::time::timeout(SIGNAL_CHECK_INTERVAL, work.as_mut()).await };
            match client.wait(step).map_err(|error| raise(&error))? {
                Ok(done) => return done.map_err(|error| raise(&error)),
                Err(_) => Python::attach(|py| py.check_signals())?,
            }
        }
    })
}

/// Validates a server address.
fn parse_address(text: &str) -> PyResult<String> {
    address(text).map_err(|hint| PyValueError::new_err(format!("{text:?} is not a valid server address: {hint}")))
}

/// Converts a timeout in seconds.
pub(crate) fn duration(seconds: f64) -> PyResult<Duration> {
    Duration::try_from_secs_f64(seconds)
        .map_err(|_| PyValueError::new_err(format!("timeout must be a finite number of seconds >= 0, not {seconds}")))
}

/// Converts the keyword arguments of a conditional write.
pub(crate) fn condition(if_version: Option<u64>, if_absent: bool) -> PyResult<Condition> {
    match (if_version, if_absent) {
        (None, false) => Ok(Condition::Always),
        (None, true) => Ok(Condition::IfAbsent),
        (Some(version), false) => Ok(Condition::IfVersion(Version(version))),
        (Some(_), true) => Err(PyValueError::new_err("give if_version or if_absent, not both")),
    }
}

/// Returns the new version, or raises `ConflictError`.
pub(crate) fn written_version(key: &str, outcome: CasOutcome) -> PyResult<u64> {
    match outcome {
        CasOutcome::Written(version) => Ok(version.0),
        CasOutcome::Conflict(version) => Err(conflict(key, version)),
    }
}

/// Writes a large value through shared memory where possible, and any other value over TCP.
pub(crate) async fn write(
    client: &StarClient,
    key: &str,
    value: Bytes,
    condition: Condition,
) -> Result<CasOutcome, ClientError> {
    if value.len() >= ROOM_FROM_BYTES {
        let mut room = client.create(key, value.len()).await?;
        if room.is_in_place() {
            room.copy_from_slice(&value);
            return room.seal_if(condition).await;
        }
    }
    client.compare_and_set(key, condition, value).await
}

impl Client {
    #[inline]
    fn read(&self, py: Python<'_>, key: &str) -> PyResult<Option<Object>> {
        // A read from shared memory is faster than releasing the GIL.
        let found = match self.client.try_get_ref(key) {
            Some(found) => found,
            None => wait(py, &self.client, |client| async move { client.get_ref(key).await })?,
        };
        Ok(found.map(Object::from))
    }

    fn write(&self, py: Python<'_>, key: &str, value: &Bound<'_, PyAny>, condition: Condition) -> PyResult<u64> {
        let value = bytes_of(value)?;
        let written = wait(py, &self.client, |client| async move { write(&client, key, value, condition).await })?;
        written_version(key, written)
    }
}

#[pymethods]
impl Client {
    #[new]
    fn new(py: Python<'_>, addresses: Vec<String>, timeout: f64, transport: &str) -> PyResult<Self> {
        let addresses: Vec<_> = addresses.into_iter().map(|text| parse_address(&text)).collect::<PyResult<_>>()?;
        let transport = match transport {
            "auto" => Transport::Auto,
            "tcp" => Transport::Tcp,
            "shm" => Transport::Shm,
            _ => return Err(PyValueError::new_err(format!("transport must be auto, tcp or shm, not {transport:?}"))),
        };
        let in_place_from_bytes = IN_PLACE_FROM_BYTES;
        let options =
            Options { give_up_after: duration(timeout)?, transport, in_place_from_bytes, ..Options::default() };
        let client = py.detach(|| BlockingClient::connect(&addresses, options)).map_err(|error| raise(&error))?;
        Ok(Self { client: Arc::new(client) })
    }

    /// Returns the latest object of `key`, or `default` if there is none.
    #[pyo3(signature = (key, default=None))]
    fn get<'py>(
        &self,
        py: Python<'py>,
        key: &str,
        default: Option<Bound<'py, PyAny>>,
    ) -> PyResult<Option<Bound<'py, PyAny>>> {
        match self.read(py, key)? {
            Some(object) => Ok(Some(Bound::new(py, object)?.into_any())),
            None => Ok(default),
        }
    }

    /// Reads without waiting. Returns `(True, object or None)`, or `(False, None)` if only a server can serve the read.
    fn try_get(&self, key: &str) -> (bool, Option<Object>) {
        self.client.try_get_ref(key).map_or((false, None), |found| (true, found.map(Object::from)))
    }

    /// Stores `value` under `key`, and returns the new version. Raises `ConflictError` if a condition does not hold.
    #[pyo3(signature = (key, value, *, if_version=None, if_absent=false))]
    fn set(
        &self,
        py: Python<'_>,
        key: &str,
        value: &Bound<'_, PyAny>,
        if_version: Option<u64>,
        if_absent: bool,
    ) -> PyResult<u64> {
        self.write(py, key, value, condition(if_version, if_absent)?)
    }

    /// Deletes the object of `key`, and returns whether there was one. Raises `ConflictError` if `if_version` does not match.
    #[pyo3(signature = (key, *, if_version=None))]
    fn delete(&self, py: Python<'_>, key: &str, if_version: Option<u64>) -> PyResult<bool> {
        let condition = condition(if_version, false)?;
        match wait(py, &self.client, |client| async move { client.delete(key, condition).await })? {
            Some(done) => written_version(key, done).map(|_| true),
            None if if_version.is_some_and(|version| version > 0) => Err(conflict(key, Version(0))),
            None => Ok(false),
        }
    }

    /// Returns copies of the objects of `keys` in the same order, with `None` for each missing key.
    fn get_many(&self, py: Python<'_>, keys: Vec<String>) -> PyResult<Vec<Option<Object>>> {
        let found = wait(py, &self.client, |client| async move {
            let keys: Vec<&str> = keys.iter().map(String::as_str).collect();
            client.get_many(&keys).await
        })?;
        Ok(found.into_iter().map(|object| object.map(|object| ObjectRef::from(object).into())).collect())
    }

    /// Writes each object on its own, and returns the version of each key. After an exception some may have been written.
    fn set_many<'py>(&self, py: Python<'py>, objects: &Bound<'py, PyMapping>) -> PyResult<Bound<'py, PyDict>> {
        let items = objects.items()?.into_iter().map(|item| item.extract::<(String, Bound<'_, PyAny>)>());
        let objects: Arc<[(String, Bytes)]> =
            items.map(|item| item.and_then(|(key, value)| Ok((key, bytes_of(&value)?)))).collect::<PyResult<_>>()?;
        let written = wait(py, &self.client, |client| set_many(client, Arc::clone(&objects)))?;
        let versions = PyDict::new(py);
        for ((key, _), version) in objects.iter().zip(written) {
            versions.set_item(key, version.0)?;
        }
        Ok(versions)
    }

    /// Returns up to 1000 keys that start with `prefix` and sort after `after`, and whether more may follow.
    fn page(&self, py: Python<'_>, prefix: &str, after: Option<&str>) -> PyResult<(Py<PyList>, bool)> {
        let page = wait(py, &self.client, |client| async move { client.list(prefix, after, PAGE_KEYS).await })?;
        Ok((PyList::new(py, page.keys)?.unbind(), page.more))
    }

    /// Allocates a write buffer of `size` bytes for `key`. Fill it, then seal it.
    fn create(&self, py: Python<'_>, key: &str, size: usize) -> PyResult<Room> {
        let room = wait(py, &self.client, |client| async move { client.create(key, size).await })?;
        Ok(Room::new(Arc::clone(&self.client), key, room))
    }

    /// Starts watching the keys that start with `prefix`.
    #[pyo3(signature = (prefix=""))]
    fn watch(&self, py: Python<'_>, prefix: &str) -> PyResult<Watch> {
        let subscription = wait(py, &self.client, |client| async move { client.subscribe(prefix).await })?;
        Ok(Watch::new(Arc::clone(&self.client), subscription))
    }

    /// Returns the size and usage of one server's store, preferably the one on this machine.
    fn capacity(&self, py: Python<'_>) -> PyResult<BTreeMap<&'static str, u64>> {
        let found = wait(py, &self.client, |client| async move { client.capacity().await })?;
        Ok(BTreeMap::from([
            ("objects", found.objects),
            ("used_bytes", found.used_bytes),
            ("capacity_bytes", found.capacity_bytes),
            ("largest_free_bytes", found.largest_free_bytes),
            ("room_bytes", found.room_bytes),
            ("pinned_bytes", found.pinned_bytes),
        ]))
    }

    fn __contains__(&self, py: Python<'_>, key: &str) -> PyResult<bool> {
        wait(py, &self.client, |client| async move { client.contains(key).await })
    }

    fn __getitem__(&self, py: Python<'_>, key: &str) -> PyResult<Object> {
        self.read(py, key)?.ok_or_else(|| PyKeyError::new_err(key.to_owned()))
    }

    fn __setitem__(&self, py: Python<'_>, key: &str, value: &Bound<'_, PyAny>) -> PyResult<()> {
        self.write(py, key, value, Condition::Always).map(drop)
    }

    fn __delitem__(&self, py: Python<'_>, key: &str) -> PyResult<()> {
        if self.delete(py, key, None)? { Ok(()) } else { Err(PyKeyError::new_err(key.to_owned())) }
    }
}
