//! Rolls a bucket back with the caller's rights. The browser asks for one page of keys after the other.

use serde_json::{Value, json};
use star_s3::rollback::Rollback;

use super::{Error, Request, gateway::Session};

/// The response to the first page has the `began_ms` for the later ones.
pub(super) async fn page(session: &Session, request: &Request) -> Result<Value, Error> {
    let time = |text: String| text.parse::<u64>().map_err(|_| Error::bad_request("the time is not one since 1970"));
    let mut rollback = Rollback::new(
        request.required("bucket")?,
        request.required("prefix")?,
        time(request.required("to_ms")?)?,
        session.service.now_ms().await.map_err(|error| Error::unavailable(error.message()))?,
        request.required("dry_run")? != "false",
    );
    if let Some(text) = request.parameter("began_ms") {
        rollback.began_ms = time(text)?;
    }
    let after = request.parameter("after").unwrap_or_default();
    let page = session.service.roll_back(&session.key, &rollback, &after).await.map_err(|error| {
        if error.is_refusal() { Error::bad_request(error.message()) } else { Error::unavailable(error.message()) }
    })?;
    let mut page = json!(page);
    page["began_ms"] = rollback.began_ms.into();
    Ok(page)
}
