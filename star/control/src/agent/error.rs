//! Why an agent ended, or what keeps it from its work; sentences for people.

use std::time::Duration;

use crate::plane::{PlaneError, WAY_OUT};

/// Why an agent ended, or what keeps it from its work.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum AgentError {
    /// See [`PlaneError`].
    #[error(transparent)]
    Plane(#[from] PlaneError),
    /// The plane may be there, but not in time for a lease.
    #[error("the control plane gave no answer within {0:?}; it is tried again until it is back")]
    Slow(Duration),
    /// The plane holds a state that cannot follow what this server knows.
    #[error("the control plane lost what it knew: {0}; {way_out}", way_out = WAY_OUT)]
    Forgot(String),
    /// The same, and the server is to give up what its journal has: it begins again without.
    #[error("the control plane lost what it knew: {0}; --lose-objects gives that up")]
    GivenUp(String),
    /// The journal has committed writes that the other servers lacked when they resumed: stop, and keep the journal.
    #[error(
        "this server's journal has committed writes of stars {stars} that the cluster lacks: the other servers resumed without it, \
         from logs that had lost their ends. {}",
        if *.is_given_up { "--lose-objects sets the journal aside" } else { DIVERGED }
    )]
    Diverged {
        /// The stars, separated by spaces.
        stars: String,
        /// Whether the operator has given these writes up.
        is_given_up: bool,
    },
    /// This server's configuration does not fit the cluster: mend one of them.
    #[error("this server does not fit the cluster: {0}")]
    Mismatch(String),
    /// The store has objects of a cluster that the control plane does not know: stop, and leave the store as it is.
    #[error(
        "the store {store} has {objects} objects of another cluster than the one that the control plane knows{known}. \
         The store stays as it is. Start the server with the control plane that the store was made with (see [control] in the \
         configuration), choose another store.directory, or give the objects up with --lose-objects"
    )]
    UnknownStore {
        /// Its path.
        store: String,
        /// How many objects it has.
        objects: u64,
        /// The cluster that the control plane knows, for people.
        known: String,
    },
    /// The name belongs to a server elsewhere, which may have the last copy of some objects: stop.
    #[error(
        "server {name:?} was at {addr} with the store {store}, and may have the last copy of objects; this one is at \
         {ours} and has none of them. If this is another project, give it a [cluster] name of its own. If the server has moved, \
         bring its store along, or give the objects up with --lose-objects"
    )]
    Elsewhere {
        /// The name of both.
        name: String,
        /// The address that the control plane knows.
        addr: String,
        /// The store that it knows.
        store: String,
        /// This server's address.
        ours: String,
    },
    /// A server of this name runs elsewhere: stop.
    #[error(
        "server {name:?} runs already, as process {pid} at {addr}. If it belongs to another project, give one of them another \
         [cluster] name; else stop it first"
    )]
    NameTaken {
        /// The name of both.
        name: String,
        /// The other one's address.
        addr: String,
        /// The other one's process.
        pid: u32,
    },
    /// Another process has taken this server's name: stop.
    #[error("server {name:?} was started again as process {pid} at {addr}: this one must stop")]
    Superseded {
        /// The name of both.
        name: String,
        /// The other one's address.
        addr: String,
        /// The other one's process.
        pid: u32,
    },
    /// This server was taken out of the cluster for good: stop.
    #[error("server {name:?} was removed from the cluster: this process must stop; start it again to have it back")]
    Removed {
        /// Its name.
        name: String,
    },
}

const DIVERGED: &str = "Save them with `star store salvage`, then start this server with --lose-objects";

impl AgentError {
    /// Whether the operator has given up the server's journal, so that the next start sets it aside.
    pub fn gives_journal_up(&self) -> bool {
        matches!(self, Self::GivenUp(_) | Self::Diverged { is_given_up: true, .. })
    }

    /// The control plane speaks of something else than it was asked.
    pub(super) fn off_topic() -> Self {
        let why = "it gives another answer than it was asked for".to_owned();
        PlaneError::Corrupt { plane: "the given address".into(), why }.into()
    }

    /// Whether going on makes no sense. Everything else may end without this server's doing.
    pub(super) fn is_final(&self) -> bool {
        !matches!(self, Self::Plane(_) | Self::Slow(_) | Self::Forgot(_))
    }

    /// Whether it may end without anybody mending anything here.
    pub(super) fn passes(&self) -> bool {
        match self {
            Self::Slow(_) => true,
            Self::Plane(error) => error.retry(),
            _ => false,
        }
    }
}
