//! [`Mirror`]: a copy of a prefix in memory, and the task that keeps it current.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use bytes::Bytes;
use star_core::{ErrorCode, message::Cursor};
use tokio::sync::watch;

use crate::{ClientError, Event, Object, StarClient, Subscription};

/// How many keys are listed or read at once.
const PAGE_KEYS: usize = 256;
/// The pause after an error.
const PAUSE: Duration = Duration::from_millis(250);

/// A copy of all objects under a prefix in this process's memory, from [`StarClient::mirror`].
///
/// A background task follows the changes, and reads everything again after a gap. Reads never wait. They may lag behind the cluster, and
/// skip versions, but never return to an older one. During an outage the mirror keeps its contents: see [`Self::last_error`].
///
/// Clones share the copy. The task ends with the last one.
#[derive(Clone, Debug)]
pub struct Mirror {
    state: watch::Receiver<State>,
}

#[derive(Debug)]
struct State {
    objects: BTreeMap<String, Object>,
    error: Option<ClientError>,
}

impl Mirror {
    /// Reads the prefix. Returns the mirror, and the future that keeps it current until it is dropped.
    pub(crate) async fn load(
        client: StarClient,
        prefix: &str,
    ) -> Result<(Self, impl Future<Output = ()> + use<>), ClientError> {
        let (sender, state) = watch::channel(State { objects: BTreeMap::new(), error: None });
        let mut updater = Updater { client, prefix: prefix.to_owned(), state: sender.clone(), cursor: None };
        let subscription = updater.subscribe().await?;
        let mut mirror = Self { state };
        mirror.state.mark_unchanged();
        let task = async move {
            tokio::select! {
                () = sender.closed() => {}
                () = updater.run(subscription) => {}
            }
        };
        Ok((mirror, task))
    }

    /// Returns the object of a key, which includes the prefix.
    pub fn get(&self, key: &str) -> Option<Object> {
        self.state.borrow().objects.get(key).cloned()
    }

    /// Returns the number of objects.
    pub fn len(&self) -> usize {
        self.state.borrow().objects.len()
    }

    /// Returns whether the prefix has no objects.
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// Returns all keys, in ascending byte order.
    pub fn keys(&self) -> Vec<String> {
        self.state.borrow().objects.keys().cloned().collect()
    }

    /// Returns all objects by key. Later changes do not affect the result.
    pub fn snapshot(&self) -> BTreeMap<String, Object> {
        self.state.borrow().objects.clone()
    }

    /// Returns why the mirror is not being updated, or `None` if it is. It retries by itself.
    pub fn last_error(&self) -> Option<ClientError> {
        if self.state.has_changed().is_err() {
            return Some(ClientError::refused(
                ErrorCode::Internal,
                "the mirror's runtime has ended; create a new mirror",
            ));
        }
        self.state.borrow().error.clone()
    }

    /// Waits until the contents have changed since this handle's last call, or since the mirror was created. It is cancel safe.
    pub async fn changed(&mut self) {
        if self.state.changed().await.is_err() {
            std::future::pending::<()>().await;
        }
    }
}

/// Applies changes by reading their keys. Reads are linearizable and follow each other, so no key returns to an older version.
struct Updater {
    client: StarClient,
    prefix: String,
    state: watch::Sender<State>,
    /// The mirror has all changes before it. Without one, everything must be read.
    cursor: Option<Cursor>,
}

impl Updater {
    async fn run(&mut self, first: Subscription) {
        let mut result = self.follow(first).await;
        loop {
            if let Err(error) = result {
                // The servers have refused the cursor.
                self.cursor.take_if(|_| error.has_code(ErrorCode::BadRequest));
                self.set_error(Some(error));
                tokio::time::sleep(PAUSE).await;
            }
            result = match self.subscribe().await {
                Ok(subscription) => self.follow(subscription).await,
                Err(error) => Err(error),
            };
        }
    }

    /// Continues at the cursor, or starts now and reads everything.
    async fn subscribe(&mut self) -> Result<Subscription, ClientError> {
        if let Some(cursor) = &self.cursor {
            return self.client.subscribe_after(&self.prefix, cursor).await;
        }
        let subscription = self.client.subscribe(&self.prefix).await?;
        let mut keys: BTreeSet<_> = self.state.borrow().objects.keys().cloned().collect();
        let mut after = None;
        loop {
            let page = self.client.list(&self.prefix, after.as_deref(), PAGE_KEYS as u32).await?;
            after = page.keys.last().cloned().or(after);
            keys.extend(page.keys);
            if !page.more {
                break;
            }
        }
        self.read(&keys).await?;
        self.cursor = Some(subscription.cursor());
        Ok(subscription)
    }

    /// Applies changes until there is a gap or an error.
    async fn follow(&mut self, mut subscription: Subscription) -> Result<(), ClientError> {
        let mut event = subscription.try_next();
        loop {
            let mut keys = BTreeSet::new();
            while let Some(next) = event {
                let Event::Changed(change) = next else {
                    self.cursor = None;
                    return Ok(());
                };
                keys.insert(change.key.into());
                event = subscription.try_next();
            }
            self.read(&keys).await?;
            self.cursor = Some(subscription.cursor());
            self.set_error(None);
            let next = subscription.next().await;
            if next.is_err() {
                // The cursor also advances without events.
                self.cursor = Some(subscription.cursor());
            }
            event = Some(next?);
        }
    }

    /// Replaces the objects of these keys by their current ones.
    async fn read(&self, keys: &BTreeSet<String>) -> Result<(), ClientError> {
        let keys: Vec<_> = keys.iter().map(String::as_str).collect();
        for page in keys.chunks(PAGE_KEYS) {
            // A value would otherwise keep its whole response in memory.
            let detach = |object: Object| Object { value: Bytes::copy_from_slice(&object.value).into(), ..object };
            let objects: Vec<_> = self.client.get_many(page).await?.into_iter().map(|one| one.map(detach)).collect();
            self.state.send_if_modified(|state| {
                let mut is_modified = false;
                for (key, object) in page.iter().zip(objects) {
                    is_modified |= state.objects.get(*key) != object.as_ref();
                    match object {
                        Some(object) => state.objects.insert((*key).to_owned(), object),
                        None => state.objects.remove(*key),
                    };
                }
                is_modified
            });
        }
        Ok(())
    }

    fn set_error(&self, error: Option<ClientError>) {
        self.state.send_if_modified(|state| {
            state.error = error;
            false
        });
    }
}
