//! Follows the changes of a run's keys in the background, so that a slow target causes no gap.

use std::{collections::BTreeMap, mem, sync::Arc, time::Duration};

use futures_util::future::try_join_all;
use parking_lot::Mutex;
use star_client::{Change, ClientError, ErrorCode, Event, StarClient, Subscription};
use star_core::{message::PauseAction, object::is_system};
use star_s3::restore::{Role, classify, is_selected, record_prefixes};
use tokio::{
    task::JoinHandle,
    time::{sleep, timeout},
};

const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// A new leader may drop the last write of a shard, whose position is then never reached.
const CATCH_UP_MAX: Duration = Duration::from_secs(2);
/// Bounds the memory of the changes that the run has not taken. More count as a gap.
const WEIGHT_MAX: usize = 32 << 20;

/// The changes since the last [`Follower::take`].
#[derive(Default)]
pub(super) struct Changes {
    /// The size of each changed key's latest object.
    pub(super) sizes: BTreeMap<String, u64>,
    /// Whether other keys may have changed.
    pub(super) has_gap: bool,
    weight: usize,
}

impl Changes {
    fn add(&mut self, change: &Change) {
        if self.weight > WEIGHT_MAX {
            self.has_gap = true;
        } else if self.sizes.insert(change.key.to_string(), change.value_bytes.unwrap_or(0)).is_none() {
            self.weight += 96 + change.key.len();
        }
    }
}

pub(super) struct Follower {
    watches: Arc<Watches>,
    task: JoinHandle<()>,
}

impl Follower {
    /// Follows the keys that `selection` selects from now on.
    pub(super) async fn start(client: &StarClient, selection: &str) -> Result<Self, ClientError> {
        let mut subscriptions = vec![client.subscribe(selection).await?];
        for prefix in record_prefixes(selection).iter().filter(|_| !is_system(selection)) {
            match client.subscribe(prefix).await {
                // The run cannot list these keys either.
                Err(error) if error.has_code(ErrorCode::Forbidden) => {}
                subscription => subscriptions.push(subscription?),
            }
        }
        let watches = Arc::new(Watches {
            client: client.clone(),
            selection: selection.to_owned(),
            subscriptions: subscriptions.into(),
            changes: Mutex::default(),
        });
        let shared = Arc::clone(&watches);
        let task = tokio::spawn(async move {
            loop {
                sleep(POLL_INTERVAL).await;
                // A failure loses no change, and the run meets a lasting one itself.
                let _ = shared.catch_up(PauseAction::Keep).await;
            }
        });
        Ok(Self { watches, task })
    }

    /// Returns whether it has received every change that was committed when the call began.
    pub(super) async fn catch_up(&self, pause: PauseAction) -> Result<bool, ClientError> {
        self.watches.catch_up(pause).await
    }

    pub(super) fn take(&self) -> Changes {
        mem::take(&mut self.watches.changes.lock())
    }
}

impl Drop for Follower {
    fn drop(&mut self) {
        self.task.abort();
    }
}

struct Watches {
    client: StarClient,
    selection: String,
    subscriptions: tokio::sync::Mutex<Vec<Subscription>>,
    changes: Mutex<Changes>,
}

impl Watches {
    async fn catch_up(&self, pause: PauseAction) -> Result<bool, ClientError> {
        let ends = &self.client.ends_of_shards(pause).await?;
        let mut subscriptions = self.subscriptions.lock().await;
        let reads = subscriptions.iter_mut().map(async |subscription| {
            while let Some(event) = subscription.next_until(ends).await? {
                self.record(&event);
            }
            Ok::<_, ClientError>(())
        });
        match timeout(CATCH_UP_MAX, try_join_all(reads)).await {
            // The cluster was created again, and refuses the cursor.
            Ok(Err(error)) if error.has_code(ErrorCode::BadRequest) => {
                self.record(&Event::Missed);
                Ok(false)
            }
            Ok(result) => result.map(|_| true),
            Err(_) => Ok(false),
        }
    }

    fn record(&self, event: &Event) {
        let is_restored = |key| is_selected(key, &self.selection) && classify(key).role != Role::Transient;
        match event {
            Event::Changed(change) if is_restored(&change.key) => self.changes.lock().add(change),
            Event::Changed(_) => {}
            Event::Missed => self.changes.lock().has_gap = true,
        }
    }
}
