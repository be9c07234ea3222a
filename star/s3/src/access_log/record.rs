//! Collects what the logs say about a request, while it runs.
//!
//! Its line is delayed until the kernel has its whole response. hyper drops a body while its last piece, of several MiB, is unsent.

use std::{
    cell::RefCell,
    io::{self, IoSlice},
    net::IpAddr,
    pin::Pin,
    rc::Rc,
    sync::Arc,
    task::{Context, Poll, ready},
};

use bytes::Bytes;
use futures_util::{StreamExt, stream};
use hyper::{
    HeaderMap, Method, StatusCode,
    header::{CONTENT_LENGTH, USER_AGENT},
};
use star_core::Time;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

use super::{
    AccessLog,
    entry::{Caller, Deletion, Details, Entry},
};
use crate::{
    AccessKey,
    error::{Code, Result},
    http::{Request, Response, text::decode, xml::Element},
    server::metrics::OTHER,
    store::Deleted,
};

/// Every valid name is within these limits.
const KEY_BYTES_MAX: usize = 1024;
const NAME_BYTES_MAX: usize = 128;
const USER_AGENT_BYTES_MAX: usize = 512;

/// A request's entry for the logs. Clones share it, and it is logged when the last one is dropped. The default logs nothing.
#[derive(Clone, Default)]
pub(crate) struct Record(Option<Rc<RefCell<Entry>>>);

impl Record {
    pub(crate) fn new(
        log: Option<Arc<AccessLog>>,
        id: u64,
        start: Time,
        method: Method,
        address: Option<IpAddr>,
    ) -> Self {
        let record = Self(Some(Rc::default()));
        record.update(|entry| {
            entry.log = log;
            entry.id = id;
            entry.start = start;
            entry.method = method;
            entry.address = address;
            entry.operation = OTHER;
        });
        record
    }

    fn update(&self, change: impl FnOnce(&mut Entry)) {
        if let Some(entry) = &self.0 {
            change(&mut entry.borrow_mut());
        }
    }

    /// Does nothing without an access log.
    fn update_details(&self, change: impl FnOnce(&mut Details)) {
        self.update(|entry| {
            if entry.log.is_some() {
                change(&mut entry.details);
            }
        });
    }

    fn has_log(&self) -> bool {
        self.0.as_ref().is_some_and(|entry| entry.borrow().log.is_some())
    }

    /// Keeps the request out of the access log.
    pub(crate) fn omit(&self) {
        self.update(|entry| entry.log = None);
    }

    pub(crate) fn set_user_agent(&self, headers: &HeaderMap) {
        self.update_details(|details| {
            let value = headers.get(USER_AGENT).map(|value| String::from_utf8_lossy(value.as_bytes()));
            details.user_agent = value.map(|text| shorten(&text, USER_AGENT_BYTES_MAX));
        });
    }

    pub(crate) fn set_request(&self, request: &Request, operation: &'static str) {
        let is_on_bucket = request.key.is_empty() && !request.bucket.is_empty();
        self.update(|entry| entry.address = request.client_ip);
        self.set_operation(operation);
        self.set_names(&request.bucket, &request.key);
        self.set_changes_bucket(is_on_bucket && matches!(request.method, Method::PUT | Method::DELETE));
        self.update_details(|details| {
            details.version_id = request.parameter("versionId").map(shorten_name);
            if request.method == Method::PUT
                && let Some(source) = request.header("x-amz-copy-source")
            {
                set_copy_source(details, source);
            }
        });
    }

    pub(crate) fn set_operation(&self, operation: &'static str) {
        self.update(|entry| entry.operation = operation);
    }

    pub(crate) fn set_names(&self, bucket: &str, key: &str) {
        self.update(|entry| {
            entry.bucket = shorten_name(bucket);
            entry.key = shorten(key, KEY_BYTES_MAX);
        });
    }

    pub(crate) fn set_changes_bucket(&self, changes_bucket: bool) {
        self.update(|entry| entry.changes_bucket = changes_bucket);
    }

    pub(crate) fn set_bypasses_governance(&self) {
        self.update(|entry| entry.bypasses_governance = true);
    }

