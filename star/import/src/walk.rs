//! Walks the listing of a bucket, and sends a job for each key of either side.

use std::collections::BTreeSet;

use star_core::planted::is_planted;
use tokio::sync::{mpsc::Sender, oneshot};

use crate::{
    ProblemKind, Result,
    bucket::BucketImport,
    job::{Job, Reason},
    source::{Gaps, KEY_VERSIONS_MAX, Listed, Listing},
};

/// How many lines of a list of keys are tried to tell its form.
const PROBED_LINES_MAX: usize = 10;

pub(crate) async fn run(bucket: &BucketImport<'_>, jobs: Sender<Job>) -> Result<()> {
    Box::pin(check_key_list(bucket)).await;
    walk_prefix(bucket, &jobs, &bucket.import.options.prefix, "").await?;
    for key in bucket.named.take() {
        send_key(bucket, &jobs, key, Reason::Named).await?;
    }
    Ok(())
}

/// Sends jobs for the keys with a prefix that sort behind `after`.
async fn walk_prefix(bucket: &BucketImport<'_>, jobs: &Sender<Job>, prefix: &str, after: &str) -> Result<()> {
    let source = &bucket.import.source;
    let mut listing = Listing::new(bucket.name, prefix, bucket.is_versioned.get());
    let mut open: Option<Job> = None;
    // The keys in Star up to `covered` have a job, and those of the source up to `done`.
    let (mut covered, mut done) = (after.to_owned(), after.to_owned());
    // The directories of this key have a job.
    let mut previous = after.to_owned();
    while let Some(mut rows) = listing.next_page(source).await? {
        let may_hide = bucket.is_versioned.get() || rows.iter().any(|row| row.key.contains('/'));
        let is_seaweedfs = may_hide && source.recognizes_seaweedfs(bucket.name, &rows).await;
        let has_gaps = is_seaweedfs && bucket.is_versioned.get();
        rows.retain(|row| row.key.starts_with(prefix) && (done.is_empty() || row.key > done));
        let keys: BTreeSet<_> = rows.iter().map(|row| row.key.clone()).collect();
        let Some(last) = keys.last() else { continue };
        let gaps = if has_gaps && listing.has_more() { Gaps::new(prefix, &done, last) } else { Gaps::default() };
        rows.retain(|row| !gaps.contains(&row.key));
        let end = rows.last().filter(|_| !has_gaps).map_or(last, |row| &row.key).clone();
        if is_seaweedfs && !has_gaps {
            Box::pin(drop_misnamed(bucket, &mut rows)).await?;
        }
        bucket.count_listed(rows.len());
        if is_planted("import-drops-a-version") {
            rows.pop();
        }
        for row in rows {
            let mut job = match open.take() {
                Some(job) if job.key == row.key && job.rows.len() < KEY_VERSIONS_MAX => job,
                Some(mut job) => {
                    let mut next = Job::new(row.key.clone(), Reason::Listed);
                    if job.key == next.key {
                        let (sender, receiver) = oneshot::channel();
                        (job.older, next.newer) = (Some(sender), Some(receiver));
                    }
                    jobs.send(job).await.ok();
                    next
                }
                None => Job::new(row.key.clone(), Reason::Listed),
            };
            bucket.named.borrow_mut().remove(&row.key);
            bucket.add_row(&mut job, row);
            open = Some(job);
        }
        if *last > covered {
            let is_listed = |key: &String| keys.contains(key) || gaps.contains(key);
            send_unlisted(bucket, jobs, prefix, &covered, Some(last), is_listed).await?;
            covered.clone_from(last);
        }
        if is_seaweedfs {
            for directory in directories(&previous, &keys) {
                let has_job = !has_gaps && bucket.named.borrow().contains(directory);
                if !has_job && directory.starts_with(&bucket.import.options.prefix) {
                    jobs.send(Job::new(directory.to_owned(), Reason::Directory)).await.ok();
                }
            }
        }
        previous = end;
        if has_gaps {
            fill(bucket, jobs, gaps, &done).await?;
            done.clone_from(last);
        }
    }
    if let Some(job) = open {
        jobs.send(job).await.ok();
    }
    send_unlisted(bucket, jobs, prefix, &covered, None, |_| false).await
}

