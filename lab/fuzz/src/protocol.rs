//! The inputs of the replication protocol: requests, messages from peers, and the records of its journal.

use std::collections::VecDeque;

use star_core::{
    Incarnation, ServerId, StarId, Time,
    message::{Request, json},
    protocol::{Effect, Input, Protocol, Token},
    store::MemoryStore,
};
use star_protocol::{Body, Control, Message, NodeConfig, RecoverError, Recovered, StarNode, format_message};

use crate::{
    check::seed,
    cluster::{self, STARS},
    messages, parts,
};

const NOW: Time = Time(1 << 30);

fn config(id: u16) -> NodeConfig {
    NodeConfig { is_durable: true, ..NodeConfig::new(ServerId(id), format!("s{id}"), Incarnation(1), STARS) }
}

fn store() -> MemoryStore {
    MemoryStore::new(STARS, 1 << 20)
}

/// Servers in memory, with a record of their output.
#[derive(Default)]
struct Cluster {
    nodes: Vec<StarNode<MemoryStore>>,
    messages: Vec<Message>,
    /// The journal of the first server.
    batches: Vec<Vec<u8>>,
}

impl Cluster {
    fn start(servers: u16) -> Self {
        let node = |id| StarNode::try_recover(NOW, config(id), store(), std::iter::empty(), std::iter::empty());
        let nodes = (0..servers).map(|id| node(id).expect("an empty journal is valid").0).collect();
        let mut cluster = Self { nodes, ..Self::default() };
        let controls = |id| {
            [Control::Cluster(cluster::state(servers).into()), Control::Lease { until: Time(u64::MAX) }]
                .map(|control| (ServerId(id), Input::Control(control)))
        };
        cluster.deliver((0..servers).flat_map(controls).collect());
        cluster
    }

    fn request(&mut self, number: u64, request: Request) {
        let input = Input::Request { token: Token { connection: 1, request: number }, request };
        self.deliver([(ServerId(0), input)].into());
    }

    /// Delivers inputs, and the messages that they cause.
    fn deliver(&mut self, mut inputs: VecDeque<(ServerId, Input<Message, Control>)>) {
        while let Some((id, input)) = inputs.pop_front() {
            let node = &mut self.nodes[usize::from(id.0)];
            let mut effects = Vec::new();
            node.step(NOW, input, &mut effects);
            node.end_turn(NOW, &mut effects);
            for (number, batch) in node.store_mut().take_written() {
                node.store_mut().now_synced(number);
                self.batches.extend((id.0 == 0).then_some(batch));
            }
            node.end_turn(NOW, &mut effects);
            for effect in effects {
                match effect {
                    Effect::Send { to, message } => {
                        self.messages.push(message.clone());
                        inputs.push_back((to, Input::Message { from: id, message }));
                    }
                    Effect::Reply { body, value, .. } => json::response(&body, &value, &mut Vec::new()),
                }
            }
        }
    }

    /// Returns a cluster that has served each seed request.
    fn after_seeds() -> Self {
        let mut cluster = Self::start(2);
        (0..).zip(messages::requests()).for_each(|(number, request)| cluster.request(number, request));
        cluster
    }
}

fn recover(snapshots: &[&[u8]], batches: &[Vec<u8>]) -> Result<StarNode<MemoryStore>, RecoverError> {
    let batches = batches.iter().map(|batch| Some(batch.as_slice()));
    StarNode::try_recover(NOW, config(0), store(), snapshots.iter().copied(), batches).map(|(node, _)| node)
}

/// Sends compact requests to two servers. Whatever they accept, they must be able to replay from the journal.
pub(crate) fn requests(input: &[u8]) -> bool {
    let requests: Vec<Request> =
        parts::pairs(input).filter_map(|(header, tail)| messages::wire(header, tail)).collect();
    if requests.is_empty() {
        return false;
    }
    let mut cluster = Cluster::start(2);
    (0..).zip(requests).for_each(|(number, request)| cluster.request(number, request));
    recover(&[], &cluster.batches).expect("the journal is valid");
    true
}

