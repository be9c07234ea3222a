//! The one connection to Redis: where it goes, and when it is made anew.
//!
//! After a call without an answer that counts, the next call makes a new connection. On the old one the kernel would go on sending
//! what a network swallowed, after pauses of up to minutes, and a refused login would stay refused. Where sentinels say which Redis is
//! the primary, they are asked for every new connection, and before every change of a document.

use std::{
    fmt::{self, Display},
    sync::Arc,
    time::Duration,
};

use redis::{
    Client, ConnectionAddr, ConnectionInfo, ErrorKind, IntoConnectionInfo, ProtocolVersion, PushInfo,
    RedisConnectionInfo, RedisError, RedisResult, ServerErrorKind,
    aio::{ConnectionManager, ConnectionManagerConfig, MultiplexedConnection, SendError},
};
use tokio::{
    sync::{Mutex, OnceCell, watch},
    task::JoinSet,
};

use super::RedisFiles;
use crate::plane::PlaneError;

pub(super) struct Connections {
    /// Where Redis is, without the password, for people.
    pub(super) plane: String,
    source: Source,
    files: RedisFiles,
    /// How long an answer, or making a connection, may take.
    answer: Duration,
    /// Touched when Redis says that a document has changed, and when the connection breaks.
    pushes: watch::Sender<()>,
    live: Mutex<Option<Arc<Live>>>,
}

enum Source {
    Fixed(Box<ConnectionInfo>),
    Sentinels(Sentinels),
}

#[derive(Clone)]
struct Sentinels {
    addrs: Vec<ConnectionAddr>,
    primary: String,
    /// For the Redis that they name, and for themselves where they want a password.
    settings: RedisConnectionInfo,
}

/// A connection that may be in use.
pub(super) struct Live {
    pub(super) manager: ConnectionManager,
    pub(super) subscribed: OnceCell<()>,
    addr: ConnectionAddr,
}

impl Connections {
    pub(super) fn new(url: &str, files: RedisFiles, answer: Duration) -> Result<Self, PlaneError> {
        let refused = |why: &dyn Display| {
            let forms = "redis://host:port or redis+sentinel://host:port,host:port/primary";
            PlaneError::Refused(format!("invalid Redis URL: {why}; use {forms}"))
        };
        let url = RedisUrl::parse(url).map_err(|why| refused(&why))?;
        let plane = url.to_string();
        // Notifications arrive among the answers of the one connection; that needs the third version of the protocol.
        let source = match url {
            RedisUrl::Server(info) => {
                let settings = info.redis_settings().clone().set_protocol(ProtocolVersion::RESP3);
                let info = info.set_redis_settings(settings);
                files.try_client(&info).map_err(|error| PlaneError::Refused(error.to_string()))?;
                Source::Fixed(Box::new(info))
            }
            RedisUrl::Sentinels { .. } if files.ca.is_some() => {
                return Err(PlaneError::Refused(
                    "control.redis_ca_file needs rediss://, and sentinels are not supported with TLS".into(),
                ));
            }
            RedisUrl::Sentinels { addrs, primary, settings } => {
                files.try_login(&settings).map_err(|error| PlaneError::Refused(error.to_string()))?;
                Source::Sentinels(Sentinels { addrs, primary, settings: settings.set_protocol(ProtocolVersion::RESP3) })
            }
        };
        Ok(Self { plane, source, files, answer, pushes: watch::Sender::new(()), live: Mutex::default() })
    }

    /// Hears of every change, and of much else.
    pub(super) fn pushes(&self) -> watch::Receiver<()> {
        self.pushes.subscribe()
    }

