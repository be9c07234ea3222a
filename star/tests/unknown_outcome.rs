//! Tests that a client calls a write "not applied" only if it knows that of every attempt.

use std::time::Duration;

use bytes::Bytes;
use star::{ClientError, Condition, WriteOptions};
use star_core::{ErrorCode, Version, message::ResponseBody};

use crate::mock_server::{Answers, DISCONNECT, SILENCE, client, client_with_timeout};

const TIMEOUT: Duration = Duration::from_secs(4);

fn refusal(code: ErrorCode) -> ResponseBody {
    ResponseBody::error(code, "the write was not applied: the reason")
}

fn assert_unknown(error: &ClientError) {
    let text = error.to_string();
    assert!(error.has_code(ErrorCode::Unfinished), "{text}");
    assert!(text.ends_with("the reason") && !text.contains("was not applied"), "{text}");
}

async fn failed_set(answers: Answers) -> ClientError {
    client_with_timeout(answers, TIMEOUT).await.0.set("k", "v").await.unwrap_err()
}

#[tokio::test]
async fn overload_after_an_attempt_without_a_result_leaves_the_outcome_unknown() {
    let errors = tokio::join!(
        failed_set(|_, _, before| if before == 0 { DISCONNECT } else { refusal(ErrorCode::Overloaded) }),
        failed_set(|_, _, before| refusal(if before == 0 { ErrorCode::Unfinished } else { ErrorCode::Overloaded })),
        failed_set(|_, _, before| if before == 0 { refusal(ErrorCode::Overloaded) } else { SILENCE }),
    );
    <[_; 3]>::from(errors).iter().for_each(assert_unknown);
}

/// `put` repeats a write under a new request id after `NO_SPACE`, which would apply this one twice.
#[tokio::test]
async fn no_space_after_a_broken_connection_does_not_lead_to_a_second_write() {
    let (client, asked) = client(|_, _, before| match before {
        0 => DISCONNECT,
        1 => refusal(ErrorCode::NoSpace),
        _ => ResponseBody::Written { version: Version(2) },
    })
    .await;
    assert_unknown(&client.put("k", "v", WriteOptions::default(), Condition::Always).await.unwrap_err());
    let asked = asked.lock().unwrap();
    assert!(asked.len() == 2 && asked[0] == asked[1], "{asked:?}");
}

#[tokio::test]
async fn a_write_whose_attempts_were_all_refused_is_not_applied() {
    let (client, _) =
        client(|_, _, before| refusal(if before < 3 { ErrorCode::Overloaded } else { ErrorCode::NoSpace })).await;
    let error = client.set("k", "v").await.unwrap_err();
    assert_eq!(error.to_string(), "NO_SPACE: the write was not applied: the reason");
}

#[tokio::test]
async fn a_batch_that_is_refused_in_part_is_not_called_unapplied() {
    let (client, _) = client(|_, part, _| match part {
        0 => ResponseBody::Written { version: Version(1) },
        _ => refusal(ErrorCode::NoSpace),
    })
    .await;
    let error = client.set_many(&[("a", Bytes::new()), ("b", Bytes::new())]).await.unwrap_err();
    assert_eq!(error.to_string(), "NO_SPACE: some keys may have been written, but one was refused: the reason");
}

#[tokio::test]
async fn a_batch_with_an_unknown_outcome_is_not_called_atomic() {
    let (client, _) = client(|_, _, before| match before {
        0 => refusal(ErrorCode::Overloaded),
        1 => DISCONNECT,
        _ => refusal(ErrorCode::NoSpace),
    })
    .await;
    let error = client.set_many(&[("a", Bytes::new())]).await.unwrap_err();
    assert_unknown(&error);
    assert!(error.to_string().starts_with("UNFINISHED: some keys may have been written: "), "{error}");
}
