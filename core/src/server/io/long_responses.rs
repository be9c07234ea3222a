//! Queues responses whose values the server has copied together, without a further copy.

use bytes::Bytes;

use super::{ConnectionId, Io, JSON_REQUEST};
use crate::{
    memory::LargeResponse,
    message::{
        ResponseBody, frame,
        json::{self, Piece},
    },
    protocol::Token,
};

impl Io {
    /// Implements [`crate::protocol::Effects::reply_owned`].
    pub(super) fn respond_owned(
        &mut self,
        token: Token,
        body: &ResponseBody,
        values: Vec<Vec<u8>>,
        permit: Option<LargeResponse>,
    ) {
        let id = ConnectionId::from_token(token);
        if self.get(id).is_some_and(|connection| connection.ordered.next_id().is_some()) {
            // The response to a write has no values.
            return self.respond(token, body, &[]);
        }
        let value_bytes = values.iter().map(Vec::len).sum();
        if let Some(refusal) = self.refuse_answer(body, value_bytes).filter(|_| permit.is_none()) {
            return self.respond(token, &refusal, &[]);
        }
        let Some(connection) = id.find(&mut self.connections) else { return };
        self.recorder.record_response(&mut connection.starts, token.request, body, value_bytes);
        connection.access.end_request(token.request);
        let under_way = connection.under_way.min(1);
        connection.under_way -= under_way;
        let values: Vec<Bytes> = values.into_iter().map(Bytes::from).collect();
        let (pieces, encoded_bytes) = if token.request == JSON_REQUEST {
            json::response_pieces(body, &values)
        } else {
            frame::encode_response(token.request, body, value_bytes, connection.outbox.open());
            (values.into_iter().map(Piece::Ready).collect(), value_bytes)
        };
        connection.outbox.push_response(pieces, encoded_bytes, value_bytes, permit);
        self.under_way -= under_way;
        self.schedule_flush(id);
    }
}
