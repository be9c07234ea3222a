//! The messages and files of the embedded control plane.

use std::time::Duration;

use star_control::{
    Machine,
    embedded::{Call, Envelope, Reply},
};
use star_core::{Time, message::from_postcard};
use star_raft::{
    Description, decoders,
    rpc::{MemberCall, Told},
    types::{Entry, LogId, Membership, Types},
};

use crate::{
    check::{self, postcard_of, seed},
    parts,
};

const CALLS: [&str; 7] = [
    r#"{"Apply":{"Acquire":{"name":"a","holder":1,"ttl":{"secs":1,"nanos":0}}}}"#,
    r#"{"Apply":{"Renew":{"name":"a","holder":1,"ttl":{"secs":1,"nanos":0}}}}"#,
    r#"{"Apply":{"CompareAndSet":{"key":"k","expected":0,"value":[1,2],"unleased":[]}}}"#,
    r#"{"Apply":{"Extend":{"ttl_max":{"secs":2,"nanos":0},"leases":[["a",1,9]]}}}"#,
    r#"{"Apply":{"Release":{"name":"b","holder":1}}}"#,
    r#"{"Apply":"Leases"}"#,
    r#"{"Watch":{"key":"k","after":1,"wait":{"secs":1,"nanos":0}}}"#,
];

const ENTRIES: &str = r#"[
    {"log_id":{"leader_id":{"term":1,"node_id":1},"index":1},
     "payload":{"Membership":{"configs":[[1]],"nodes":{"1":{"name":"a","addr":"host:1"}}}}},
    {"log_id":{"leader_id":{"term":1,"node_id":1},"index":2},"payload":{"Normal":{"stamp":{"at":5},"command":"Leases"}}}
]"#;

const GENERATION: u64 = 1;

fn machine() -> Machine {
    Machine::new(Time::ZERO, Duration::from_secs(1))
}

/// Decodes each part as a call and as each kind of response. The calls of clients are applied to one state machine.
pub(crate) fn messages(input: &[u8]) -> bool {
    let mut machine = machine();
    let mut is_valid = true;
    for part in parts::split(input) {
        let envelope = match from_postcard(part) {
            Ok(Envelope::ForPlane(_, inner)) => from_postcard(inner),
            other => other,
        };
        let is_call = match envelope {
            Ok(Envelope::Client(Call::Apply(command))) => {
                let reply = Reply::Answer(machine.apply(Time(1), command));
                assert_eq!(from_postcard(&postcard_of(&reply)), Ok(reply));
                true
            }
            other => other.is_ok(),
        };
        // An envelope's payload is decoded from a part of its own, so that a mutation need not correct its length.
        is_valid &= is_call
            | check::postcard::<MemberCall<Types>>(part).map(|call| call.ask.sender()).is_some()
            | check::idempotent(part, decoders::discovery)
            | check::postcard::<Reply>(part).is_some()
            | check::postcard::<Told>(part).is_some()
            | check::json::<Description>(part).is_some();
    }
    is_valid
}

pub(crate) fn message_seeds() -> Vec<Vec<u8>> {
    let calls = CALLS.map(|call| postcard_of(&Envelope::Client(serde_json::from_str(call).expect(call))));
    let vote = r#"{"leader_id":{"term":1,"node_id":1},"committed":true}"#;
    // Requests with lists are decoded as tuples.
    let members = r#"{"sets":[[1]],"sites":[[1,{"name":"a","addr":"host:1"}]]}"#;
    let log_id = |index: u64| format!(r#"{{"leader_id":{{"term":1,"node_id":1}},"index":{index}}}"#);
    let command = r#"{"stamp":{"at":5},"command":"Leases"}"#;
    let entries = format!(r#"[[{},{{"Membership":{members}}}],[{},{{"Normal":{command}}}]]"#, log_id(1), log_id(2));
    let asks = [
        format!(r#"{{"Vote":{{"vote":{vote}}}}}"#),
        format!(r#"{{"Append":[{vote},null,{entries},null]}}"#),
        format!(r#"{{"Snapshot":[{vote},null,[null,{members}],"s",0,[1],true]}}"#),
    ];
    let mut seeds = asks.map(|ask| seed::<MemberCall<Types>>(&format!(r#"{{"plane":1,"to":2,"ask":{ask}}}"#))).to_vec();
    seeds.extend([
        parts::join(&calls),
        postcard_of(&Envelope::ForPlane(1, &calls[0])),
        postcard_of(&Envelope::Member(&seeds[0])),
        seed::<Reply>(r#"{"Answer":{"Document":{"revision":1,"value":[1]}}}"#),
        seed::<Told>(r#"{"Probe":{"store":1,"is_founded":true,"members":[1,2]}}"#),
        br#"{"Announce":{"to":"b","from":{"identity":{"cluster":"c","group":1,"ttl_max":{"secs":1,"nanos":0}},"store":1,
            "predecessor":{"plane_id":1,"survivors":["a"],"earlier":[2]},"name":"a","addr":"host:1","unix_ms":1,"ttl":{"secs":1,"nanos":0}}}}"#
            .to_vec(),
        br#"{"servers":[["a","host:1"]],"voters":["a"],"settings":[["stars",2]],"cluster":"c"}"#.to_vec(),
    ]);
    seeds
}

/// Decodes the input as a snapshot, as `control.journal`, and as that file's records without their checksums.
pub(crate) fn files(input: &[u8]) -> bool {
    let read = |file: &[u8]| {
        let entries = decoders::read_journal(file, GENERATION).unwrap_or_default();
        entries.iter().filter_map(|(_, entry)| check::postcard::<Entry>(entry)).count() > 0
    };
    check::idempotent(input, decoders::snapshot) | read(input) | read(&with_checksums(input))
}

fn with_checksums(records: &[u8]) -> Vec<u8> {
    let records = (0..).zip(parts::split(records));
    records.flat_map(|(number, content)| decoders::journal_record(GENERATION, number, content)).collect()
}

pub(crate) fn file_seeds() -> Vec<Vec<u8>> {
    let entries: Vec<Entry> = serde_json::from_str(ENTRIES).expect("the entries are valid");
    let records = parts::join(entries.iter().map(|entry| postcard_of(&vec![(entry.log_id.index, postcard_of(entry))])));
    let mut machine = machine();
    for call in CALLS {
        if let Ok(Call::Apply(command)) = serde_json::from_str(call) {
            machine.apply(Time(1), command);
        }
    }
    let snapshot =
        postcard_of(&(machine, Time(1), Some::<LogId>(entries[1].log_id), Membership::default(), None::<()>));
    vec![with_checksums(&records), records, snapshot]
}
