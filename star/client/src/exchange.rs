//! Sends one message to a server, decodes the response, and records whether the server responds.

use std::time::Duration;

use bytes::Bytes;
use star_core::{
    Clock, FailureKind,
    message::{Response, ResponseBody, Wire, frame::FrameKind},
    network::NetworkError,
};

use super::directory::Server;

/// Sends a message and waits for the answer.
pub(super) async fn exchange<M: Wire>(
    server: &Server,
    kind: FrameKind,
    message: &M,
    limit: Duration,
) -> Result<Response, NetworkError> {
    understand(server, server.client.exchange_message(kind, message, limit).await)
}

/// Reads an answer, and notes whether there is one.
pub(super) fn understand(
    server: &Server,
    answer: Result<(FrameKind, Bytes, Bytes), NetworkError>,
) -> Result<Response, NetworkError> {
    let (kind, header, tail) = match answer {
        Ok(answer) => answer,
        Err(error) => {
            // Whether a server that is late is there at all, others find out: see `while_heard`.
            if matches!(error, NetworkError::Unreachable { .. } | NetworkError::Broken { .. }) {
                server.health.note_silence();
            }
            return Err(error);
        }
    };
    server.health.note_answer(Clock.now());
    let unexpected = |reason: String| NetworkError::Unexpected { addr: server.client.addr().to_owned(), reason };
    if kind != FrameKind::Response {
        return Err(unexpected(format!("a frame of kind {kind:?}")));
    }
    let response = Response::decode(&header, tail).map_err(unexpected)?;
    match response.body {
        // The connection has outlasted its certificate. The next one presents the current one.
        ResponseBody::Error(failure) if failure.kind == FailureKind::CertificateRefused => {
            Err(NetworkError::broken(server.client.addr(), failure.message))
        }
        _ => Ok(response),
    }
}
