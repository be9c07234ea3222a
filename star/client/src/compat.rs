//! Compatibility with older servers, which cannot decode newer requests.

use star_core::{
    ErrorCode, Failure,
    compat::Marker,
    message::{ObjectRequest, Request, RequestBody},
};

use crate::ClientError;

/// Turns the error of a server that cannot decode an object request into `DISABLED`.
pub(crate) fn explain_old_server(error: ClientError) -> ClientError {
    match &error {
        ClientError::Refused(Failure { code: ErrorCode::BadRequest, message })
            if Marker::UnknownRequest.is_in(message) =>
        {
            let text = "attributes, expiry and objects in chunks need release 0.1.2 or later on all servers. Upgrade the servers";
            ClientError::refused(ErrorCode::Disabled, text)
        }
        _ => error,
    }
}

/// Keeps `DISABLED` from being reported for a PUT of which an earlier attempt may have been applied, at the end of an upgrade. Its caller
/// would write the object a second time, as a plain value.
pub(crate) fn keep_doubt(request: &Request, error: ClientError) -> ClientError {
    let is_put = matches!(&request.body, RequestBody::Object(object) if matches!(**object, ObjectRequest::Put { .. }));
    if is_put && explain_old_server(error.clone()).has_code(ErrorCode::Disabled) {
        let text = "the write may or may not have been applied: one server did not respond, and another does not accept it yet";
        return ClientError::refused(ErrorCode::Unfinished, text);
    }
    error
}
