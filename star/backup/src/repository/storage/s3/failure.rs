//! Decides which failed requests are repeated, and explains the others.

use std::{cell::Cell, time::Duration};

use star_core::{Clock, Time};
use star_s3::remote::{FailedAttempt, RequestError};

/// Enough for a restart of the server. It is below the time after which a prune takes a silent backup for abandoned.
const RETRY_PERIOD: Duration = Duration::from_secs(300);
/// A server gives this error for a damaged object, too.
const INTERNAL_ERRORS_MAX: u32 = 8;
/// How long a request fails before that is reported, and the least time between two reports.
const REPORT_AFTER: Duration = Duration::from_secs(3);
const REPORT_EVERY: Duration = Duration::from_secs(60);

/// Returns whether the server's disks or the bucket's quota are exhausted. Servers have no common code for that.
fn is_full(error: &RequestError) -> bool {
    let RequestError::Refused { status, code, message } = error else { return false };
    let names_quota = [code, message].iter().any(|text| text.to_ascii_lowercase().contains("quota"));
    // Star's gateway responds with `SlowDown`, and names the cause in the message.
    *status == 507
        || code == "XMinioStorageFull"
        || message.contains("NO_SPACE")
        || [400, 403].contains(status) && names_quota
}

/// Returns the rule for retries. It tells `on_wait` why the repository at `location` is slow.
pub(super) fn retry_rule(location: String, on_wait: fn(&str)) -> impl Fn(&FailedAttempt<'_>) -> bool {
    let reported = Cell::new(None::<Time>);
    move |attempt| {
        let retries = may_retry(attempt);
        let is_due = reported.get().is_none_or(|last| Clock.now().since(last) >= REPORT_EVERY);
        if retries && attempt.elapsed >= REPORT_AFTER && is_due {
            reported.set(Some(Clock.now()));
            let seconds = RETRY_PERIOD.saturating_sub(attempt.elapsed).as_secs();
            on_wait(&format!("waiting up to {seconds} s for {location}: {}", explain(attempt.error)));
        }
        retries
    }
}

fn may_retry(attempt: &FailedAttempt<'_>) -> bool {
    let error = attempt.error;
    // Proxies use 520 and above if they cannot reach the server.
    let is_transient = error.is_transient()
        || matches!(
            error.refusal(),
            (520.., _) | (_, "OperationAborted" | "ConditionalRequestConflict" | "IncompleteBody")
        );
    let has_time = if attempt.has_responded { attempt.elapsed < RETRY_PERIOD } else { attempt.number == 1 };
    let seems_lasting = error.refusal() == (500, "InternalError") && attempt.number >= INTERNAL_ERRORS_MAX;
    is_transient && has_time && !is_full(error) && !seems_lasting
}

fn advice(error: &RequestError) -> &'static str {
    match error.refusal() {
        _ if is_full(error) => "The target is full: add space, raise the quota, or remove runs with `star repo prune`",
        (_, "InvalidAccessKeyId" | "SignatureDoesNotMatch") => "Check AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY",
        (_, "ExpiredToken" | "InvalidToken" | "InvalidTokenId") => {
            "Check AWS_SESSION_TOKEN, or get a new temporary key"
        }
        (_, "RequestTimeTooSkewed") => "Correct the clock of this machine or of the server",
        (_, "NoSuchBucket") => "Check the bucket's name, or create a repository with `star repo init`",
        (_, "AuthorizationHeaderMalformed") | (301 | 307, _) => "Check the URL and AWS_REGION",
        (500.., _) => "Check the server, and run the command again",
        (_, "") => "Check the URL, its port, and whether the server uses HTTP or HTTPS",
        (403, _) => {
            "Check the key and its rights. A backup lists, reads and adds objects, and a prune also deletes them"
        }
        _ => "Check the URL and the bucket's settings",
    }
}

/// Returns the cause and the next step.
pub(super) fn explain(error: &RequestError) -> String {
    match error {
        RequestError::InvalidUrl => {
            "its URL must be http://HOST[:PORT]/BUCKET[/PREFIX] or https://HOST[:PORT]/BUCKET[/PREFIX], without a key or a query"
                .to_owned()
        }
        RequestError::InvalidCredentials => {
            "AWS_ACCESS_KEY_ID, AWS_SESSION_TOKEN or AWS_REGION has characters that a header cannot have".to_owned()
        }
        RequestError::Certificates { path, reason } => {
            format!("cannot read certificates from {}: {reason}. Check --repo-ca-cert and AWS_CA_BUNDLE", path.display())
        }
        RequestError::Unreachable { address, reason } => {
            format!("cannot connect to {address}: {reason}. Check the URL, and that the server runs")
        }
        RequestError::Tls(reason) => {
            format!("TLS failed: {reason}. Check that the server uses HTTPS, and name a private CA with --repo-ca-cert")
        }
        RequestError::Interrupted(reason) => {
            format!("the connection failed: {reason}. Check the network, and whether the server uses HTTP or HTTPS")
        }
        RequestError::Refused { status, code, message } => {
            let texts = [code.as_str(), message.trim_end_matches('.')].into_iter().filter(|text| !text.is_empty());
            let detail: String = texts.flat_map(|text| [": ", text]).collect();
            format!("the server responded with status {status}{detail}. {}", advice(error))
        }
        RequestError::Invalid(reason) => format!("the response is not that of an S3 server: {reason}"),
    }
}
