//! The option `--updates`: clients of objects increment a counter, change its lifetime, and write a key that keeps its attributes.

use bytes::Bytes;
use star_core::{
    error::ErrorCode,
    ids::RequestId,
    key::Key,
    message::{
        BatchAction, Condition, ObjectRequest, ObjectResponse, ReadPart, Request, RequestBody, ResponseBody, SetEntry,
        WriteOptions,
    },
    object::{Attributes, Expiry},
    store::Encoding,
};

use super::client::Outcome;
use crate::{
    history::linearizable::counter::{self, CounterOperation},
    random::Random,
};

const COUNTER: &str = "counter";
const KEPT: &str = "kept";

/// One request. Its number is random, so that no two objects are equal.
#[derive(Clone, Copy, Debug)]
pub(super) enum UpdateStep {
    Increment(u64),
    /// Gives the counter a deadline after the run.
    Extend(u64),
    /// Writes the other key, in a batch.
    Keep(u64),
    Read(&'static str),
}

impl UpdateStep {
    pub(super) const LAST: [Self; 2] = [Self::Read(COUNTER), Self::Read(KEPT)];

    pub(super) fn random(random: &mut Random) -> Self {
        let number = random.below(1 << 40);
        [Self::Increment(number), Self::Extend(number), Self::Keep(number), Self::Read(COUNTER), Self::Read(KEPT)]
            [random.weighted(&[8, 2, 2, 2, 1])]
    }

    pub(super) fn request(self, request_id: RequestId) -> Request {
        let options = |number: u64| WriteOptions::default().content_type(number.to_string());
        match self {
            Self::Increment(number) => ObjectRequest::increment(Key::new(COUNTER), 1, options(number), request_id),
            Self::Extend(number) => {
                let expiry = Expiry::AtMs(Expiry::TIME_MS_MAX - number);
                ObjectRequest::expire(Key::new(COUNTER), expiry, Condition::Always, request_id)
            }
            Self::Keep(number) => {
                let value = Bytes::from(number.to_string());
                let entry =
                    SetEntry { key: Key::new(KEPT), encoding: Encoding::Raw, value_bytes: value.len() as u32, born: 0 };
                let action = BatchAction::Put(Box::new(options(number).keep()));
                Request { body: RequestBody::SetMany { entries: vec![entry], request_id, action }, value }
            }
            Self::Read(key) => {
                ObjectRequest::Read { key: Key::new(key), part: ReadPart::Bytes((..).into()), if_version: None }.into()
            }
        }
    }
}

/// What the clients have seen of the two keys.
#[derive(Debug, Default)]
pub(super) struct UpdateLog {
    counter: Vec<CounterOperation>,
    attributes: Vec<(&'static str, Attributes)>,
}

impl UpdateLog {
    pub(super) fn record(
        &mut self,
        step: UpdateStep,
        (call, ret): (u64, u64),
        outcome: Outcome<'_>,
    ) -> Result<(), String> {
        let increments = matches!(step, UpdateStep::Increment(_));
        let (body, value) = match outcome {
            Outcome::Response { body, value } => (body, value),
            Outcome::Unknown if increments => {
                self.counter.push(CounterOperation { increments, call, response: None });
                return Ok(());
            }
            Outcome::Unknown | Outcome::Refused => return Ok(()),
        };
        let object = if let ResponseBody::Object(object) = body { Some(&**object) } else { None };
        let wrong = || format!("a wrong response: {body:?} with {value:?}");
        let number = match (step, body, object) {
            (UpdateStep::Increment(_), _, Some(ObjectResponse::Number(sum))) => Some(*sum as u64),
            (UpdateStep::Extend(_) | UpdateStep::Read(COUNTER), ResponseBody::NotFound, _) => Some(0),
            (UpdateStep::Read(key), _, Some(ObjectResponse::Bytes(info, _))) => {
                self.attributes.push((key, info.attributes.clone()));
                let number = String::from_utf8_lossy(value).parse().map_err(|_| wrong())?;
                (key == COUNTER).then_some(number)
            }
            (UpdateStep::Extend(_), ResponseBody::Written { .. }, _)
            | (UpdateStep::Keep(_), ResponseBody::Many(_), _)
            | (UpdateStep::Read(KEPT), ResponseBody::NotFound, _) => None,
            (_, ResponseBody::Error(failure), _) if failure.code == ErrorCode::Damaged => None,
            _ => return Err(wrong()),
        };
        self.counter.extend(number.map(|number| CounterOperation { increments, call, response: Some((ret, number)) }));
        Ok(())
    }

    /// Checks that the counter is linearizable, and that each key always had the attributes of its first write.
    pub(super) fn check(&self) -> Result<(), String> {
        counter::check(&self.counter).map_err(|why| format!("the counter is not linearizable: {why}"))?;
        let first = |key: &str| self.attributes.iter().find(|(other, _)| *other == key);
        match self.attributes.iter().find(|seen| seen.1.content_type.is_none() || first(seen.0) != Some(seen)) {
            Some((key, attributes)) => Err(format!("an update keeps the attributes: {key} has {attributes:?}")),
            None => Ok(()),
        }
    }

    /// Returns the number of acknowledged increments.
    pub(super) fn increments(&self) -> u64 {
        self.counter.iter().filter(|one| one.increments && one.response.is_some()).count() as u64
    }
}
