//! The Python class `starstore.Feed`, and the settings and status of feeds.

use std::{
    sync::{Arc, Mutex},
    time::Duration,
};

use pyo3::prelude::*;
use star_client::{Cursor, FeedConfig, FeedStatus};

use crate::{
    errors::Raised,
    object::lock,
    options::duration,
    wait::wait,
    watch::{Watch, parse_cursor, refused},
};

/// A blocking iterator over the unacknowledged changes of a feed.
#[pyclass(frozen, extends = Watch, module = "starstore")]
pub(crate) struct Feed {
    name: String,
    /// The cursor of the last acknowledgment. The next one skips the shards that have not moved.
    acknowledged: Arc<Mutex<Cursor>>,
}

/// A started reader, which becomes a [`Feed`] on a thread that has the GIL.
pub(crate) struct Opened {
    pub(crate) name: String,
    pub(crate) watch: Watch,
}

impl<'py> IntoPyObject<'py> for Opened {
    type Target = Feed;
    type Output = Bound<'py, Feed>;
    type Error = PyErr;

    fn into_pyobject(self, py: Python<'py>) -> PyResult<Self::Output> {
        Bound::new(
            py,
            PyClassInitializer::from(self.watch).add_subclass(Feed { name: self.name, acknowledged: Arc::default() }),
        )
    }
}

impl Feed {
    /// Returns the operation that acknowledges the events before `cursor`, by default all that were returned.
    pub(crate) fn acknowledgment(
        feed: &Bound<'_, Self>,
        cursor: Option<&str>,
    ) -> PyResult<impl Future<Output = Result<(), Raised>> + Send + use<>> {
        let watch = feed.as_super().get();
        let source = watch.source()?;
        let cursor = cursor.map_or_else(|| Ok(source.cursor()), parse_cursor)?;
        let name = feed.get().name.clone();
        let acknowledged = Arc::clone(&feed.get().acknowledged);
        let known = lock(&acknowledged).clone();
        let mut moved = Cursor::new(cursor.cluster());
        for position in cursor.positions() {
            if known.cluster() != cursor.cluster() || known.get(position.star) != Some(*position) {
                moved.set(*position);
            }
        }
        let client = watch.connection().client().map_err(|error| refused(&error).0)?.clone();
        Ok(async move {
            client.acknowledge(&name, &moved).await.map_err(|error| refused(&error))?;
            *lock(&acknowledged) = cursor;
            Ok(())
        })
    }
}

#[pymethods]
impl Feed {
    /// Releases the events that were returned so far, or those before `cursor`.
    #[pyo3(signature = (cursor=None))]
    fn acknowledge(slf: &Bound<'_, Self>, cursor: Option<&str>) -> PyResult<()> {
        let work = Self::acknowledgment(slf, cursor)?;
        wait(slf.py(), slf.as_super().get().connection(), |_| work)
    }
}

/// Converts the arguments of `create_feed`.
pub(crate) fn config(
    prefix: &str,
    more_prefixes: Vec<String>,
    max_age: Option<f64>,
    max_bytes: Option<u64>,
    consumer: Option<&str>,
) -> PyResult<FeedConfig> {
    let mut config = FeedConfig::new(prefix);
    config.prefixes.extend(more_prefixes.into_iter().map(Into::into));
    if let Some(seconds) = max_age {
        config.age_ms_max = duration("max_age", seconds)?.as_millis().try_into().unwrap_or(u64::MAX);
    }
    config.bytes_max = max_bytes.unwrap_or(config.bytes_max);
    config.consumer = consumer.map(Into::into);
    Ok(config)
}

/// The dictionary that `starstore.FeedInfo` describes.
#[derive(IntoPyObject)]
pub(crate) struct FeedInfo {
    name: String,
    prefixes: Vec<String>,
    max_age: f64,
    max_bytes: u64,
    consumer: Option<String>,
    pending: u64,
    pending_bytes: u64,
    lag: f64,
    used_percent: u32,
    has_gap: bool,
}

impl From<FeedStatus> for FeedInfo {
    fn from(status: FeedStatus) -> Self {
        Self {
            name: status.name.into(),
            prefixes: status.config.prefixes.into_iter().map(Into::into).collect(),
            max_age: Duration::from_millis(status.config.age_ms_max).as_secs_f64(),
            max_bytes: status.config.bytes_max,
            consumer: status.config.consumer.map(Into::into),
            pending: status.pending,
            pending_bytes: status.pending_bytes,
            lag: Duration::from_millis(status.lag_ms).as_secs_f64(),
            used_percent: status.used_percent,
            has_gap: status.has_gap,
        }
    }
}
