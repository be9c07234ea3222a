//! A client's runtime and connections, and whether this process may still use their descriptors.
//!
//! After a fork they are the parent's. After the program has closed its descriptors, as a daemon does, their numbers may be those of its
//! own files. In both cases they are neither used nor closed again.

use std::{
    fs::File,
    io, mem,
    ops::Deref,
    os::{fd::OwnedFd, unix::fs::MetadataExt},
    sync::Arc,
};

use pyo3::{exceptions::PyRuntimeError, prelude::*};
use star_client::{BlockingClient, Options, StarClient};
use star_objstore::OwnerProcess;

use crate::{
    errors::{raise, used_after_fork},
    wait::on_thread,
};

/// A connected client. It leaks its resources if it is dropped when it is no longer usable.
pub(crate) struct Connection {
    resources: Arc<Resources>,
    /// The device and inode of the sentinel.
    identity: (u64, u64),
    process: OwnerProcess,
    addresses: Vec<String>,
    options: Options,
}

struct Resources {
    /// Unlike `blocking`, this tells the known servers in a forked child without connecting.
    client: StarClient,
    blocking: BlockingClient,
    /// One end of a pipe. A program that closes all its descriptors closes this one too.
    sentinel: File,
}

fn identity(file: &File) -> io::Result<(u64, u64)> {
    file.metadata().map(|found| (found.dev(), found.ino()))
}

impl Connection {
    /// Connects to `addresses`, or else to the servers that `previous` has learned of.
    fn establish(addresses: Vec<String>, options: Options, previous: Option<&Self>) -> PyResult<Self> {
        let connect = |addresses: &[String]| BlockingClient::connect(addresses, options.clone());
        let connected = connect(&addresses).or_else(|error| match previous {
            Some(previous) => connect(&previous.resources.client.addresses()).map_err(|_| error),
            None => Err(error),
        });
        let blocking = connected.map_err(|error| raise(&error))?;
        let client = blocking.client().map_err(|error| raise(&error))?.clone();
        let sentinel = File::from(OwnedFd::from(io::pipe()?.0));
        let identity = identity(&sentinel)?;
        let resources = Arc::new(Resources { client, blocking, sentinel });
        Ok(Self { resources, identity, process: OwnerProcess::current(), addresses, options })
    }

    pub(crate) fn new(py: Python<'_>, addresses: Vec<String>, options: Options) -> PyResult<Self> {
        on_thread(py, move || Self::establish(addresses, options, None))
    }

    /// Returns a new connection to the same cluster.
    pub(crate) fn reconnect(self: Arc<Self>, py: Python<'_>) -> PyResult<Self> {
        on_thread(py, move || Self::establish(self.addresses.clone(), self.options.clone(), Some(&self)))
    }

    /// Returns whether the descriptors are this process's, and still open. It takes one system call.
    pub(crate) fn is_usable(&self) -> bool {
        self.process.is_current() && identity(&self.resources.sentinel).is_ok_and(|found| found == self.identity)
    }

    /// Fails unless the connection is usable. `what` names something that cannot move to another one, such as "this room".
    pub(crate) fn check(&self, what: &str) -> PyResult<()> {
        if self.is_usable() {
            Ok(())
        } else if self.process.is_current() {
            let text =
                format!("{what} cannot be used, because the program has closed its descriptors; create a new one");
            Err(PyRuntimeError::new_err(text))
        } else {
            Err(used_after_fork(what))
        }
    }
}

impl Deref for Connection {
    type Target = BlockingClient;

    #[inline]
    fn deref(&self) -> &BlockingClient {
        &self.resources.blocking
    }
}

impl Drop for Connection {
    fn drop(&mut self) {
        if !self.is_usable() {
            mem::forget(Arc::clone(&self.resources));
        }
    }
}