    /// Records the caller's key; `None` for an anonymous request.
    pub(crate) fn set_verified(&self, key: Option<Arc<AccessKey>>) {
        self.update(|entry| entry.caller = key.map_or(Caller::Anonymous, Caller::Verified));
    }

    /// Records a failed authentication, with the key that the request names.
    pub(crate) fn set_refused(&self, claimed: Option<Arc<AccessKey>>) {
        self.update(|entry| entry.caller = Caller::Refused(claimed));
    }

    pub(crate) fn set_issued_key(&self, id: &str) {
        self.update_details(|details| details.issued_key = Some(id.to_owned()));
    }

    /// Adds the next object of a `DeleteObjects`, before anything is deleted.
    pub(crate) fn add_deletion(&self, key: &str, version_id: Option<&str>) {
        self.update_details(|details| {
            details.deletions.push(Deletion {
                key: shorten(key, KEY_BYTES_MAX),
                version_id: version_id.map(shorten_name),
                result: "Unknown".to_owned(),
                delete_marker_id: None,
            });
        });
    }

    /// Records the result for the object at this index of a `DeleteObjects`.
    pub(crate) fn set_deletion_result(&self, index: usize, result: &Result<Deleted>) {
        self.update(|entry| {
            entry.has_denied_object |= result.as_ref().is_err_and(|error| error.code == Code::AccessDenied);
            let Some(deletion) = entry.details.deletions.get_mut(index) else { return };
            match result {
                Ok(Deleted { version_id, is_marker }) => {
                    "Deleted".clone_into(&mut deletion.result);
                    deletion.delete_marker_id = version_id.as_deref().filter(|_| *is_marker).map(shorten_name);
                }
                Err(error) => deletion.result = format!("{:?}", error.code),
            }
        });
    }

    /// Records the result of an operation whose response has no body.
    pub(crate) fn set_result(&self, status: StatusCode, code: Option<Code>) {
        self.update(|entry| {
            entry.status = Some(status);
            entry.code = code;
            entry.details.is_complete = true;
            if code.is_some() {
                entry.hide_queries();
            }
        });
    }

    /// Records a response, and follows its body to the end.
    pub(crate) fn set_response(&self, response: &mut Response, code: Option<Code>, bytes_in: u64) {
        self.set_result(response.status, code);
        if !self.has_log() {
            return;
        }
        let headers = &response.headers;
        let body = &mut response.body;
        self.update(|entry| {
            let details = &mut entry.details;
            if let Some(id) = headers.get("x-amz-version-id").and_then(|id| id.to_str().ok()) {
                details.version_id = Some(shorten_name(id));
            }
            details.is_delete_marker = headers.contains_key("x-amz-delete-marker");
            details.bytes_in = Some(bytes_in);
            details.bytes_out = if entry.method == Method::HEAD { 0 } else { body.first.len() as u64 };
            if body.rest.is_some() {
                details.is_complete = false;
                details.content_length = headers.get(CONTENT_LENGTH).and_then(|text| text.to_str().ok()?.parse().ok());
            }
        });
        body.rest = body.rest.take().map(|mut rest| {
            let record = self.clone();
            let follow = stream::poll_fn(move |context| {
                let piece = ready!(rest.poll_next_unpin(context));
                record.update(|entry| add_piece(entry, piece.as_ref()));
                Poll::Ready(piece)
            });
            follow.boxed_local()
        });
    }
}

/// Records the next piece of a streamed body; `None` is its end.
fn add_piece(entry: &mut Entry, piece: Option<&Result<Bytes>>) {
    let details = &mut entry.details;
    match piece {
        None => details.is_complete = true,
        Some(Err(error)) => details.late_error = Some(format!("{:?}", error.code)),
        Some(Ok(bytes)) => {
            details.bytes_out += bytes.len() as u64;
            // hyper does not poll a body beyond its announced length.
            details.is_complete = details.content_length == Some(details.bytes_out);
            // A slow copy or completion reports its error in the body.
            if entry.method != Method::GET && bytes.starts_with(b"<Error>") {
                let document = Element::parse(bytes).unwrap_or_default();
                details.late_error = Some(document.text_of("Code").unwrap_or("InternalError").to_owned());
            }
        }
    }
}

