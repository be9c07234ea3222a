//! Requests with many keys. One server is asked for all of them; a part that it refuses for a passing reason, mostly since
//! it does not serve the part's star, is sent again by itself, to a server that does.

use std::sync::Arc;

use bytes::Bytes;
use star_core::{
    Clock, ErrorCode, Failure, Key, KeyRef, RequestId, Version,
    admission::{PARTS_MAX, refuse_key},
    message::{BatchAction, ManyEntry, Request, RequestBody, Response, ResponseBody, SetEntry},
    network::NetworkError,
    store::Encoding,
};

use crate::{ClientError, Object, mapped::MappedRead, object, router::Router};

/// [`read_leading`] stops copying from a mapped store at this many bytes.
const LEADING_BYTES: usize = 1 << 20;
/// The default of `[limits] key_bytes_max`.
const USUAL_KEY_BYTES_MAX: usize = 1 << 10;

/// Reads as many of the first keys as fit into one response, or into [`LEADING_BYTES`] from a mapped store.
pub(super) async fn read_leading(router: &Arc<Router>, keys: &[&str]) -> Result<Vec<Option<Object>>, ClientError> {
    let (mut found, mut bytes) = (Vec::new(), 0);
    for key in keys {
        let MappedRead::Answer(object) = router.servers().read_mapped_value(KeyRef::new(key)) else { break };
        bytes += object.as_ref().map_or(0, |object| object.value.len());
        found.push(object);
        if bytes >= LEADING_BYTES {
            break;
        }
    }
    if found.is_empty() && keys.len() > 1 {
        let keys = keys.iter().take(PARTS_MAX).map(|key| Key::new(*key)).collect();
        let deadline = Clock.now() + router.options().give_up_after;
        match router.call_whole(&RequestBody::GetMany { keys }.into(), deadline).await.0 {
            Ok(answer) => found.extend(split(answer)?.into_iter().map_while(|part| object(part).ok())),
            Err(ClientError::Refused(_) | ClientError::Network(NetworkError::AnswerTooLarge { .. })) => {}
            Err(error) => return Err(error),
        }
    }
    if let (true, Some(first)) = (found.is_empty(), keys.first()) {
        found.push(object(router.get_unless_large(Key::new(*first)).await?)?);
    }
    Ok(found)
}

/// Returns the longest key that the default limit refuses. Fails for a key that no limit allows.
pub(super) fn longest_doubtful_key(keys: &[&str]) -> Result<Option<Key>, ClientError> {
    let mut longest: Option<Key> = None;
    for key in keys.iter().map(|key| Key::new(*key)).filter(|key| refuse_key(key, USUAL_KEY_BYTES_MAX).is_some()) {
        if let Some(ResponseBody::Error(failure)) = refuse_key(&key, usize::MAX) {
            return Err(ClientError::Refused(failure));
        }
        longest = longest.into_iter().chain([key]).max_by_key(|key| key.as_str().len());
    }
    Ok(longest)
}

/// Writes objects in one request, and returns their versions.
pub(super) async fn write(
    router: &Arc<Router>,
    objects: &[(&str, Bytes)],
    action: BatchAction,
    encoding: Encoding,
) -> Result<Vec<Version>, ClientError> {
    let mut value = Vec::with_capacity(objects.iter().map(|(_, value)| value.len()).sum());
    let mut entries = Vec::with_capacity(objects.len());
    for (key, bytes) in objects {
        let value_bytes = u32::try_from(bytes.len()).map_err(|_| ClientError::unexpected("a value over 4 GiB"))?;
        entries.push(SetEntry { key: Key::new(*key), encoding, value_bytes, born: 0 });
        value.extend_from_slice(bytes);
    }
    let body = RequestBody::SetMany { entries, request_id: RequestId::Unnamed, action };
    let results = split(router.call(Request { body, value: value.into() }).await.map_err(ClientError::for_batch)?)?;
    let version = |result: Response| match result.body {
        ResponseBody::Written { version } => Ok(version),
        ResponseBody::Error(failure) => Err(ClientError::Refused(failure).for_batch()),
        other => Err(ClientError::unexpected(&other)),
    };
    results.into_iter().map(version).collect()
}

/// Deletes objects in as few requests as possible. Returns for each key whether it had an object, or why it was refused.
pub(super) async fn delete(
    router: &Arc<Router>,
    keys: &[impl AsRef<str>],
    action: &BatchAction,
) -> Result<Vec<Result<bool, ClientError>>, ClientError> {
    let mut results = Vec::with_capacity(keys.len());
    for batch in keys.chunks(PARTS_MAX) {
        let entries = batch.iter().map(|key| SetEntry::without_value(Key::new(key.as_ref()))).collect();
        let body = RequestBody::SetMany { entries, request_id: RequestId::Unnamed, action: action.clone() };
        results.extend(split(router.call(body.into()).await?)?.into_iter().map(|result| match result.body {
            ResponseBody::Written { .. } => Ok(true),
            ResponseBody::NotFound => Ok(false),
            ResponseBody::Error(failure) => Err(ClientError::Refused(failure)),
            other => Err(ClientError::unexpected(&other)),
        }));
    }
    Ok(results)
}