    /// The connection; made here and not earlier, because it lives on the runtime that makes it.
    pub(super) async fn live(&self) -> Result<Arc<Live>, PlaneError> {
        let mut live = self.live.lock().await;
        if let Some(live) = &*live {
            return Ok(Arc::clone(live));
        }
        let client = match &self.source {
            Source::Fixed(info) => self.files.try_client(info).map_err(|error| self.unreachable(error.to_string()))?,
            Source::Sentinels(sentinels) => self.find(sentinels).await?,
        };
        let touched = self.pushes.clone();
        let config = ConnectionManagerConfig::new()
            .set_connection_timeout(Some(self.answer))
            .set_response_timeout(Some(self.answer))
            .set_min_delay(Duration::from_millis(20))
            .set_number_of_retries(1)
            .set_automatic_resubscription()
            .set_push_sender(move |_: PushInfo| {
                touched.send_replace(());
                Ok::<(), SendError>(())
            });
        let addr = client.get_connection_info().addr().clone();
        let manager = client.get_connection_manager_lazy(config).map_err(|error| failure(&self.plane, &error))?;
        let made = Arc::new(Live { manager, subscribed: OnceCell::new(), addr });
        *live = Some(Arc::clone(&made));
        Ok(made)
    }

    /// The connection for a change. Sentinels are asked whether it still goes to the primary: the former one takes writes for some
    /// seconds after a failover, and loses them.
    pub(super) async fn live_for_change(&self) -> Result<Arc<Live>, PlaneError> {
        let live = self.live().await?;
        let Source::Sentinels(sentinels) = &self.source else { return Ok(live) };
        if *self.find(sentinels).await?.get_connection_info().addr() == live.addr {
            return Ok(live);
        }
        self.broken(&live).await;
        self.live().await
    }

    /// A call gave no answer that counts: the next one makes a new connection.
    pub(super) async fn broken(&self, broken: &Arc<Live>) {
        let mut live = self.live.lock().await;
        if live.as_ref().is_some_and(|live| Arc::ptr_eq(live, broken)) {
            *live = None;
            self.pushes.send_replace(());
        }
    }

    /// Asks all sentinels at once. The first one counts that names a Redis which says itself that it is a primary.
    async fn find(&self, sentinels: &Sentinels) -> Result<Client, PlaneError> {
        let settings =
            self.files.try_login(&sentinels.settings).map_err(|error| self.unreachable(error.to_string()))?;
        let sentinels = &Sentinels { settings, ..sentinels.clone() };
        let mut asked = JoinSet::new();
        for addr in &sentinels.addrs {
            let (addr, Sentinels { primary, settings, .. }) = (addr.clone(), sentinels.clone());
            let limit = self.answer;
            asked.spawn(async move {
                let found = tokio::time::timeout(limit, named_by(&addr, &primary, settings)).await;
                found
                    .unwrap_or_else(|_| Err(format!("no response within {limit:?}")))
                    .map_err(|why| format!("{addr}: {why}"))
            });
        }
        let mut reasons = Vec::new();
        while let Some(found) = asked.join_next().await {
            match found {
                Ok(Ok(client)) => return Ok(client),
                Ok(Err(why)) => reasons.push(why),
                Err(why) => reasons.push(why.to_string()),
            }
        }
        reasons.sort();
        let why = format!("no sentinel names a usable primary: {}", reasons.join("; "));
        Err(self.unreachable(why))
    }

    fn unreachable(&self, why: String) -> PlaneError {
        PlaneError::Unreachable { plane: self.plane.clone(), why }
    }
}

/// The primary that this sentinel names, if it is one that can be used; the error is a sentence for people.
async fn named_by(sentinel: &ConnectionAddr, primary: &str, settings: RedisConnectionInfo) -> Result<Client, String> {
    let said = |error: redis::RedisError| error.to_string();
    let mut sentinel = connect_sentinel(sentinel, &settings).await.map_err(said)?;
    let mut ask = redis::cmd("SENTINEL");
    ask.arg("get-master-addr-by-name").arg(primary);
    let named: Option<(String, u16)> = ask.query_async(&mut sentinel).await.map_err(said)?;
    let (host, port) = named.ok_or_else(|| format!("it monitors no primary called {primary:?}"))?;
    let at = ConnectionAddr::Tcp(host, port);
    let info = at.clone().into_connection_info().map_err(said)?.set_redis_settings(settings);
    let it = |why: &dyn Display| format!("names {at}{why}");
    let failed = |error: redis::RedisError| it(&format_args!(": {error}"));
    let (client, mut connection) = connect(info).await.map_err(failed)?;
    let state: String = redis::cmd("INFO").arg("replication").query_async(&mut connection).await.map_err(failed)?;
    if !state.contains("role:master") {
        return Err(it(&", which is a replica"));
    }
    let mut ask = redis::cmd("SENTINEL");
    let replicas: Vec<redis::Value> =
        ask.arg("replicas").arg(primary).query_async(&mut sentinel).await.map_err(said)?;
    // Redis has this line exactly where both settings are on.
    if !replicas.is_empty() && !state.contains("min_slaves_good_slaves:") {
        return Err(it(
            &", which accepts writes without a replica: a failover would lose them, and servers would return stale values. \
             Set min-replicas-to-write 1 and min-replicas-max-lag 1 on it and on its replicas",
        ));
    }
    Ok(client)
}

