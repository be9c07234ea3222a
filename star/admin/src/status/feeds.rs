//! The feeds, and how far their consumers are behind.

use std::{cmp::Reverse, time::Duration};

use star_client::{Options, StarClient};
use star_core::message::FeedStatus;

use super::ClusterStatus;
use crate::{
    format,
    health::{Problem, ProblemKind},
};

/// From this use of a feed's limit on, the status warns.
const WARNING_PERCENT: u32 = 50;

/// The most feeds in the text form.
const LINES_MAX: usize = 20;

/// Lists the feeds within `timeout`, the most urgent first. Returns none if they cannot be listed.
pub async fn gather(cluster: &ClusterStatus, options: Options, timeout: Duration) -> Vec<FeedStatus> {
    let list = async |client: StarClient| client.feeds().await.map_err(|error| error.to_string());
    let mut feeds = super::read_system_key(cluster, options, timeout, list).await.unwrap_or_default();
    feeds.sort_by_key(|feed| Reverse((feed.has_gap, feed.used_percent)));
    feeds
}

/// Returns a line for each of the first feeds.
pub fn lines(feeds: &[FeedStatus]) -> Vec<String> {
    let mut lines: Vec<_> = feeds.iter().take(LINES_MAX).map(line).collect();
    if feeds.len() > LINES_MAX {
        lines.push(format!("further feeds: {}. `star feed list` shows all", feeds.len() - LINES_MAX));
    }
    lines
}

fn line(feed: &FeedStatus) -> String {
    let name = format::printable(&feed.name);
    let gap = if feed.has_gap { "; it has dropped changes" } else { "" };
    if feed.pending == 0 {
        return format!("feed {name}: no pending changes{gap}");
    }
    let pending = format::counted(feed.pending, "pending change");
    let lag = format::uptime(Duration::from_millis(feed.lag_ms));
    format!("feed {name}: {pending}, lag {lag}, {} % of its limit{gap}", feed.used_percent)
}

/// Returns the advice for feeds that have a gap, or may soon have one. It names none, because any key may read it in the console.
pub(crate) fn advice(feeds: &[FeedStatus]) -> impl Iterator<Item = Problem> {
    let describe = |kind, count: usize, what: &str, action: &str| {
        let subject = if count == 1 { "1 feed has".to_owned() } else { format!("{count} feeds have") };
        (count > 0).then(|| Problem::new(kind, &[], format!("{subject} {what}"), action))
    };
    let gaps = describe(
        ProblemKind::FeedGap,
        feeds.iter().filter(|feed| feed.has_gap).count(),
        "dropped changes that were not consumed",
        "see `star feed list`, start the consumer or the webhook's receiver, and have it list the objects again",
    );
    let lags = describe(
        ProblemKind::FeedLag,
        feeds.iter().filter(|feed| !feed.has_gap && feed.used_percent >= WARNING_PERCENT).count(),
        "used half of the limit for pending changes, or more",
        "see `star feed list`, and start the consumer or the webhook's receiver before changes are dropped",
    );
    gaps.into_iter().chain(lags)
}

#[cfg(test)]
mod tests {
    use star_core::message::FeedConfig;

    use super::*;

    fn feed(used_percent: u32, has_gap: bool) -> FeedStatus {
        let config = FeedConfig::new("shop/");
        FeedStatus {
            name: "orders".into(),
            config,
            pending: 1200,
            pending_bytes: 1,
            lag_ms: 61_500,
            used_percent,
            has_gap,
        }
    }

    #[test]
    fn half_of_the_limit_or_a_gap_gives_advice() {
        let kinds = |feeds: &[FeedStatus]| advice(feeds).map(|problem| problem.kind).collect::<Vec<_>>();
        assert_eq!(kinds(&[feed(49, false)]), []);
        assert_eq!(kinds(&[feed(50, false)]), [ProblemKind::FeedLag]);
        assert_eq!(kinds(&[feed(100, true)]), [ProblemKind::FeedGap]);
        assert_eq!(kinds(&[feed(99, false), feed(0, true)]), [ProblemKind::FeedGap, ProblemKind::FeedLag]);
    }

    #[test]
    fn the_lines_are_bounded() {
        let shown = lines(&vec![feed(7, true); LINES_MAX + 2]);
        assert_eq!(shown[0], "feed orders: 1,200 pending changes, lag 1m 1s, 7 % of its limit; it has dropped changes");
        assert_eq!(shown[LINES_MAX..], ["further feeds: 2. `star feed list` shows all"]);
    }
}
