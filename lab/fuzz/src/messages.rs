//! Messages between clients and servers, in both codecs, and the trailers of objects.

use bytes::Bytes;
use star_core::{
    ErrorCode, Key, Version,
    message::{
        Asked, Fault, JsonMessage, Local, ObjectResponse, Request, RequestBody, Response, ResponseBody, Wire,
        from_postcard, json,
    },
    object::{ByteRange, ChunkRanges, NewTrailer, ObjectInfo, Run, RunId, Trailer},
    server::Hello,
    store::Encoding,
};

use crate::{
    check::{self, postcard_of, seed},
    parts,
};

/// Decodes a header and a tail, and checks that the message survives a round trip.
pub(crate) fn wire<M: Wire + PartialEq>(header: &[u8], tail: &[u8]) -> Option<M> {
    let message = M::decode(header, Bytes::copy_from_slice(tail)).ok()?;
    let mut header = Vec::new();
    message.encode_header(&mut header);
    assert_eq!(M::decode(&header, message.tail().clone()).as_ref(), Ok(&message));
    Some(message)
}

pub(crate) fn input_of(message: &impl Wire) -> Vec<u8> {
    let mut header = Vec::new();
    message.encode_header(&mut header);
    parts::join([&header[..], message.tail()])
}

/// Decodes a header and a tail as each kind of compact message.
pub(crate) fn compact(input: &[u8]) -> bool {
    let (header, tail) = parts::first(input);
    let tail = tail.unwrap_or_default();
    let request = wire::<Request>(header, tail).map(|request| request.body);
    assert_eq!(request, from_postcard(header).ok(), "the fast path for a SET agrees with postcard");
    let is_other = wire::<Local>(header, tail).is_some() | wire::<Fault>(header, tail).is_some();
    request.is_some() | is_other | wire::<Response>(header, tail).is_some() | check::postcard::<Hello>(header).is_some()
}

