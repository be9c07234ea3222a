//! Parses addresses, and resolves names so that a DNS server that does not respond delays neither new connections nor the exit of the process.
//!
//! The system's resolver blocks, and cannot be cancelled. Each name therefore has at most one lookup, on a thread that nothing joins.

use std::{
    collections::BTreeMap,
    io,
    net::{SocketAddr, ToSocketAddrs},
    time::Duration,
};

use parking_lot::Mutex;
use tokio::{sync::watch, time::timeout};

/// After this time, a name's previous addresses are used while its lookup continues.
const WAIT_MAX: Duration = Duration::from_millis(50);
/// A forked child may inherit a lock that no thread releases.
const LOCK_WITHIN: Duration = Duration::from_millis(10);
const NAMES_MAX: usize = 4096;

type Outcome = Result<Vec<SocketAddr>, String>;

/// Resolves `host:port`.
pub(super) async fn resolve(addr: &str) -> io::Result<Vec<SocketAddr>> {
    static SYSTEM: Resolver = Resolver::new(|addr| addr.to_socket_addrs().map(Iterator::collect));
    match addr.parse() {
        Ok(literal) => Ok(vec![literal]),
        Err(_) => SYSTEM.resolve(addr).await,
    }
}

struct Resolver {
    look_up: fn(&str) -> io::Result<Vec<SocketAddr>>,
    names: Mutex<BTreeMap<String, Lookup>>,
}

/// The latest lookup of a name.
#[derive(Clone)]
struct Lookup {
    /// The process whose thread performs it.
    pid: u32,
    outcome: watch::Receiver<Option<Outcome>>,
    /// The addresses of the last lookup that a DNS server has answered.
    previous: Vec<SocketAddr>,
}

/// Returns whether an error of glibc or musl means that no DNS server has answered.
fn is_unanswered(error: &str) -> bool {
    error.contains("Temporary failure") || error.contains("Try again")
}

impl Resolver {
    const fn new(look_up: fn(&str) -> io::Result<Vec<SocketAddr>>) -> Self {
        Self { look_up, names: Mutex::new(BTreeMap::new()) }
    }

    async fn resolve(&self, addr: &str) -> io::Result<Vec<SocketAddr>> {
        let Lookup { mut outcome, previous, .. } = self.join_or_start(addr)?;
        let limit = if previous.is_empty() { Duration::MAX } else { WAIT_MAX };
        let Ok(outcome) = timeout(limit, outcome.wait_for(Option::is_some)).await else { return Ok(previous) };
        match outcome.ok().and_then(|outcome| outcome.clone()).unwrap_or_else(|| Err("the lookup panicked".to_owned()))
        {
            Err(error) if is_unanswered(&error) && !previous.is_empty() => Ok(previous),
            outcome => outcome.map_err(io::Error::other),
        }
    }

    fn join_or_start(&self, addr: &str) -> io::Result<Lookup> {
        let Some(mut names) = self.names.try_lock_for(LOCK_WITHIN) else { return self.start(addr, Vec::new()) };
        let previous = match names.get(addr) {
            None => Vec::new(),
            Some(last) => match &*last.outcome.borrow() {
                None if last.pid == std::process::id() => return Ok(last.clone()),
                Some(Ok(found)) => found.clone(),
                Some(Err(error)) if !is_unanswered(error) => Vec::new(),
                _ => last.previous.clone(),
            },
        };
        if names.len() >= NAMES_MAX {
            names.clear();
        }
        let lookup = self.start(addr, previous)?;
        names.insert(addr.to_owned(), lookup.clone());
        Ok(lookup)
    }

    fn start(&self, addr: &str, previous: Vec<SocketAddr>) -> io::Result<Lookup> {
        let (report, outcome) = watch::channel(None);
        let look_up = self.look_up;
        let addr = addr.to_owned();
        std::thread::Builder::new().name("resolver".into()).spawn(move || {
            report.send_replace(Some(look_up(&addr).map_err(|error| error.to_string())));
        })?;
        Ok(Lookup { pid: std::process::id(), outcome, previous })
    }
}

/// Expands `text` to `host:port`. `:1234` and `1234` mean a port of 127.0.0.1. The error names the accepted forms.
pub fn address(text: &str) -> Result<String, String> {
    let port = text.strip_prefix(':').unwrap_or(text);
    if let Ok(port) = port.parse::<u16>() {
        return Ok(format!("127.0.0.1:{port}"));
    }
    match text.rsplit_once(':') {
        Some((host, port)) if !host.is_empty() && port.parse::<u16>().is_ok() => Ok(text.to_owned()),
        _ => Err("expected a port or host:port".to_owned()),
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicUsize, Ordering::SeqCst};

    use super::*;

    #[tokio::test]
    async fn a_name_keeps_its_address_while_dns_is_silent_and_loses_it_with_its_entry() {
        static LOOKUPS: AtomicUsize = AtomicUsize::new(0);
        static SILENCE: std::sync::Mutex<()> = std::sync::Mutex::new(());
        let resolver = Resolver::new(|_| match LOOKUPS.fetch_add(1, SeqCst) {
            0 => Ok(vec![SocketAddr::from(([10, 0, 0, 1], 1))]),
            1 => {
                drop(SILENCE.lock());
                Err(io::Error::other("Temporary failure in name resolution"))
            }
            _ => Err(io::Error::other("Name or service not known")),
        });
        let first = resolver.resolve("a:1").await.unwrap();
        let silence = Box::new(SILENCE.lock().unwrap()) as Box<dyn std::any::Any>;
        for _ in 0..5 {
            assert_eq!(resolver.resolve("a:1").await.unwrap(), first);
        }
        assert!(LOOKUPS.load(SeqCst) <= 2, "the calls share one lookup");
        drop(silence);
        while let Ok(found) = resolver.resolve("a:1").await {
            assert_eq!(found, first);
        }
        assert!(resolver.resolve("a:1").await.unwrap_err().to_string().contains("not known"));
    }

    #[test]
    fn addresses_may_be_ports_alone() {
        assert_eq!(address(":1235").as_deref(), Ok("127.0.0.1:1235"));
        assert_eq!(address("5200").as_deref(), Ok("127.0.0.1:5200"));
        assert_eq!(address("10.0.0.1:80").as_deref(), Ok("10.0.0.1:80"));
        assert!(address("localhost").is_err() && address(":99999").is_err() && address("").is_err());
    }
}