/// Connects to a sentinel. Where it wants a password, that is the one of the URL, for the same user or for none.
async fn connect_sentinel(addr: &ConnectionAddr, settings: &RedisConnectionInfo) -> RedisResult<MultiplexedConnection> {
    let info = addr.clone().into_connection_info()?;
    let plain = RedisConnectionInfo::default();
    let Some(password) = settings.password() else { return Ok(connect(info).await?.1) };
    let alone = plain.clone().set_password(password);
    let both = settings.username().map(|user| alone.clone().set_username(user));
    let mut refusal = None;
    for login in [Some(plain), both, Some(alone)].into_iter().flatten() {
        let asked = async {
            let (_, mut connection) = connect(info.clone().set_redis_settings(login)).await?;
            // A sentinel that wants a password takes connections without one, and answers nothing.
            redis::cmd("PING").query_async::<()>(&mut connection).await.map(|()| connection)
        };
        match asked.await {
            Ok(connection) => return Ok(connection),
            Err(error) if error.is_io_error() => return Err(error),
            Err(error) => refusal = Some(error),
        }
    }
    Err(refusal.expect("a password was tried"))
}

async fn connect(info: ConnectionInfo) -> RedisResult<(Client, MultiplexedConnection)> {
    let client = Client::open(info)?;
    let connection = client.get_multiplexed_async_connection().await?;
    Ok((client, connection))
}

// What an error of Redis means to a server: try again, mend something, or look at what is stored.

const OF_CLUSTER: &str =
    "it is a node of a Redis Cluster, which is not supported: use a single Redis, or Redis Sentinel";

pub(super) fn failure(plane: &str, error: &RedisError) -> PlaneError {
    let (plane, why) = (plane.to_owned(), error.to_string());
    match error.kind() {
        ErrorKind::Server(ServerErrorKind::Moved | ServerErrorKind::Ask | ServerErrorKind::CrossSlot) => {
            PlaneError::Refused(format!("Redis at {plane}: {why}; {OF_CLUSTER}"))
        }
        ErrorKind::Server(ServerErrorKind::ClusterDown) => {
            PlaneError::Unreachable { plane, why: format!("{why}; {OF_CLUSTER}") }
        }
        ErrorKind::Io
        | ErrorKind::Server(
            ServerErrorKind::BusyLoading
            | ServerErrorKind::TryAgain
            | ServerErrorKind::MasterDown
            | ServerErrorKind::ReadOnly,
        ) => PlaneError::Unreachable { plane, why },
        ErrorKind::Parse | ErrorKind::UnexpectedReturnType => PlaneError::Corrupt { plane, why },
        _ => match error.code() {
            // It does not write now: no disk, no memory, no replica, or another script runs. It may soon.
            Some("MISCONF" | "OOM" | "NOREPLICAS" | "BUSY") => PlaneError::Unreachable { plane, why },
            Some("WRONGTYPE") => PlaneError::Corrupt { plane, why },
            _ => PlaneError::Refused(format!("Redis at {plane}: {why}; see its configuration and its log")),
        },
    }
}

// Where Redis is: a server by its address, or a primary by the sentinels that know it.

