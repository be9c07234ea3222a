//! Binds the ports of a server's additional write threads, and keeps them the same across restarts.

use std::{
    collections::BTreeMap,
    fs, io,
    net::{SocketAddr, TcpListener},
    path::{Path, PathBuf},
};

use star_core::{
    cluster::write_thread_port,
    durable_file,
    server::{BindError, bind},
};
use star_host::HostError;
use tracing::warn;

use super::{ServerOptions, StartError, writers::WriteThread};

/// The ports of the additional write threads, by thread number.
#[derive(Debug)]
pub(super) struct Ports {
    file: Option<PathBuf>,
    remembered: BTreeMap<usize, u16>,
    bound: BTreeMap<usize, u16>,
}

impl Ports {
    /// Reads the ports of the last start. The file has a thread's number and its port on each line. Damaged lines are ignored.
    pub(super) fn read(options: &ServerOptions) -> Self {
        let text = options.ports_file.as_ref().and_then(|file| fs::read_to_string(file).ok()).unwrap_or_default();
        let parse = |line: &str| -> Option<(usize, u16)> {
            let (number, port) = line.split_once(' ')?;
            Some((number.parse().ok()?, port.parse().ok()?))
        };
        Self {
            file: options.ports_file.clone(),
            remembered: text.lines().filter_map(parse).collect(),
            bound: BTreeMap::new(),
        }
    }

    /// Binds a port for each of `writers` on the IP address of the `first` write thread, and updates their advertised addresses.
    pub(super) fn bind(
        &mut self,
        writers: &mut [WriteThread],
        first: SocketAddr,
    ) -> Result<Vec<TcpListener>, StartError> {
        // Free ports come last, so that the kernel cannot pick one that another thread is to get.
        let known: Vec<_> = writers.iter().map(|writer| self.bind_known(writer, first)).collect::<Result<_, _>>()?;
        let mut listeners = Vec::new();
        for (writer, known) in writers.iter_mut().zip(known) {
            let listener = known.map_or_else(|| bind_port(first, 0), Ok)?;
            let bound = listener.local_addr().map_err(HostError::from)?;
            let options = &mut writer.options;
            options.addr = match options.addr.rsplit_once(':').filter(|_| options.told_addr(first).is_some()) {
                Some((host, _)) => format!("{host}:{}", bound.port()),
                None => bound.to_string(),
            };
            self.bound.insert(writer.number, bound.port());
            listeners.push(listener);
        }
        Ok(listeners)
    }

    /// Binds a thread's configured or remembered port. Returns `None` if it needs a free one.
    fn bind_known(&self, writer: &WriteThread, first: SocketAddr) -> Result<Option<TcpListener>, BindError> {
        let ServerOptions { name, addr, writer_port_step: step, .. } = &writer.options;
        // The setting names no port for a surplus thread.
        if *step > 0 && !writer.retires {
            let too_high = || BindError::Io {
                addr: format!("the port of {name}"),
                source: io::Error::other("[server] writer_port_step puts it above 65535"),
            };
            let port = write_thread_port(addr, writer.number, *step).ok_or_else(too_high)?;
            return bind_port(first, port).map(Some).map_err(|error| match error {
                BindError::InUse { addr } => {
                    BindError::InUse { addr: format!("{addr}, which [server] writer_port_step gives to {name},") }
                }
                other @ BindError::Io { .. } => other,
            });
        }
        let Some(&port) = self.remembered.get(&writer.number) else { return Ok(None) };
        let listener = bind_port(first, port).ok();
        if listener.is_none() {
            warn!(
                "write thread {name} moves to another port, because its previous port {port} is not available. If a firewall \
                 needs fixed ports, set [server] writer_port_step"
            );
        }
        Ok(listener)
    }

    /// Records the bound ports for the next start. A failure is only logged, because the server works without the file.
    pub(super) fn save(&self) {
        let Some(file) = self.file.as_ref().filter(|_| !self.bound.is_empty() && self.bound != self.remembered) else {
            return;
        };
        if let Err(error) = self.write(file) {
            warn!(file = %file.display(), %error, "cannot record the ports of the write threads, so they may change at the \
                 next start. To fix them, set [server] writer_port_step");
        }
    }

    fn write(&self, file: &Path) -> io::Result<()> {
        fs::create_dir_all(file.parent().unwrap_or(file))?;
        let lines: Vec<_> = self.bound.iter().map(|(number, port)| format!("{number} {port}\n")).collect();
        durable_file::replace(file, &file.with_extension("ports-new"), lines.concat().as_bytes())
    }
}

fn bind_port(first: SocketAddr, port: u16) -> Result<TcpListener, BindError> {
    bind(&SocketAddr::new(first.ip(), port).to_string())
}
