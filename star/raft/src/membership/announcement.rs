//! The messages by which servers find their control plane: JSON inside [`Envelope::Discovery`].

use std::time::Duration;

use serde::{Deserialize, Serialize};
use star_control::embedded::{Carrier, CarryError, Envelope};
use star_core::bounded::json;

use crate::{
    replica::Predecessor,
    store::{Identity, encoded},
    types::StoreId,
};

/// How long a description may take, including the connection to a distant server and its handshake.
const DESCRIBE_WITHIN: Duration = Duration::from_secs(3);

#[derive(Debug, Serialize, Deserialize)]
pub(crate) enum Request {
    /// Answered with the receiver's own [`Announcement`]. `to` is the member that the sender's log has at this address.
    Announce { from: Box<Announcement>, to: Option<String> },
    /// Answered with a [`Description`].
    Describe,
    /// Asks a voter to campaign at once, because the leader has stepped down. Answered with whether it does.
    Campaign,
}

/// What a server reports about its part of the control plane.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct Announcement {
    pub(crate) identity: Identity,
    /// The id of the plane whose log it has. `None` while its log is empty.
    pub(crate) plane_id: Option<StoreId>,
    /// The plane that this one has replaced, in a disaster recovery.
    pub(crate) predecessor: Option<Predecessor>,
    pub(crate) store: StoreId,
    pub(crate) name: String,
    pub(crate) addr: String,
    /// The lease duration of its configuration.
    pub(crate) ttl: Duration,
    /// The address of the Raft leader, which may be its own.
    pub(crate) leader: Option<String>,
    /// The addresses to which its large calls keep timing out.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub(crate) cannot_write_to: Vec<String>,
}

impl Announcement {
    pub(crate) fn is_of_leader(&self) -> bool {
        self.leader.as_ref() == Some(&self.addr)
    }
}

/// What a new server needs to know about a cluster. Any server provides it, also without a majority.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Description {
    /// The names and addresses of the servers in the responder's log.
    pub servers: Vec<(String, String)>,
    /// The names of the voters.
    pub voters: Vec<String>,
    /// The responder's [`crate::RaftOptions::shared_settings`].
    pub settings: Vec<(String, u64)>,
    /// The cluster's name.
    pub cluster: String,
}

/// Asks the server at `addr` for a description of its cluster. Returns `None` if it cannot give one: it uses Redis, or cannot
/// read its control-plane file.
pub async fn describe(carrier: &dyn Carrier, addr: &str) -> Result<Option<Description>, CarryError> {
    exchange(carrier, addr, &Request::Describe, DESCRIBE_WITHIN).await
}

pub(crate) async fn exchange<T: for<'a> Deserialize<'a>>(
    carrier: &dyn Carrier,
    addr: &str,
    request: &Request,
    limit: Duration,
) -> Result<Option<T>, CarryError> {
    let call = encoded(&Envelope::Discovery(&to_json(request)));
    let response = carrier.exchange(addr, call.into(), limit).await?;
    Ok(json::parse(&response, json::DOCUMENT_VALUES_MAX).ok())
}

pub(crate) fn to_json(message: &impl Serialize) -> Vec<u8> {
    serde_json::to_vec(message).expect("numbers, names and lists have a JSON form")
}