/// Returns one request of each kind that the manual shows, and the kinds that only the compact codec has.
pub(crate) fn requests() -> Vec<Request> {
    let of_manual = json_seeds().into_iter().filter_map(|text| match json::asked(&text) {
        Ok(Asked::Request(request)) => Some(request),
        _ => None,
    });
    let id = r#""request_id":{"Counted":{"client":{"born":5,"draw":6},"number":7,"behind":1}}"#;
    let options = r#""options":{"encoding":"Raw","attributes":{"metadata":{}},"expiry":"Never","uses_reserve":false,
        "follows_bucket_rules":false}"#;
    let runs = r#""runs":[{"id":9,"bytes":5,"chunk_bytes":5}]"#;
    let compact = [
        (format!(r#"{{"Set":{{"key":"k","encoding":"Raw","condition":"Always",{id}}}}}"#), "value"),
        (format!(r#"{{"Object":{{"Hold":{{"key":"k","hold":8,"runs":[9],"uses_reserve":true,{id}}}}}}}"#), ""),
        (r#"{"List":{"within":["a/","k"],"prefix":"","delimiter":"/","limit":5,"stars":[]}}"#.to_owned(), ""),
        (r#"{"Object":{"PutChunk":{"key":"k","run":9,"index":0,"request_id":"Unnamed"}}}"#.to_owned(), "value"),
        (
            format!(
                r#"{{"Object":{{"Put":{{"key":"k",{options},{runs},"condition":"Always","request_id":"Unnamed"}}}}}}"#
            ),
            "",
        ),
        (r#"{"Object":{"ReadChunk":{"key":"k","run":9,"index":0,"range":{"offset":1,"length":2}}}}"#.to_owned(), ""),
        (r#"{"Object":{"Read":{"key":"k","part":{"BytesOrRuns":{"length":2}}}}}"#.to_owned(), ""),
    ];
    let compact = compact.into_iter().map(|(body, value)| {
        Request::decode(&seed::<RequestBody>(&body), Bytes::from_static(value.as_bytes())).expect("the seed is valid")
    });
    of_manual.chain(compact).collect()
}

pub(crate) fn compact_seeds() -> Vec<Vec<u8>> {
    let mut seeds: Vec<_> = requests().iter().map(input_of).collect();
    seeds.extend([
        seed::<ResponseBody>(r#"{"Many":[{"body":{"Value":{"version":1,"encoding":"Raw"}},"value_bytes":1}]}"#),
        seed::<ResponseBody>(r#"{"Keys":{"keys":["a","b"],"more":true}}"#),
        seed::<ResponseBody>(
            r#"{"Changes":{"changes":[{"key":"a","version":1,"time_ms":2,"seq":3,"s3_entry":"e"}],"missed":[0],
                "next":{"cluster":1,"positions":[{"star":0,"history":1,"seq":3}]}}}"#,
        ),
        seed::<ResponseBody>(
            r#"{"Object":{"Feeds":[{"name":"f","config":{"prefixes":["a"],"age_ms_max":1,"bytes_max":2},"pending":1,
                "pending_bytes":2,"lag_ms":3,"used_percent":4,"has_gap":true}]}}"#,
        ),
        postcard_of(&ResponseBody::error(ErrorCode::NoLease, "no lease")),
        postcard_of(&ResponseBody::from(ObjectResponse::Runs(info(), runs()))),
        postcard_of(&Local::Create { key: Key::new("k"), encoding: Encoding::Raw, value_bytes: 1 << 20, lock: 1 }),
        seed::<Local>(
            r#"{"Watch":{"prefix":"a","feed":{"name":"f"},"after":{"cluster":1,"positions":[{"star":0,"history":1,"seq":3}]},
                "stars":[0],"limit":5,"wait_ms":9}}"#,
        ),
        postcard_of(&Fault::FailLink { server: "a".into() }),
        seed::<Hello>(r#"{"cluster":"c","to":1,"server":2,"incarnation":3}"#),
    ]);
    seeds
}

/// A JSON request must have a compact form, and any stored value must give a valid JSON response.
pub(crate) fn json(input: &[u8]) -> bool {
    drop(JsonMessage::decode(input));
    let mut response = Vec::new();
    json::response(&ResponseBody::Value { version: Version(1), encoding: Encoding::Json }, input, &mut response);
    serde_json::from_slice::<serde::de::IgnoredAny>(&response[8..]).expect("a response is JSON");
    let asked = json::asked(input);
    if let Ok(Asked::Request(request)) = &asked {
        assert_eq!(wire(&postcard_of(&request.body), &request.value).as_ref(), Some(request));
    }
    asked.is_ok()
}

pub(crate) fn json_seeds() -> Vec<Vec<u8>> {
    let rows = include_str!("../../../docs/use/json.md").lines().filter(|line| line.starts_with("| `{\"type\""));
    rows.filter_map(|row| row.split('`').nth(1)).map(Into::into).collect()
}

pub(crate) fn trailer(input: &[u8]) -> bool {
    let Some((data, trailer)) = Trailer::split(input) else { return false };
    let info = trailer.info(Version(1));
    let runs = trailer.runs();
    let encoded = NewTrailer::new(info.clone(), runs.clone()).append_to(data);
    let (same_data, again) = Trailer::split(&encoded).expect("the trailer is valid");
    assert_eq!((same_data, &again.info(Version(1)), &again.runs()), (data, &info, &runs));
    for range in [ByteRange::from(..), ByteRange::last(10)] {
        for chunk in ChunkRanges::new(runs.clone(), range.within(info.size)).take(16) {
            assert!(!chunk.range.is_empty() && chunk.range.end <= chunk.chunk_bytes);
        }
    }
    true
}

pub(crate) fn trailer_seeds() -> Vec<Vec<u8>> {
    vec![NewTrailer::new(info(), runs()).append_to(&[]), NewTrailer::new(info(), Vec::new()).append_to(b"value")]
}

/// Returns the metadata of an object of five bytes.
pub(crate) fn info() -> ObjectInfo {
    let mut info = ObjectInfo::plain(Version(3), 5, Encoding::Raw);
    info.modified_ms = Some(1 << 40);
    info.expires_ms = Some(1 << 50);
    info.attributes.content_type = Some("text/plain".into());
    info.attributes.metadata.insert("owner".into(), "me".into());
    info
}

pub(crate) fn runs() -> Vec<Run> {
    vec![Run::new(RunId::from(1), 3, 2), Run::new(RunId::from(2), 2, 2)]
}
