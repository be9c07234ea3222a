//! Tests that a client calls a write "not applied" only if it knows that of every attempt.

use std::time::Duration;

use bytes::Bytes;
use star::{BlockingClient, ClientError, Condition, Options, StarClient, WriteOptions};
use star_core::{ErrorCode, Version, message::ResponseBody};
use star_test_support::time_limit;

use crate::mock_server::{Answers, DISCONNECT, MockServer, SILENCE, client, client_with_timeout};

const TIMEOUT: Duration = Duration::from_secs(4);

/// A value of this size gets a connection of its own.
const LARGE_BYTES: usize = 1 << 20;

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

/// Returns how often the text of an error says that the write may have been applied.
fn warnings(error: &ClientError) -> usize {
    error.to_string().matches("may have been applied").count()
}

#[tokio::test]
async fn an_unavailable_server_does_not_hide_an_attempt_without_a_result() {
    fn after_disconnect(before: usize, code: ErrorCode) -> ResponseBody {
        if before == 0 { DISCONNECT } else { ResponseBody::error(code, "the reason") }
    }
    let errors = tokio::join!(
        failed_set(|_, _, before| after_disconnect(before, ErrorCode::NoLease)),
        failed_set(|_, _, before| after_disconnect(before, ErrorCode::NotServing)),
        failed_set(|_, _, before| after_disconnect(before, ErrorCode::Stopping)),
    );
    for error in <[_; 3]>::from(errors) {
        assert_eq!(warnings(&error), 1, "{error}");
    }
}

#[tokio::test]
async fn a_timeout_of_the_last_attempt_keeps_the_reason_and_the_unknown_outcome() {
    let (unfinished, no_lease, not_serving) = tokio::join!(
        failed_set(|_, _, before| if before == 0 {
            ResponseBody::error(ErrorCode::Unfinished, "the reason")
        } else {
            SILENCE
        }),
        failed_set(|_, _, before| if before == 0 { refusal(ErrorCode::NoLease) } else { SILENCE }),
        failed_set(|_, _, before| if before == 0 { refusal(ErrorCode::NotServing) } else { SILENCE }),
    );
    assert_unknown(&unfinished);
    for (error, code) in [(no_lease, ErrorCode::NoLease), (not_serving, ErrorCode::NotServing)] {
        assert!(error.has_code(code) && error.to_string().starts_with(&format!("{code}: the reason")), "{error}");
        assert_eq!(warnings(&error), 1, "{error}");
    }
}

#[tokio::test]
async fn a_stopped_server_does_not_hide_the_reason_of_another() {
    let refusing = MockServer::start(|_, _, _| refusal(ErrorCode::Overloaded)).await;
    let mut stopped = MockServer::start(|_, _, _| SILENCE).await;
    stopped.stop().await;
    let options = Options { give_up_after: TIMEOUT, only_given: true, ..Options::default() };
    let client = StarClient::connect(&[refusing.addr, stopped.addr], options).await.unwrap();
    let mut writes = tokio::task::JoinSet::new();
    for client in vec![client; 8] {
        writes.spawn(async move { client.set("k", "v").await.unwrap_err() });
    }
    for error in writes.join_all().await {
        assert!(error.to_string().ends_with("the reason"), "{error}");
    }
}

#[tokio::test]
async fn an_unreachable_server_warns_only_of_a_write_that_was_sent() {
    let mut server = MockServer::start(|_, _, _| SILENCE).await;
    let options = Options { give_up_after: TIMEOUT, ..Options::one_server() };
    let client = StarClient::connect(std::slice::from_ref(&server.addr), options).await.unwrap();
    let stop_after_request = async {
        while server.asked.lock().unwrap().is_empty() {
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
        server.stop().await;
    };
    let sent = tokio::join!(client.set("k", "v"), stop_after_request).0.unwrap_err();
    assert_eq!(warnings(&sent), 1, "{sent}");
    let unsent = client.set("k", "v").await.unwrap_err();
    assert!(!unsent.to_string().contains("earlier attempt"), "{unsent}");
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

/// Closes all connections, as a restart does.
async fn restart(server: &MockServer) {
    server.close_connections().await;
    tokio::time::sleep(Duration::from_millis(100)).await;
}

fn patient_options() -> Options {
    let mut options = Options { give_up_after: time_limit(), ..Options::one_server() };
    options.network.request_timeout = time_limit();
    options.network.pool_size = 1;
    options
}

#[tokio::test]
async fn a_write_is_not_sent_on_a_connection_that_the_server_has_closed() {
    let server = MockServer::start(|_, _, _| refusal(ErrorCode::NoSpace)).await;
    let client = StarClient::connect(std::slice::from_ref(&server.addr), patient_options()).await.unwrap();
    for bytes in [1, 1, LARGE_BYTES, LARGE_BYTES] {
        let error = client.set("k", vec![0; bytes]).await.unwrap_err();
        assert_eq!(error.to_string(), "NO_SPACE: the write was not applied: the reason", "{bytes} bytes");
        restart(&server).await;
    }
}

#[tokio::test]
async fn a_blocking_client_notices_a_connection_that_was_closed_between_its_calls() {
    let server = MockServer::start(|_, _, _| refusal(ErrorCode::NoSpace)).await;
    let calls = move || {
        let client = BlockingClient::connect(std::slice::from_ref(&server.addr), patient_options()).unwrap();
        for bytes in [1, 1, LARGE_BYTES, LARGE_BYTES] {
            let error = client.set("k", vec![0; bytes]).unwrap_err();
            assert_eq!(error.to_string(), "NO_SPACE: the write was not applied: the reason", "{bytes} bytes");
            tokio::runtime::Handle::current().block_on(restart(&server));
        }
    };
    tokio::task::spawn_blocking(calls).await.unwrap();
}

#[tokio::test]
async fn large_writes_reuse_an_open_connection() {
    let server = MockServer::start(|_, _, _| ResponseBody::Written { version: Version(1) }).await;
    let client = StarClient::connect(std::slice::from_ref(&server.addr), patient_options()).await.unwrap();
    for _ in 0..5 {
        client.set("k", vec![0; LARGE_BYTES]).await.unwrap();
    }
    assert_eq!(server.close_connections().await, 2, "one for the status, and one for the writes");
}