/// What the URL of a Redis that sentinels watch begins with.
const SENTINEL: &str = "redis+sentinel://";

/// The port of a sentinel that is given without one.
const SENTINEL_PORT: u16 = 26379;

pub(super) enum RedisUrl {
    Server(ConnectionInfo),
    Sentinels {
        addrs: Vec<ConnectionAddr>,
        primary: String,
        /// For the servers that the sentinels name.
        settings: RedisConnectionInfo,
    },
}

impl RedisUrl {
    /// `redis://[[user]:password@]host:port[/database]`, or
    /// `redis+sentinel://[[user]:password@]host[:port][,host[:port]…]/primary[/database]`; user, password and database are
    /// those of the servers. The error is a sentence for people.
    pub(super) fn parse(url: &str) -> Result<Self, String> {
        let Some(rest) = url.strip_prefix(SENTINEL) else {
            return url.into_connection_info().map(Self::Server).map_err(|error| error.to_string());
        };
        let (authority, path) = rest.split_once('/').ok_or("it names no primary")?;
        let (login, hosts) = authority.rsplit_once('@').map_or(("", authority), |(login, hosts)| (login, hosts));
        let (primary, database) = path.split_once('/').unwrap_or((path, ""));
        if primary.is_empty() {
            return Err("it names no primary".into());
        }
        let addrs = hosts.split(',').map(address).collect::<Result<_, _>>()?;
        // The rest is written as in any URL of Redis, and so read by the same code.
        let at = if login.is_empty() { "" } else { "@" };
        let like = format!("redis://{login}{at}localhost/{database}");
        let info = like.into_connection_info().map_err(|error| error.to_string())?;
        Ok(Self::Sentinels { addrs, primary: primary.to_owned(), settings: info.redis_settings().clone() })
    }
}

fn address(host: &str) -> Result<ConnectionAddr, String> {
    let like = format!("redis://{host}").into_connection_info().map_err(|error| format!("{host:?}: {error}"))?;
    match like.addr() {
        ConnectionAddr::Tcp(name, port) if !name.is_empty() => {
            let has_port = host.rsplit_once(':').is_some_and(|(_, port)| port.parse::<u16>().is_ok());
            Ok(ConnectionAddr::Tcp(name.clone(), if has_port { *port } else { SENTINEL_PORT }))
        }
        _ => Err(format!("{host:?} is not a valid sentinel address")),
    }
}

/// Without user and password.
impl fmt::Display for RedisUrl {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Server(info) => info.addr().fmt(f),
            Self::Sentinels { addrs, primary, .. } => {
                let addrs: Vec<_> = addrs.iter().map(ToString::to_string).collect();
                write!(f, "{primary} (via sentinels {})", addrs.join(", "))
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sentinels_and_what_they_are_asked_for_are_read_from_the_url() {
        let url = "redis+sentinel://:pass%20word@127.0.0.1:5000,other,127.0.0.1:5002/main/3";
        let url = RedisUrl::parse(url).expect("a URL");
        let people = "main (via sentinels 127.0.0.1:5000, other:26379, 127.0.0.1:5002)";
        assert_eq!(url.to_string(), people, "without the password");
        let RedisUrl::Sentinels { primary, settings, .. } = url else { panic!("sentinels") };
        assert_eq!((primary.as_str(), settings.password(), settings.db()), ("main", Some("pass word"), 3));
        let plain = RedisUrl::parse("redis+sentinel://127.0.0.1:5000/main").expect("a URL");
        assert_eq!(plain.to_string(), "main (via sentinels 127.0.0.1:5000)");
    }

    #[test]
    fn urls_that_name_no_place_are_refused() {
        for url in [
            "redis+sentinel://127.0.0.1:5000",
            "redis+sentinel://127.0.0.1:5000/",
            "redis+sentinel:///main",
            "redis+sentinel://a,,b/main",
            "redis+sentinel://a/main/many",
            "redis+sentinel://a:99999999/main",
            "http://127.0.0.1",
            "",
        ] {
            assert!(RedisUrl::parse(url).is_err(), "{url}");
        }
    }
}
