//! The native parts of `starstore.Cache`, and the result of a read that may have used it.

use std::{collections::BTreeMap, ffi::CString, io, path::PathBuf};

use bytes::Bytes;
use pyo3::{
    exceptions::{PyRuntimeWarning, PyValueError},
    prelude::*,
};
use star_client::{CacheError, CacheUsage, CachedFile, ContentId, FolderFile, SharedObject};
use star_core::{Version, size::parse_size, store::Encoding};

use crate::{client::Client, object::Object};

/// A directory in which the processes of a user share copies of large objects.
#[pyclass(frozen, module = "starstore")]
pub(crate) struct Cache(pub(crate) star_client::Cache);

fn raise(error: &CacheError) -> PyErr {
    match error {
        CacheError::Unusable { cause, .. } => io::Error::new(cause.kind(), error.to_string()).into(),
        _ => PyValueError::new_err(error.to_string()),
    }
}

fn warn_if_unusable(py: Python<'_>, cache: &star_client::Cache) -> PyResult<()> {
    let Some(text) = cache.take_warning() else { return Ok(()) };
    PyErr::warn(py, &py.get_type::<PyRuntimeWarning>(), &CString::new(text.replace('\0', ""))?, 1)
}

fn fields(usage: Result<CacheUsage, CacheError>) -> PyResult<BTreeMap<&'static str, u64>> {
    let usage = usage.map_err(|error| raise(&error))?;
    Ok(BTreeMap::from([
        ("files", usage.files),
        ("bytes", usage.bytes),
        ("files_in_use", usage.files_in_use),
        ("bytes_in_use", usage.bytes_in_use),
        ("bytes_max", usage.bytes_max),
    ]))
}

/// What identifies a file's bytes: the cluster, the scope and the digest.
struct Id(ContentId);

impl FromPyObject<'_, '_> for Id {
    type Error = PyErr;

    fn extract(tuple: Borrowed<'_, '_, PyAny>) -> PyResult<Self> {
        let (cluster, scope, value) = tuple.extract()?;
        Ok(Self(ContentId { cluster, scope, value }))
    }
}

fn folder_file<'a>(path: &'a str, object: &'a Object, id: Option<&'a Id>, is_executable: bool) -> FolderFile<'a> {
    FolderFile { path, bytes: object.object(), cached: object.file(), id: id.map(|id| &id.0), is_executable }
}

fn mapping_of(file: CachedFile, version: Version) -> Object {
    let value = Bytes::from_owner(file.clone()).into();
    let object = star_client::Object { value, version, encoding: Encoding::Raw }.into();
    SharedObject { object, file: Some(file) }.into()
}

#[pymethods]
impl Cache {
    #[new]
    #[pyo3(signature = (directory=None, size=None))]
    fn new(directory: Option<PathBuf>, size: Option<&Bound<'_, PyAny>>) -> PyResult<Self> {
        if directory.as_ref().is_some_and(|path| path.as_os_str().is_empty()) {
            return Err(PyValueError::new_err(
                "the cache's directory is empty: name one, or pass None for the default",
            ));
        }
        let bytes_max = match size {
            Some(size) => Some(parse_size(&size.str()?.to_cow()?).map_err(PyValueError::new_err)?),
            None => star_client::Cache::from_environment().map_err(|error| raise(&error))?.bytes_max(),
        };
        let cache = star_client::Cache::in_directory(directory.unwrap_or_else(star_client::Cache::default_directory));
        Ok(Self(bytes_max.into_iter().fold(cache, star_client::Cache::with_bytes_max)))
    }

    /// The cache's directory.
    #[getter]
    fn directory(&self) -> PathBuf {
        self.0.directory().to_owned()
    }