/// The results of a `SetMany` of which some parts are sent again, because their shards have refused the client's id.
#[derive(Default)]
pub(super) struct ResentBatch {
    /// The latest result of each part of the first request. Empty until a part is refused.
    results: Vec<ManyEntry>,
}

impl ResentBatch {
    /// Records a response, and reduces its request to the parts that got `FORGOTTEN`.
    pub(super) fn keep_refused(&mut self, request: &mut Request, response: Response) {
        let (RequestBody::SetMany { entries, .. }, ResponseBody::Many(parts)) = (&mut request.body, response.body)
        else {
            return;
        };
        let mut values = Vec::new();
        let mut refused = parts.iter().map(is_forgotten);
        entries.retain(|entry| {
            let value = request.value.split_to((entry.value_bytes as usize).min(request.value.len()));
            refused.next().is_some_and(|is_refused| is_refused).then(|| values.extend_from_slice(&value)).is_some()
        });
        request.value = values.into();
        self.record(parts);
    }

    /// Returns the response to the first request, given that to the last one.
    pub(super) fn finish(mut self, mut response: Response) -> Response {
        if let ResponseBody::Many(parts) = &mut response.body {
            self.record(std::mem::take(parts));
            *parts = self.results;
        }
        response
    }

    fn record(&mut self, parts: Vec<ManyEntry>) {
        if self.results.is_empty() {
            self.results = parts;
        } else {
            self.results.iter_mut().filter(|result| is_forgotten(result)).zip(parts).for_each(|(old, new)| *old = new);
        }
    }
}

fn is_forgotten(part: &ManyEntry) -> bool {
    matches!(&part.body, ResponseBody::Error(failure) if failure.code == ErrorCode::Forgotten)
}

/// Whether parts of an answer are refusals for a passing reason.
pub(super) fn is_refused_in_part(body: &ResponseBody) -> bool {
    matches!(body, ResponseBody::Many(entries) if passing_refusal(entries).is_some())
}

/// The first refusal for a passing reason among the parts of an answer.
pub(super) fn passing_refusal(entries: &[ManyEntry]) -> Option<Failure> {
    entries.iter().find_map(|entry| passing(&entry.body)).cloned()
}

pub(super) fn passing(body: &ResponseBody) -> Option<&Failure> {
    match body {
        ResponseBody::Error(failure) if failure.code.retry() && failure.code != ErrorCode::NoSpace => Some(failure),
        _ => None,
    }
}

/// Whether these are writes named by a text: what the parts of such a request are called no request of one key may be.
pub(super) fn has_text_id(body: &RequestBody) -> bool {
    matches!(body, RequestBody::SetMany { request_id: RequestId::Text(_), .. })
}

/// The parts of a request with many keys, each as a request of its own.
pub(super) fn singles(request: &Request) -> Vec<Request> {
    let mut rest = request.value.clone();
    match &request.body {
        RequestBody::GetMany { keys } => keys.iter().map(|key| RequestBody::Get { key: key.clone() }.into()).collect(),
        RequestBody::SetMany { entries, request_id, action } => {
            let single = |(entry, index): (&SetEntry, u64)| Request {
                body: action.single(entry.key.clone(), entry.encoding, entry.request_id(request_id, index)),
                value: rest.split_to((entry.value_bytes as usize).min(rest.len())),
            };
            entries.iter().zip(0..).map(single).collect()
        }
        _ => Vec::new(),
    }
}

/// The answers to the parts of a request with many keys.
pub(super) fn split(answer: Response) -> Result<Vec<Response>, ClientError> {
    let ResponseBody::Many(entries) = answer.body else {
        return Err(ClientError::unexpected(&answer.body));
    };
    let mut rest = answer.value;
    let part = |ManyEntry { body, value_bytes }| {
        if value_bytes as usize > rest.len() {
            return Err(ClientError::unexpected("the results are longer than the response"));
        }
        Ok(Response { body, value: rest.split_to(value_bytes as usize) })
    };
    entries.into_iter().map(part).collect()
}

/// The opposite of [`split`].
pub(super) fn joined(answers: Vec<Response>) -> Response {
    let mut value = Vec::with_capacity(answers.iter().map(|answer| answer.value.len()).sum());
    let part = |Response { body, value: own }: Response| {
        value.extend_from_slice(&own);
        ManyEntry { body, value_bytes: own.len() as u32 }
    };
    let entries = answers.into_iter().map(part).collect();
    Response { body: ResponseBody::Many(entries), value: value.into() }
}
