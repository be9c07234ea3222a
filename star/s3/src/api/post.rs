//! Uploads from HTML forms.

use std::rc::Rc;

use hyper::StatusCode;
use star_core::Clock;

use super::{
    Call, elements, headers, inputs,
    put::{self, BODY_BYTES_MAX, Sink},
    tagging,
};
use crate::{
    access_log::Record,
    auth::{
        claim,
        post_policy::{self, Fields},
    },
    body::{
        Digests, Source,
        form::{Decoder, malformed},
    },
    error::{Code, Result, ensure},
    http::{
        Request, Response,
        conditions::Preconditions,
        text::{encode, encode_path},
        xml::Element,
    },
    policy::Action,
    server::Worker,
    store::{Cause, Name, Object, STORED_HEADERS},
};

pub(super) async fn upload(
    worker: &Rc<Worker>,
    mut request: Request,
    source: &mut Source,
    record: &Record,
) -> Result<Response> {
    let mut form = Decoder::new(request.header("content-type").unwrap_or_default())?;
    let length = source.remaining();
    let read_fields = async {
        while !form.read_fields()? {
            form.push(&source.next().await?.ok_or_else(|| malformed("it ends before its file"))?);
        }
        Ok(std::mem::take(&mut form.fields))
    };
    // Nobody is authenticated yet, so single bytes must not keep the connection open.
    let fields = tokio::time::timeout(worker.shared.settings.idle_timeout, read_fields).await;
    let mut fields = fields.unwrap_or_else(|_| Err(Code::RequestTimeout.because("the form's fields took too long")))?;
    let key = fields
        .get("key")
        .ok_or_else(|| Code::InvalidArgument.because("the form needs a field named key before its file"))?;
    let key = key.replacen("${filename}", &form.file_name, 4);
    fields.extend([("key".to_owned(), key.clone()), ("bucket".to_owned(), request.bucket.clone())]);
    record.set_names(&request.bucket, &request.stored_key(&key));
    let keys = &worker.shared.keys;
    let verified = keys.with_current(|keys| post_policy::verify(&fields, keys, Clock.unix_ms())).await;
    let (identity, sizes) = verified.inspect_err(|_| record.set_refused(claim::of_form(&fields, keys)))?;
    record.set_verified(identity.key.clone());
    inputs::check_form(&request, &fields)?;

    // The form's policy is about the key as it was signed, and the bucket's policy about the stored one.
    let key = request.stored_key(&key);
    let location = format!("{}/{}", request.url().trim_end_matches('/'), encode_path(&key));
    // Only the fields are signed. A bucket's policy may compare these two headers.
    let kept = ["referer", "user-agent"].map(|name| Some((name, request.headers.remove(name)?)));
    request.headers.clear();
    for (name, value) in kept.into_iter().flatten() {
        request.headers.insert(name, value);
    }
    for (name, value) in &fields {
        if name == "acl" {
            request.set_header("x-amz-acl", value)?;
        } else if name.starts_with("x-amz-") || name.starts_with("content-") || STORED_HEADERS.contains(&name.as_str())
        {
            request.set_header(name, value)?;
        }
    }
    inputs::check(&request)?;
    let call = Call::new(worker, request, identity, record.clone());
    let target = call.target(Action::PutObject, &call.request.bucket, &key).await?;
    let mut object = headers::new_object(&call.request, &target.bucket, call.store().cluster.time().await?.reached_ms)?;
    if let Some(document) = fields.get("tagging") {
        let document = Element::parse(document.as_bytes())?;
        elements::check("PutObjectTagging", &document)?;
        ensure!(object.meta.labels.tags.is_empty(), InvalidArgument, "the form has both tagging and x-amz-tagging");
        object.meta.labels.tags = tagging::from_xml(&document, tagging::ON_OBJECT_MAX)?;
        object.check_size()?;
    }
    call.authorize_labels(&target, &object.meta.labels)?;

    let digests = Digests::of_request(&call.request, !call.settings().fast_etags, None)?;
    // The length includes the fields.
    let length =
        length.map(|length| if length <= BODY_BYTES_MAX + (1 << 20) { length.min(BODY_BYTES_MAX) } else { length });
    let mut sink = Sink::new(&call, &target.name, length, digests)?;
    loop {
        let bytes = sink.write(&form.read_file()).await?;
        ensure!(bytes <= *sizes.end(), EntityTooLarge, "the form's policy allows at most {} bytes", sizes.end());
        if form.is_complete() {
            ensure!(
                bytes >= *sizes.start(),
                EntityTooSmall,
                "the form's policy demands at least {} bytes",
                sizes.start()
            );
            break;
        }
        form.push(&source.next().await?.ok_or_else(|| malformed("it ends inside its file"))?);
    }
    while !form.read_trailing_fields()? {
        let Some(bytes) = source.next().await? else { break };
        form.push(&bytes);
    }
    let late = form.fields.keys().find(|name| *name == "file" || inputs::is_applied_field(name));
    if let Some(name) = late {
        return Err(malformed(&format!("the field {name:?} follows the file, which must be the last")));
    }
    object.meta.cause = Cause::Post;
    let staged = sink.finish(&[], &mut object).await?;
    let conditions = Preconditions { is_add_only: target.is_add_only, ..Preconditions::default() };
    call.store().objects().put(&target.name, &staged, &mut object, conditions).await?;
    Ok(success(&fields, &target.name, &object, &location))
}

fn success(fields: &Fields, name: &Name, object: &Object, location: &str) -> Response {
    let response = put::written(object).with("location", location);
    let etag = object.quoted_etag();
    let redirect = fields.get("success_action_redirect").or(fields.get("redirect"));
    if let Some(url) = redirect.filter(|url| url.starts_with("http://") || url.starts_with("https://")) {
        let separator = if url.contains('?') { '&' } else { '?' };
        let url = format!("{url}{separator}bucket={}&key={}&etag={}", name.bucket(), encode(name.key()), encode(&etag));
        return Response { status: StatusCode::SEE_OTHER, ..response.with("location", url) };
    }
    match fields.get("success_action_status").map(String::as_str) {
        Some("200") => response,
        Some("201") => {
            let result = Element::new("PostResponse").field("Location", location).field("Bucket", name.bucket());
            let body = Response::xml(&result.field("Key", name.key()).field("ETag", etag)).body;
            Response { status: StatusCode::CREATED, body, ..response.with("content-type", "application/xml") }
        }
        _ => Response { status: StatusCode::NO_CONTENT, ..response },
    }
}
