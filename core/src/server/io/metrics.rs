//! Records the metrics of a server thread's requests, in plain fields.
//!
//! A latency runs from the start of a request's batch to the end of the turn that answers it.

use super::{ConnectionId, Io};
use crate::{
    error::ErrorCode,
    message::{Request, ResponseBody},
    metrics::{History, OperationMetrics, RequestMetrics, Traffic},
    protocol::Token,
    server::operation::Operation,
    time::{Clock, Time},
};

type Totals = [OperationMetrics; Operation::NAMES.len()];

/// A request's operation, and when the server began to handle it.
pub(super) type Start = (Operation, Time);

#[derive(Debug, Default)]
pub(super) struct Recorder {
    is_enabled: bool,
    /// The latest request, until it is answered. Most reads are answered at once, and so never enter their connection's table.
    latest: Option<(Token, Start)>,
    /// The requests that this turn has answered, run-length encoded.
    answered: Vec<(Start, u64)>,
    totals: Totals,
    history: History,
}

impl Io {
    pub(in crate::server) fn enable_metrics(&mut self) {
        self.recorder.is_enabled = true;
        self.offloaded.reader_metrics.lock().get_or_insert_default();
    }

    #[inline]
    pub(in crate::server) fn record_request(&mut self, token: Token, request: &Request, now: Time) {
        if self.recorder.is_enabled {
            let operation = Operation::of(&request.body);
            self.recorder.totals[operation as usize].received_bytes += request.value.len() as u64;
            self.record_start(token, operation, now);
        }
    }

    #[inline]
    pub(in crate::server) fn record_start(&mut self, token: Token, operation: Operation, now: Time) {
        if self.recorder.is_enabled
            && let Some((earlier, start)) = self.recorder.latest.replace((token, (operation, now)))
            && let Some(connection) = self.get(ConnectionId::from_token(earlier))
        {
            connection.starts.insert(earlier.request, start);
        }
    }

    #[inline]
    pub(super) fn record_response(&mut self, token: Token, body: &ResponseBody, value_bytes: usize) {
        if !self.recorder.is_enabled {
            return;
        }
        let start = match self.recorder.latest.take_if(|(latest, _)| *latest == token) {
            Some((_, start)) => start,
            None => {
                let Some(connection) = self.get(ConnectionId::from_token(token)) else { return };
                connection.starts.remove(&token.request).unwrap_or_else(|| (Operation::Other, Clock.now()))
            }
        };
        self.recorder.count(start, body, value_bytes);
    }

    /// Counts an error that belongs to no request id.
    pub(super) fn record_refusal(&mut self, body: &ResponseBody) {
        if self.recorder.is_enabled {
            self.recorder.count((Operation::Other, Clock.now()), body, 0);
        }
    }

    /// Records the latencies of this turn's responses.
    #[inline]
    pub(in crate::server) fn record_turn(&mut self, now: Time) {
        let Recorder { answered, totals, .. } = &mut self.recorder;
        for ((operation, start), count) in answered.drain(..) {
            totals[operation as usize].latency.record(start, now, count);
        }
    }

    /// Extends the history. Runs once a second.
    pub(in crate::server) fn sample_metrics(&mut self) {
        let Some(totals) = self.totals() else { return };
        let mut traffic = Traffic::default();
        Operation::READS.into_iter().for_each(|read| traffic.reads.add(&totals[read as usize].latency));
        Operation::WRITES.into_iter().for_each(|write| traffic.writes.add(&totals[write as usize].latency));
        traffic.errors = totals.iter().flat_map(|operation| operation.errors.values()).sum();
        self.recorder.history.sample(Clock.unix_ms() / 1000, &traffic);
    }

    /// Returns the metrics. They have no operations if recording is off.
    pub(in crate::server) fn metrics(&mut self, history_since_s: u64) -> RequestMetrics {
        let names = Operation::NAMES.into_iter().map(str::to_owned);
        RequestMetrics {
            operations: names.zip(self.totals().into_iter().flatten()).collect(),
            connections: self.open_connections() as u64,
            history: self.recorder.history.since(history_since_s),
        }
    }

    /// Returns the totals of this thread and its reader threads.
    fn totals(&mut self) -> Option<Totals> {
        self.record_turn(Clock.now());
        let mut totals = self.recorder.totals.clone();
        for reader in self.offloaded.reader_metrics.lock().as_ref()? {
            totals[Operation::Get as usize].add(&reader.lock());
        }
        Some(totals)
    }
}

impl Recorder {
    #[inline]
    fn count(&mut self, start: Start, body: &ResponseBody, value_bytes: usize) {
        let totals = &mut self.totals[start.0 as usize];
        totals.sent_bytes += value_bytes as u64;
        let outcome = match body {
            ResponseBody::Many(entries) => {
                entries.iter().map(|entry| &entry.body).find(|body| matches!(body, ResponseBody::Error(_)))
            }
            _ => Some(body),
        };
        // That refusal is the expected response to a client's probe.
        if let Some(ResponseBody::Error(failure)) = outcome
            && (start.0, failure.code) != (Operation::Status, ErrorCode::BadRequest)
        {
            totals.count_errors(failure.code.name(), 1);
        }
        match self.answered.last_mut() {
            Some((last, count)) if *last == start => *count += 1,
            _ => self.answered.push((start, 1)),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{admission::refuse_key, key::Key, message::RequestBody};

    #[test]
    fn a_probe_is_neither_a_read_nor_an_error() {
        let mut recorder = Recorder::default();
        for key in ["", "too long"].map(Key::new) {
            let refusal = refuse_key(&key, 4).expect("an invalid key");
            recorder.count((Operation::of(&RequestBody::Get { key }), Time::ZERO), &refusal, 0);
        }
        let codes: Vec<_> = recorder.totals.iter().flat_map(|operation| operation.errors.keys()).collect();
        assert_eq!(codes, ["TOO_LARGE"]);
        assert_eq!(recorder.answered, [((Operation::Status, Time::ZERO), 1), ((Operation::Get, Time::ZERO), 1)]);
    }
}
