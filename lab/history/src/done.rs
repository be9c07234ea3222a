//! An operation as a client took part in it, and how it gets into the history.

use std::borrow::Cow;

use star_core::{Time, Version};
use xxhash_rust::xxh3::xxh3_128;

use crate::{History, Op, Record};

/// One operation, when it is over.
#[derive(Clone, Copy, Debug)]
pub struct Done<'a> {
    /// The client.
    pub client: u32,
    /// What was asked for.
    pub op: Op,
    /// The key.
    pub key: &'a str,
    /// What was written, or found.
    pub value: Option<&'a [u8]>,
    /// The version that a write made, or a read found.
    pub version: Option<Version>,
    /// The condition: the version that the key must have.
    pub if_version: Option<Version>,
    /// When the client began; all clients of a history count from the same moment.
    pub call: Time,
    /// When it had its answer. `None`: nobody knows whether the operation was done.
    pub ret: Option<Time>,
    /// Whether it was done.
    pub ok: bool,
}

impl History {
    /// Adds an operation, with a digest in place of its value: that tells as well whether two values are the same, also
    /// where one was cut or mixed up.
    pub fn add(&mut self, done: &Done<'_>) {
        let record = Record {
            client: done.client,
            op: done.op,
            key: Cow::Borrowed(done.key),
            value: done.value.map(|value| Cow::Owned(format!("{:032x}", xxh3_128(value)))),
            version: done.version,
            if_version: done.if_version,
            call: done.call.0,
            ret: done.ret.map(|ret| ret.0),
            ok: done.ok,
        };
        self.push(&record).expect("an operation that is over has the form of a record");
    }
}
