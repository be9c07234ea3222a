//! Streams objects to the browser. A browser's download cannot carry the key in a header, so it gets a single-use ticket for its URL.

use std::{cell::RefCell, collections::VecDeque, fs::File, io::Read, time::Duration};

use futures_util::stream;
use http_body_util::BodyExt;
use hyper::{Method, StatusCode};
use serde_json::{Value, json};
use star_client::ClientError;
use star_core::{Clock, Time, security::Secret};

use super::{
    Caller, Error, Request, Response, State,
    gateway::{self, Session},
    http, s3,
};

const VALID_FOR: Duration = Duration::from_secs(60);
const TICKETS_MAX: usize = 256;

/// The unused tickets, the newest first.
#[derive(Default)]
pub(super) struct Tickets(RefCell<VecDeque<Ticket>>);

struct Ticket {
    token: Secret,
    expires: Time,
    caller: Caller,
    key: String,
    /// The path and query, for an object in a bucket.
    s3_target: Option<String>,
}

impl Tickets {
    fn take(&self, token: &Secret) -> Option<Ticket> {
        let mut tickets = self.0.borrow_mut();
        tickets.retain(|ticket| Clock.now() < ticket.expires);
        let index = tickets.iter().position(|ticket| ticket.token == *token)?;
        tickets.remove(index)
    }
}

pub(super) async fn issue(state: &State, caller: Caller, request: &Request) -> Result<Value, Error> {
    let key = request.required("key")?;
    let s3_target = request.parameter("bucket").map(|_| gateway::target(request)).transpose()?;
    if let Some(target) = &s3_target {
        s3::successful(Session::open(state, &caller, request).await?.send(Method::HEAD, target).await?).await?;
    } else {
        caller.connect(state).await?.stat(&key).await?.ok_or_else(deleted)?;
    }
    let mut random = [0; 16];
    let read = File::open("/dev/urandom").and_then(|mut file| file.read_exact(&mut random));
    read.map_err(|error| Error::unavailable(format!("cannot read /dev/urandom: {error}")))?;
    let token = format!("{:032x}", u128::from_le_bytes(random));
    let mut tickets = state.console.tickets.0.borrow_mut();
    tickets.push_front(Ticket { token: Secret::new(&token), expires: Clock.now() + VALID_FOR, caller, key, s3_target });
    tickets.truncate(TICKETS_MAX);
    Ok(json!({"url": format!("download?ticket={token}")}))
}

/// Sends the value as an attachment, whatever its type, so that the browser never renders it. An error closes the connection.
pub(super) async fn send(state: &State, request: &Request) -> Result<Response, Error> {
    let ticket = state.console.tickets.take(&Secret::new(request.required("ticket")?));
    let Ticket { caller, key, s3_target, .. } =
        ticket.ok_or(Error::new(StatusCode::FORBIDDEN, "this link is used or expired. Start the download again"))?;
    let name = key.rsplit('/').find(|part| !part.is_empty()).unwrap_or("object");
    if let Some(target) = s3_target {
        let found = Session::open(state, &caller, request).await?.send(Method::GET, &target).await?;
        let (head, body) = s3::successful(found).await?.into_parts();
        let mut response = http::attachment(name, body.into_data_stream());
        if let Some(size) = head.headers.get("content-length") {
            response.headers_mut().insert("content-length", size.clone());
        }
        return Ok(response);
    }
    let reader = caller.connect(state).await?.reader(&key, ..).await?.ok_or_else(deleted)?;
    let size = reader.info().size;
    let pieces = stream::try_unfold(reader, async |mut reader| {
        Ok::<_, ClientError>(reader.next_to_forward().await?.map(|bytes| (bytes, reader)))
    });
    let mut response = http::attachment(name, pieces);
    response.headers_mut().insert("content-length", size.into());
    Ok(response)
}

fn deleted() -> Error {
    Error::new(StatusCode::NOT_FOUND, "the object has been deleted")
}
