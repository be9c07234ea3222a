//! Keeps what the port has fetched from the servers for a short time.

use std::{rc::Rc, time::Duration};

use star_core::{Clock, Time};
use tokio::sync::Mutex;

const CACHED_FOR: Duration = Duration::from_millis(250);

/// A result that concurrent requests share, so that many HTTP requests cause few requests to the servers.
pub(super) struct Cache<T>(Mutex<Option<Cached<T>>>);

struct Cached<T> {
    value: Rc<T>,
    expires: Time,
}

impl<T> Default for Cache<T> {
    fn default() -> Self {
        Self(Mutex::new(None))
    }
}

impl<T> Cache<T> {
    pub(super) async fn get(&self, compute: impl Future<Output = T>) -> Rc<T> {
        self.get_for(CACHED_FOR, compute).await
    }

    pub(super) async fn get_for(&self, lifetime: Duration, compute: impl Future<Output = T>) -> Rc<T> {
        let mut entry = self.0.lock().await;
        if let Some(cached) = entry.as_ref().filter(|cached| Clock.now() < cached.expires) {
            return Rc::clone(&cached.value);
        }
        let value = Rc::new(compute.await);
        *entry = Some(Cached { value: Rc::clone(&value), expires: Clock.now() + lifetime });
        value
    }
}
