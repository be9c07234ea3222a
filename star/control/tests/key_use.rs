//! Counts the writes with which a process publishes the last use of client keys.

use std::time::Duration;

use star_control::{Revision, key_use};
use star_core::security::{ClusterSecret, RECORD_USE_EVERY, Secret, UseRecorder};
use tokio::time::sleep;

use crate::support::{Backend, Local};

#[tokio::test(start_paused = true)]
async fn a_first_use_is_published_at_once_and_steady_use_once_a_minute() {
    let backend = Local::start().await;
    let plane = backend.plane();
    let cluster_secret = ClusterSecret::generate();
    let recorder = UseRecorder::default();
    let secret = Secret::new("secret");
    let read = async || key_use::read(&plane, &cluster_secret).await.expect("a document");
    let use_for_ten_minutes = async {
        recorder.record("id", &secret);
        sleep(Duration::from_millis(100)).await;
        let (revision, uses) = read().await;
        assert_eq!(revision, Revision(1));
        assert!(uses.get("id", &secret).is_some() && uses.get("other", &secret).is_none());
        for _ in 0..600 / RECORD_USE_EVERY.as_secs() {
            sleep(RECORD_USE_EVERY).await;
            // Uses have the time of the wall clock, which is not paused. One with the same millisecond would need no write.
            let now_ms = star_core::Clock.unix_ms();
            while star_core::Clock.unix_ms() == now_ms {
                std::hint::spin_loop();
            }
            recorder.record("id", &secret);
        }
        sleep(Duration::from_mins(2)).await;
        let revision = read().await.0;
        assert!((10..=12).contains(&revision.0), "{revision}");
        sleep(Duration::from_mins(10)).await;
        assert_eq!(read().await.0, revision, "an unused key causes no write");
    };
    tokio::select! {
        () = key_use::publish(&recorder, || Some((plane.clone(), cluster_secret.clone()))) => unreachable!("it never returns"),
        () = use_for_ten_minutes => {}
    }
}
