//! Requests with large values. Each has a connection to itself, so that it is known how far it has come: as long as its bytes
//! move, it is not given up.

use std::{io, time::Duration};

use bytes::{Buf, Bytes, BytesMut};
use parking_lot::Mutex;
use star_core::{
    Clock, Time,
    message::frame::{self, Decoder, Frame, FrameKind},
    network::{ClientOptions, DetachedStream, NetworkError, Stream, dial},
};
use tokio::{io::AsyncWriteExt, time::sleep_until};

/// Requests from this size on are sent here.
pub(super) const BULK_BYTES: usize = 1 << 20;

/// What the system may hold of a request when it has taken the last byte, and how fast that leaves at the least.
const HELD_BYTES_MAX: u64 = 8 << 20;
const HELD_BYTES_PER_SECOND: u64 = 1 << 20;

/// How much memory is reserved for a response at once. A chunk fits, so its buffer never moves.
const STEP_BYTES: usize = 8 << 20;

/// Connections that are kept for the next large request, and for how long.
const IDLE_MAX: usize = 16;
const IDLE_FOR: Duration = Duration::from_secs(10);

/// A frame that came as an answer: kind, header, tail.
type Answer = (FrameKind, Bytes, Bytes);

/// Connections to one server on which nothing is under way. They belong to no runtime.
#[derive(Debug, Default)]
pub(super) struct Idle(Mutex<Vec<(Time, DetachedStream)>>);

impl Idle {
    fn take(&self) -> Option<Stream> {
        let mut idle = self.0.lock();
        let oldest = Clock.now() - IDLE_FOR;
        idle.retain(|(since, _)| *since > oldest);
        while let Some((_, stream)) = idle.pop() {
            // Anything readable, such as the end of the stream, makes the connection unusable. This must precede `attach`: tokio
            // reports `WouldBlock` for a newly registered socket without asking the kernel.
            if stream.socket.peek(&mut [0]).is_err_and(|error| error.kind() == io::ErrorKind::WouldBlock)
                && let Ok(stream) = stream.attach()
            {
                return Some(stream);
            }
        }
        None
    }

    fn put(&self, stream: Stream) {
        let mut idle = self.0.lock();
        if let Ok(stream) = stream.detach()
            && idle.len() < IDLE_MAX
        {
            idle.push((Clock.now(), stream));
        }
    }
}

/// Sends a frame and waits for the one that answers it. Fails if for `request_timeout` neither the system has taken a byte of
/// the request nor one of the answer has come; after the request's last byte it may take longer by what the system holds.
pub(super) async fn exchange(
    addr: &str,
    idle: &Idle,
    options: &ClientOptions,
    kind: FrameKind,
    header: &[u8],
    tail: &Bytes,
) -> Result<Answer, NetworkError> {
    let max_bytes = options.frame_bytes_max;
    let frame_bytes = (header.len() + tail.len()) as u64;
    if frame_bytes > max_bytes.min(u64::from(u32::MAX)) {
        return Err(NetworkError::RequestTooLarge { addr: addr.to_owned(), frame_bytes, max_bytes });
    }
    let mut head = Vec::new();
    frame::encode_with(kind, 1, tail.len(), &mut head, |out| out.extend_from_slice(header));
    let mut stream = match idle.take() {
        Some(stream) => stream,
        None => match Box::pin(dial(addr, &options.credentials, options.connect_timeout)).await {
            Ok(stream) => stream,
            Err(error) => {
                return error.into_response().map_err(|error| NetworkError::Unreachable {
                    addr: addr.to_owned(),
                    reason: error.to_string(),
                    cause: error.cause(),
                    retry_in_ms: 0,
                });
            }
        },
    };
    let mut request = Bytes::from(head).chain(tail.clone());
    let answer = send(addr, &mut stream, options, &mut request).await?;
    // One that is refused before all of it has left ends the connection.
    if !request.has_remaining() {
        idle.put(stream);
    }
    Ok(answer)
}

async fn send(
    addr: &str,
    stream: &mut Stream,
    options: &ClientOptions,
    request: &mut impl Buf,
) -> Result<Answer, NetworkError> {
    let broken = |reason: String| NetworkError::broken(addr, reason);
    let held = Duration::from_secs((request.remaining() as u64).min(HELD_BYTES_MAX) / HELD_BYTES_PER_SECOND);
    let patience = options.request_timeout;
    let mut decoder = Decoder::new(options.frame_bytes_max);
    let mut buffer = BytesMut::with_capacity(4096);
    let (mut reader, mut writer) = stream.split();
    let mut ends = tokio::time::Instant::now() + patience;
    loop {
        buffer.reserve(decoder.wanted_bytes(&buffer).clamp(1, STEP_BYTES));
        let has_more = request.has_remaining();
        tokio::select! {
            written = writer.write_buf(request), if has_more => {
                match written {
                    Ok(0) => return Err(broken("the socket accepts no more data".to_owned())),
                    Ok(_) => {}
                    Err(error) => return Err(broken(error.to_string())),
                }
                ends = tokio::time::Instant::now() + patience;
                if !request.has_remaining() {
                    ends += held;
                }
            }
            read = reader.read_buf(&mut buffer) => {
                match read {
                    Ok(0) => return Err(broken("the server closed it".to_owned())),
                    Ok(_) => ends = ends.max(tokio::time::Instant::now() + patience),
                    Err(error) => return Err(broken(error.to_string())),
                }
                match decoder.decode(&mut buffer).map_err(|error| NetworkError::of_frame(addr, error))? {
                    None => {}
                    Some(Frame::Compact { id: 1, kind, header, tail }) => return Ok((kind, header, tail)),
                    Some(Frame::TooLarge { id: Some(1), frame_bytes }) => {
                        let max_bytes = options.frame_bytes_max;
                        return Err(NetworkError::AnswerTooLarge { addr: addr.to_owned(), frame_bytes, max_bytes });
                    }
                    Some(_) => {
                        let reason = "a frame that matches no request".to_owned();
                        return Err(NetworkError::Unexpected { addr: addr.to_owned(), reason });
                    }
                }
            }
            () = sleep_until(ends) => {
                let waited_ms = patience.as_millis() as u64;
                return Err(NetworkError::TimedOut { addr: addr.to_owned(), waited_ms });
            }
        }
    }
}