    /// Returns the numbers of files and bytes, how many of them are in use, and the size limit.
    fn usage(&self, py: Python<'_>) -> PyResult<BTreeMap<&'static str, u64>> {
        fields(py.detach(|| self.0.usage()))
    }

    /// Removes all files that are not in use, and returns the usage that remains.
    fn clear(&self, py: Python<'_>) -> PyResult<BTreeMap<&'static str, u64>> {
        fields(py.detach(|| self.0.clear()))
    }

    /// Returns a read-only folder with these objects at these paths. The flag marks an executable.
    #[allow(clippy::needless_pass_by_value, reason = "PyO3 converts a list to a vector")]
    fn _folder(&self, py: Python<'_>, files: Vec<(String, Py<Object>, Option<Id>, bool)>) -> PyResult<Folder> {
        let files: Vec<FolderFile<'_>> = files
            .iter()
            .map(|(path, object, id, is_executable)| folder_file(path, object.get(), id.as_ref(), *is_executable))
            .collect();
        let folder = py.detach(|| self.0.folder(&files));
        warn_if_unusable(py, &self.0)?;
        folder.map(Folder).map_err(|error| raise(&error))
    }

    /// Returns an object with the same bytes and version that maps a cached file, or `None` if the cache cannot take it.
    #[allow(clippy::needless_pass_by_value, reason = "PyO3 converts a tuple to an owned value")]
    fn _store(&self, py: Python<'_>, object: &Object, id: Option<Id>, is_executable: bool) -> PyResult<Option<Object>> {
        let file = folder_file("", object, id.as_ref(), is_executable);
        let stored = py.detach(|| self.0.store(&file));
        warn_if_unusable(py, &self.0)?;
        Ok(stored.ok().map(|file| mapping_of(file, object.object().version())))
    }

    /// Returns a cached file as an object of version 0, without asking a server.
    #[allow(clippy::needless_pass_by_value, reason = "PyO3 converts a tuple to an owned value")]
    fn _open(&self, py: Python<'_>, id: Id, size: u64) -> PyResult<Option<Object>> {
        let file = py.detach(|| self.0.open(&id.0, size)).map_err(|error| raise(&error))?;
        Ok(file.map(|file| mapping_of(file, Version(0))))
    }

    /// Returns the id of a client's cluster.
    #[staticmethod]
    fn _cluster_of(py: Python<'_>, client: &Client) -> PyResult<Option<String>> {
        let connection = client.open(py)?;
        Ok(py.detach(|| connection.client().ok().and_then(star_client::Cache::cluster_of)))
    }

    /// Stores a small record in a group.
    fn _save_record(&self, py: Python<'_>, group: &str, record: &[u8]) -> PyResult<()> {
        py.detach(|| self.0.save_record(group, record)).map_err(|error| raise(&error))
    }

    /// Returns the records of a group, the last saved one first.
    fn _records(&self, py: Python<'_>, group: &str) -> PyResult<Vec<Vec<u8>>> {
        py.detach(|| self.0.records(group)).map_err(|error| raise(&error))
    }

    fn __getnewargs__(&self) -> (PathBuf, Option<u64>) {
        (self.directory(), self.0.bytes_max())
    }

    fn __repr__(&self) -> String {
        format!("<starstore.Cache in {}>", self.0.directory().display())
    }
}

/// A folder in a cache, which stays while this object lives.
#[pyclass(frozen, module = "starstore._native")]
pub(crate) struct Folder(star_client::Folder);

#[pymethods]
impl Folder {
    #[getter]
    fn path(&self) -> &std::ffi::OsStr {
        self.0.path().as_os_str()
    }

    /// Returns a descriptor that keeps the folder for a process that inherits it.
    fn fileno(&self) -> PyResult<i32> {
        self.0.descriptor().ok_or_else(|| PyValueError::new_err("the program has closed the folder's descriptor"))
    }
}

/// An object whose conversion to Python first warns if the cache could not be used.
pub(crate) struct Found {
    object: SharedObject,
    cache: Option<star_client::Cache>,
}

impl Found {
    pub(crate) fn new(object: SharedObject, cache: Option<star_client::Cache>) -> Self {
        Self { object, cache }
    }
}

impl<'py> IntoPyObject<'py> for Found {
    type Target = Object;
    type Output = Bound<'py, Object>;
    type Error = PyErr;

    fn into_pyobject(self, py: Python<'py>) -> PyResult<Self::Output> {
        self.cache.iter().try_for_each(|cache| warn_if_unusable(py, cache))?;
        Bound::new(py, Object::from(self.object))
    }
}