fn set_copy_source(details: &mut Details, header: &str) {
    let (path, query) = header.rsplit_once("?versionId=").map_or((header, None), |(path, id)| (path, Some(id)));
    let path = decode(path).unwrap_or_else(|_| path.into());
    details.copy_source = Some(shorten(path.trim_start_matches('/'), NAME_BYTES_MAX + KEY_BYTES_MAX));
    details.copy_source_version_id = query.and_then(|query| query.split('&').next()).map(shorten_name);
}

fn shorten(text: &str, bytes_max: usize) -> String {
    if text.len() <= bytes_max {
        text.to_owned()
    } else {
        format!("{}…", &text[..text.floor_char_boundary(bytes_max)])
    }
}

fn shorten_name(text: &str) -> String {
    shorten(text, NAME_BYTES_MAX)
}

/// The records of a connection's responses that are not sent yet. If it is dropped, they are logged as cut off.
#[derive(Default)]
pub(crate) struct Unsent(RefCell<Vec<Record>>);

impl Unsent {
    pub(crate) fn add(&self, record: Record) {
        if record.has_log() {
            record.update_details(|details| details.awaits_flush = true);
            self.0.borrow_mut().push(record);
        }
    }

    /// Wraps the connection's stream. hyper flushes that whenever its own buffer is empty.
    pub(crate) fn watch<S>(&self, stream: S) -> Watched<'_, S> {
        Watched { stream, unsent: self }
    }

    fn remove_complete(&self) {
        self.0.borrow_mut().retain(|record| {
            let mut is_sent = false;
            record.update_details(|details| {
                is_sent = details.is_complete;
                details.awaits_flush = !is_sent;
            });
            !is_sent
        });
    }
}

pub(crate) struct Watched<'a, S> {
    stream: S,
    unsent: &'a Unsent,
}

impl<S: AsyncRead + Unpin> AsyncRead for Watched<'_, S> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_read(context, buffer)
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for Watched<'_, S> {
    fn poll_write(mut self: Pin<&mut Self>, context: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.stream).poll_write(context, bytes)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        slices: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.stream).poll_write_vectored(context, slices)
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        ready!(Pin::new(&mut self.stream).poll_flush(context))?;
        self.unsent.remove_complete();
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(context)
    }
}

#[cfg(test)]
mod tests {
    use std::{fs, time::Duration};

    use http_body_util::BodyExt;
    use serde_json::{Value, json};
    use star_core::{Clock, session::random_number};

    use super::*;

    /// A real gateway takes 10 s or more for each of these cases.
    #[tokio::test(start_paused = true)]
    async fn a_cancelled_request_and_a_late_error_are_no_success() {
        let path = std::env::temp_dir().join(format!("star-access-{}.log", random_number()));
        let log = Arc::new(AccessLog::open(&path).unwrap());
        let begin = || Record::new(Some(Arc::clone(&log)), 1, Clock.now(), Method::POST, None);

        let cancelled = begin();
        cancelled.add_deletion("done", None);
        cancelled.add_deletion("pending", None);
        cancelled.set_deletion_result(0, &Ok(Deleted::default()));
        drop(cancelled);
        for result in [Err(Code::SlowDown.because("late")), Ok(Response::xml(&Element::new("Done")))] {
            let work = async {
                tokio::time::sleep(Duration::from_secs(70)).await;
                result
            };
            let read = async {
                let mut response = Response::default().keep_alive_during(work).await.unwrap();
                begin().set_response(&mut response, None, 0);
                response.body.collect().await.unwrap();
            };
            tokio::task::LocalSet::new().run_until(read).await;
        }
        log.close();

        let text = fs::read_to_string(&path).unwrap();
        fs::remove_file(&path).unwrap();
        let lines: Vec<Value> = text.lines().map(|line| serde_json::from_str(line).unwrap()).collect();
        let results: Value = lines.iter().map(|line| json!([line["status"], line["error"]])).collect();
        assert_eq!(results, json!([[null, "ConnectionClosed"], [200, "SlowDown"], [200, null]]));
        let objects = json!([{"key": "done", "result": "Deleted"}, {"key": "pending", "result": "Unknown"}]);
        assert_eq!(lines[0]["objects"], objects);
    }
}