pub(crate) fn request_seeds() -> Vec<Vec<u8>> {
    let requests: Vec<_> = messages::requests().iter().map(messages::input_of).collect();
    requests.windows(6).map(parts::join).collect()
}

/// Decodes a peer's message. Formatting it decodes the sections and records of a batch.
pub(crate) fn peer(input: &[u8]) -> bool {
    let (header, tail) = parts::first(input);
    messages::wire::<Message>(header, tail.unwrap_or_default()).as_ref().map(format_message).is_some()
}

pub(crate) fn peer_seeds() -> Vec<Vec<u8>> {
    let mut seeds: Vec<_> = Cluster::after_seeds().messages.iter().map(messages::input_of).collect();
    let bodies = [
        r#"{"CatchUp":{"ask":1,"value_bytes_max":9,"since":{"Objects":{"begun":1,"after":"k"}},
            "kept":[{"key_hash":1,"version":2,"digest":3,"modified":4}],"last_kept":5}}"#,
        r#"{"Changes":{"ask":1,"changes":{"next":{"Writes":{"after":1,"objects_after":2}},"committed":2,"forgotten":0,
            "version_floor":0,"objects":[{"seq":1,"key":"k"}],"evicted":{"youngest":1,"offset":0,"last":1},
            "remembered":[{"Text":{"seq":1,"request_id":"r","outcome":"NotFound"}}]}}}"#,
        r#"{"SnapshotPiece":{"owner":1,"offset":2,"is_last":true}}"#,
        r#"{"ProbeReply":{"sent_ns":1,"sync_wait_us":2,"stall_us":3,"is_copying":true}}"#,
        r#"{"Copy":"Verified"}"#,
        r#"{"Digests":{"after":"j","committed":1,"objects":[["k",[2,3]]],"has_more":true}}"#,
        r#"{"Lap":{"leader":1,"rest":[2,3]}}"#,
        r#"{"Fragments":{"after":[1,1],"writes":[],"commits":[[1,2]],"is_last":true}}"#,
    ];
    seeds.extend(bodies.map(|body| seed::<(u16, u64, Body)>(&format!("[0,1,{body}]"))));
    seeds
}

/// Marks a frame of the journal that has a shard's number in place of a header, and the leader's records as its value.
const BATCH: u32 = 1 << 31;

/// Decodes journal records. The input has the header and the value of each, and the target adds their lengths.
///
/// No header is a single byte, so that stands for the shard of a [`BATCH`].
pub(crate) fn records(input: &[u8]) -> bool {
    let mut batch = Vec::new();
    for (header, value) in parts::pairs(input) {
        let (first, header) = match *header {
            [shard] => (BATCH | u32::from(shard), &[][..]),
            _ => (header.len() as u32, header),
        };
        batch.extend([first, value.len() as u32].map(u32::to_le_bytes).as_flattened());
        batch.extend([header, value].concat());
    }
    drop((Recovered::inspect([input].into_iter()), Recovered::first_cluster([&batch[..]].into_iter())));
    let is_valid = Recovered::inspect([&batch[..]].into_iter()).is_ok();
    is_valid & (recover(&[&batch], &[]).is_ok() | recover(&[], &[batch]).is_ok())
}

pub(crate) fn record_seeds() -> Vec<Vec<u8>> {
    let mut cluster = Cluster::after_seeds();
    let log = cluster.batches.concat();
    cluster.nodes[0].store_mut().want_snapshot(StarId(0));
    cluster.deliver([(ServerId(0), Input::Tick)].into());
    let snapshot = cluster.nodes[0].store_mut().take_snapshots().pop().expect("a snapshot was requested");
    let without_lengths = |mut batch: &[u8]| {
        let mut fields = Vec::new();
        while let Some(lengths) = batch.split_off(..8) {
            for bytes in lengths.as_chunks().0 {
                let length = u32::from_le_bytes(*bytes);
                fields.extend(if length & BATCH == 0 { batch.split_off(..length as usize) } else { Some(&bytes[..1]) });
            }
        }
        parts::join(fields)
    };
    vec![without_lengths(&log), without_lengths(&snapshot.state)]
}
