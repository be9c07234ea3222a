//! What the logs say about one request. It is logged when it is dropped, so also if the request is cancelled.

use std::{net::IpAddr, sync::Arc};

use hyper::{Method, StatusCode};
use serde::Serialize;
use star_core::Time;

use super::{AccessLog, audit, line};
use crate::{AccessKey, error::Code};

/// The error of a response that was not sent completely. It is none of S3's codes.
const CONNECTION_CLOSED: &str = "ConnectionClosed";

#[derive(Default)]
pub(super) enum Caller {
    #[default]
    Anonymous,
    Verified(Arc<AccessKey>),
    /// Authentication has failed. It has the key that the request names, if that exists.
    Refused(Option<Arc<AccessKey>>),
}

/// One object of a `DeleteObjects`.
#[derive(Serialize)]
pub(super) struct Deletion {
    pub(super) key: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) version_id: Option<String>,
    /// `Deleted`, an error code, or `Unknown` if the request was cancelled.
    pub(super) result: String,
    /// The id of the delete marker that was added or removed.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) delete_marker_id: Option<String>,
}

/// What only the access log needs.
#[derive(Default)]
pub(super) struct Details {
    pub(super) user_agent: Option<String>,
    pub(super) version_id: Option<String>,
    pub(super) is_delete_marker: bool,
    pub(super) copy_source: Option<String>,
    pub(super) copy_source_version_id: Option<String>,
    pub(super) issued_key: Option<String>,
    pub(super) deletions: Vec<Deletion>,
    /// `None` if the request was cancelled.
    pub(super) bytes_in: Option<u64>,
    pub(super) bytes_out: u64,
    /// The length of a streamed body, if the response announces it.
    pub(super) content_length: Option<u64>,
    /// The code of an error document in a response with status 200.
    pub(super) late_error: Option<String>,
    /// Whether the connection has taken the response's last byte.
    pub(super) is_complete: bool,
    /// Whether the connection's buffer may still have some of the response.
    pub(super) awaits_flush: bool,
}

#[derive(Default)]
pub(super) struct Entry {
    pub(super) log: Option<Arc<AccessLog>>,
    pub(super) id: u64,
    pub(super) start: Time,
    pub(super) method: Method,
    pub(super) address: Option<IpAddr>,
    pub(super) caller: Caller,
    pub(super) operation: &'static str,
    pub(super) bucket: String,
    pub(super) key: String,
    /// Whether a success creates, deletes or configures the bucket.
    pub(super) changes_bucket: bool,
    pub(super) bypasses_governance: bool,
    /// Whether a `DeleteObjects` was denied for one of its objects.
    pub(super) has_denied_object: bool,
    /// `None` until there is a response.
    pub(super) status: Option<StatusCode>,
    pub(super) code: Option<Code>,
    pub(super) details: Details,
}

impl Entry {
    /// Returns the caller's key. For a temporary key, it has the issuer's id.
    pub(super) fn signer(&self) -> Option<&AccessKey> {
        match &self.caller {
            Caller::Anonymous => None,
            Caller::Verified(key) => Some(key.as_ref()),
            Caller::Refused(key) => key.as_deref(),
        }
    }

    /// Returns the id with which the request is signed.
    pub(super) fn access_key(&self) -> Option<&str> {
        self.signer().map(|key| key.session.as_ref().map_or(&key.id, |session| &session.id).as_str())
    }

    pub(super) fn issuer(&self) -> Option<&str> {
        self.signer().filter(|key| key.session.is_some()).map(|key| key.id.as_str())
    }

    /// Returns whether the request is signed with the older of two secrets, or with a temporary key from that one.
    pub(super) fn has_old_secret(&self) -> bool {
        matches!(&self.caller, Caller::Verified(key) if key.is_old)
    }

    /// Returns why the operation has failed, or has no known result.
    pub(super) fn failure(&self) -> Option<String> {
        let cancelled = || self.status.is_none().then(|| CONNECTION_CLOSED.to_owned());
        self.code.map(|code| format!("{code:?}")).or_else(cancelled)
    }

    /// Like [`Self::failure`], and also returns what has failed after the response's headers.
    pub(super) fn error(&self) -> Option<String> {
        let Details { late_error, is_complete, awaits_flush, .. } = &self.details;
        let cut_off = || (!is_complete || *awaits_flush).then(|| CONNECTION_CLOSED.to_owned());
        self.failure().or_else(|| late_error.clone()).or_else(cut_off)
    }

    /// Removes a query from the names of a failed request. A presigned URL that was encoded twice has its signature there.
    pub(super) fn hide_queries(&mut self) {
        if hide_query(&mut self.bucket) {
            // The query has slashes, so the key is its second part.
            self.key.clear();
        }
        hide_query(&mut self.key);
        if let Some(source) = &mut self.details.copy_source {
            hide_query(source);
        }
    }
}

/// Returns whether the name had a query.
fn hide_query(name: &mut String) -> bool {
    let start = |separator: char, follower: &str| name.find(separator).filter(|at| name[*at..].contains(follower));
    // Some clients append the first parameter with `&`.
    let found = start('?', "=").or_else(|| start('&', "X-Amz-")).or_else(|| start('&', "Signature="));
    let Some(at) = found else { return false };
    name.replace_range(at.., "?…");
    true
}

impl Drop for Entry {
    fn drop(&mut self) {
        audit::log(self);
        if let Some(log) = &self.log {
            log.push(&line::of_request(self));
        }
    }
}