/// Lists separately what a page may have left out.
async fn fill(bucket: &BucketImport<'_>, jobs: &Sender<Job>, gaps: Gaps, done: &str) -> Result<()> {
    for key in gaps.keys {
        let is_named = bucket.named.borrow_mut().remove(&key);
        send_key(bucket, jobs, key, if is_named { Reason::Named } else { Reason::Gap }).await?;
    }
    for prefix in gaps.prefixes {
        Box::pin(walk_prefix(bucket, jobs, &prefix, done)).await?;
    }
    Ok(())
}

async fn send_key(bucket: &BucketImport<'_>, jobs: &Sender<Job>, key: String, reason: Reason) -> Result<()> {
    let rows = match bucket.list_key(&key).await {
        Ok(rows) => rows,
        Err(failure) => return Ok(bucket.report_failure(Some(&key), None, failure)?),
    };
    bucket.count_listed(rows.len());
    let mut job = Job::new(key, if rows.is_empty() { reason } else { Reason::Listed });
    rows.into_iter().for_each(|row| bucket.add_row(&mut job, row));
    jobs.send(job).await.ok();
    Ok(())
}

/// Sends jobs for Star's keys behind `after`, up to `last`, that get no other job.
async fn send_unlisted(
    bucket: &BucketImport<'_>,
    jobs: &Sender<Job>,
    prefix: &str,
    after: &str,
    last: Option<&String>,
    is_listed: impl Fn(&String) -> bool,
) -> Result<()> {
    let mut after = after.to_owned();
    loop {
        let keys = bucket.target.keys(prefix, &after).await?;
        let Some(end) = keys.last() else { return Ok(()) };
        after.clone_from(end);
        for key in keys {
            if last.is_some_and(|last| key > *last) {
                return Ok(());
            }
            let has_job = is_listed(&key) || bucket.named.borrow().contains(&key);
            if !has_job {
                jobs.send(Job::new(key, Reason::InStar)).await.ok();
            }
        }
    }
}

/// Removes the rows `a/` under which `SeaweedFS` lists an object `a` that is also a directory. It sends no bytes for them.
async fn drop_misnamed(bucket: &BucketImport<'_>, rows: &mut Vec<Listed>) -> Result<()> {
    let mut misnamed = Vec::new();
    for row in rows.iter().filter(|row| row.version.size > 0) {
        if let Some(key) = row.key.strip_suffix('/')
            && bucket.served(key, None).await?.is_some_and(|it| it.etag == row.version.etag)
            && !bucket.import.source.sends_bytes(bucket.name, &row.key).await?
        {
            misnamed.push(row.key.clone());
        }
    }
    rows.retain(|row| !misnamed.contains(&row.key));
    Ok(())
}

/// Reports a list of keys whose lines begin with their buckets, although the run names one bucket.
async fn check_key_list(bucket: &BucketImport<'_>) {
    if bucket.import.options.buckets.len() != 1 {
        return;
    }
    let start = format!("{}/", bucket.name);
    let lines: Vec<_> =
        bucket.named.borrow().iter().filter(|line| line.starts_with(&start)).take(PROBED_LINES_MAX).cloned().collect();
    for line in lines.iter().filter(|line| **line != start) {
        if !matches!(bucket.served(line, None).await, Ok(None)) {
            break;
        }
        if matches!(bucket.served(&line[start.len()..], None).await, Ok(Some(_))) {
            let message = format!(
                "the list of keys has lines BUCKET/KEY, such as {line:?}, so it is not used. With one bucket named, \
                each line is a key: keep only the lines that begin with {start}, and remove that from them"
            );
            bucket.report(None, None, ProblemKind::Failed, message);
            bucket.has_gaps.set(true);
            bucket.named.take();
            break;
        }
    }
}

/// Returns the directories of some keys, without their last slash, except for those of the key `done`.
fn directories<'a>(done: &str, keys: &'a BTreeSet<String>) -> BTreeSet<&'a str> {
    let all = keys.iter().flat_map(|key| key.match_indices('/').map(|(index, _)| &key[..=index]));
    all.filter(|it| it.len() > 1 && !done.starts_with(it)).map(|it| &it[..it.len() - 1]).collect()
}
