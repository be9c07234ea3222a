//! What a client does when the servers have forgotten it: a made-up server answers.

use bytes::Bytes;
use star::ClientError;
use star_core::{ClientId, ErrorCode, Failure, FailureKind, RequestId, StarId, Version, message::ResponseBody};

use crate::mock_server::{Asked, client};

fn forgotten(writes_before: usize) -> ResponseBody {
    let kind = FailureKind::UnknownClient { star: StarId(0), stars: 1, born: 2 + writes_before as u64 };
    ResponseBody::Error(Failure::new(ErrorCode::Forgotten, "as told").with_kind(kind))
}

fn clients(asked: &Asked) -> Vec<ClientId> {
    let ids = asked.lock().unwrap().clone();
    let client = |id: &RequestId| match id {
        RequestId::Counted { client, .. } => *client,
        other => panic!("{other:?}"),
    };
    ids.iter().map(|(id, _)| client(id)).collect()
}

#[tokio::test]
async fn a_write_that_was_sent_once_is_done_as_another_client() {
    let (client, asked) = client(|_, _, before| match before {
        0..3 => forgotten(before),
        _ => ResponseBody::Written { version: Version(7) },
    })
    .await;
    assert_eq!(client.set("k", "v").await, Ok(Version(7)));
    let ids = clients(&asked);
    assert!(ids.is_sorted() && ids[0] < ids[1] && ids[1] < ids[2] && ids[2] < ids[3], "{ids:?}");
    client.set("k", "v").await.expect("a write");
    assert_eq!(clients(&asked)[4], ids[3], "it stays who it is once it is known");
}

#[tokio::test]
async fn a_write_that_may_have_been_done_is_not_sent_as_another() {
    let (client, asked) = client(|_, _, before| match before {
        0 => ResponseBody::error(ErrorCode::Unfinished, "as told"),
        _ => forgotten(before),
    })
    .await;
    let refused = client.set("k", "v").await;
    assert!(
        matches!(&refused, Err(ClientError::Refused(failure)) if failure.code == ErrorCode::Forgotten),
        "{refused:?}"
    );
    let ids = clients(&asked);
    assert!(ids.len() == 2 && ids[0] == ids[1], "{ids:?}");
}

#[tokio::test]
async fn only_the_parts_that_were_refused_are_done_again() {
    let (client, asked) = client(|_, part, before| match before {
        0 if part % 2 == 1 => forgotten(before),
        _ => ResponseBody::Written { version: Version((10 * before + part) as u64) },
    })
    .await;
    let objects: Vec<(&str, Bytes)> = ["a", "b", "c", "d", "e"].map(|key| (key, Bytes::from("value"))).to_vec();
    let versions = client.set_many(&objects).await.expect("the writes");
    assert_eq!(versions, [0, 10, 2, 11, 4].map(Version));
    assert_eq!(asked.lock().unwrap().iter().map(|(_, parts)| *parts).collect::<Vec<_>>(), vec![5, 2]);
}

#[tokio::test]
async fn many_refusals_in_a_row_need_no_stack() {
    let (client, _) = client(|_, part, before| match before {
        0 if part == 1 => ResponseBody::Written { version: Version(1) },
        1 if part == 0 => ResponseBody::Written { version: Version(2) },
        ..3_000 => forgotten(before),
        _ => ResponseBody::Written { version: Version(3) },
    })
    .await;
    let objects = ["a", "b", "c"].map(|key| (key, Bytes::from("value")));
    assert_eq!(client.set_many(&objects).await, Ok([2, 1, 3].map(Version).to_vec()));
}

#[tokio::test]
async fn requests_say_which_of_them_may_come_again() {
    let (client, asked) = client(|_, _, _| ResponseBody::Written { version: Version(1) }).await;
    for _ in 0..3 {
        client.set("k", "v").await.expect("a write");
    }
    let ids = asked.lock().unwrap().clone();
    let numbers: Vec<(u64, u64)> = ids
        .iter()
        .map(|(id, _)| match id {
            RequestId::Counted { number, behind, .. } => (*number, *behind),
            other => panic!("{other:?}"),
        })
        .collect();
    assert_eq!(numbers, vec![(0, 0), (1, 0), (2, 0)], "what was answered does not come again");
}
