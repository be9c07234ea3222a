//! A gateway's view of the buckets' usage: the records, its own changes since, and its writes in flight.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use parking_lot::Mutex;
use star_core::planted::is_planted;
use tracing::warn;

use super::{Changes, Usage};
use crate::{
    error::{Result, S3Error},
    store::{Backoff, Bucket, Store},
};

/// How often a gateway reports its changes, and reads those of the others.
pub(super) const REPORT_EVERY: Duration = Duration::from_secs(1);
/// An account that is not used for so many reports is dropped.
const IDLE_REPORTS_MAX: u32 = 10;

/// The accounts of the buckets with a quota that were written recently. A gateway's threads share it.
#[derive(Debug, Default)]
pub(crate) struct Ledger(Mutex<BTreeMap<String, Account>>);

#[derive(Debug, Default)]
struct Account {
    recorded: Usage,
    /// What the record does not include yet.
    unreported: Changes,
    /// The growth of the writes in flight.
    reserved: Usage,
    idle_reports: u32,
}

impl Account {
    fn usage(&self) -> Usage {
        self.unreported.applied_to(self.recorded)
    }
}

/// Space that a write in flight may use. Dropping it returns the space.
#[derive(Debug)]
pub(crate) struct Reservation {
    ledger: Arc<Ledger>,
    bucket: String,
    growth: Usage,
}

impl Drop for Reservation {
    fn drop(&mut self) {
        self.ledger.with(&self.bucket, |account| account.reserved = account.reserved - self.growth);
    }
}

impl Ledger {
    fn with<T>(&self, bucket: &str, use_it: impl FnOnce(&mut Account) -> T) -> Option<T> {
        self.0.lock().get_mut(bucket).map(use_it)
    }

    pub(super) fn usage(&self, bucket: &str) -> Option<Usage> {
        self.with(bucket, |account| account.usage())
    }

    /// Drops an account that has been idle for long. Returns whether it is gone.
    fn drop_if_idle(&self, bucket: &str) -> bool {
        let mut accounts = self.0.lock();
        let Some(account) = accounts.get_mut(bucket) else { return true };
        account.idle_reports += 1;
        let is_settled = account.unreported == Changes::default() && account.reserved == Usage::default();
        is_settled && account.idle_reports > IDLE_REPORTS_MAX && accounts.remove(bucket).is_some()
    }
}

impl Store {
    /// Fails with `QuotaExceeded` unless the bucket has this much space left. `None` if it has no quota.
    ///
    /// It waits for writes in flight that hold the missing space. They may fail, or be an earlier attempt of the same call.
    pub(crate) async fn reserve(&self, bucket: &Bucket, growth: Usage) -> Result<Option<Reservation>> {
        let Some((quota, ledger)) = bucket.quota.zip(self.ledger.as_ref()) else { return Ok(None) };
        let reserve = |account: &mut Account| -> Result<bool> {
            quota.check(&bucket.name, account.usage(), growth)?;
            let in_flight =
                if is_planted("quota-ignores-writes-in-flight") { Usage::default() } else { account.reserved };
            let fits = quota.check(&bucket.name, account.usage() + in_flight, growth).is_ok();
            if fits {
                account.reserved = account.reserved + growth;
            }
            Ok(fits)
        };
        let mut backoff = Backoff::default();
        while !Box::pin(self.with_account(ledger, &bucket.name, reserve)).await?? {
            let slow = |error: S3Error| error.map_message(|_| "writes in flight hold the rest of the quota".to_owned());
            Box::pin(backoff.wait()).await.map_err(slow)?;
        }
        Ok(Some(Reservation { ledger: Arc::clone(ledger), bucket: bucket.name.clone(), growth }))
    }

    /// Counts changes that have taken effect. If that fails, the next measurement finds them.
    pub(crate) async fn count(&self, bucket: &Bucket, changes: Changes) {
        if let Some(ledger) = self.ledger.as_ref().filter(|_| bucket.quota.is_some()) {
            let add = |account: &mut Account| account.unreported = account.unreported.plus(changes);
            Box::pin(self.with_account(ledger, &bucket.name, add)).await.ok();
        }
    }

    /// Waits until the bucket's record has all counted changes, or a few reports have failed.
    pub(crate) async fn await_report(&self, bucket: &str) {
        let Some(ledger) = &self.ledger else { return };
        let reported = async {
            while ledger.with(bucket, |account| account.unreported != Changes::default()) == Some(true) {
                tokio::time::sleep(REPORT_EVERY / 20).await;
            }
        };
        tokio::time::timeout(REPORT_EVERY * 5, reported).await.ok();
    }

    /// Adds the counted changes to the bucket's record. The task that reports them periodically must have ended.
    pub(crate) async fn report_now(&self, bucket: &Bucket) {
        if let Some(ledger) = self.ledger.as_ref().filter(|_| bucket.quota.is_some()) {
            // The change has taken effect. After a failure, the next measurement finds it.
            Box::pin(self.report(ledger, &bucket.name)).await.ok();
        }
    }

    /// Empties the account of a deleted bucket. Its unreported deletes would otherwise be subtracted from the next bucket's usage.
    pub(in crate::store) fn forget_usage(&self, bucket: &str) {
        if let Some(ledger) = &self.ledger {
            ledger.with(bucket, |account| *account = Account { reserved: account.reserved, ..Account::default() });
        }
    }

    /// Opens the account if it does not exist, and starts the task that reports its changes.
    async fn with_account<T>(
        &self,
        ledger: &Arc<Ledger>,
        bucket: &str,
        use_it: impl Fn(&mut Account) -> T,
    ) -> Result<T> {
        let use_it = |account: &mut Account| {
            account.idle_reports = 0;
            use_it(account)
        };
        if let Some(result) = ledger.with(bucket, use_it) {
            return Ok(result);
        }
        let recorded = self.usage_record(bucket).await?.1.used;
        let open = || {
            tokio::task::spawn_local(report_until_idle(
                Self::new(self.client.clone()),
                Arc::clone(ledger),
                bucket.to_owned(),
            ));
            Account { recorded, ..Account::default() }
        };
        Ok(use_it(ledger.0.lock().entry(bucket.to_owned()).or_insert_with(open)))
    }

    /// Adds the account's changes to the record, and the record to the account.
    async fn report(&self, ledger: &Ledger, bucket: &str) -> Result<()> {
        let changes = ledger.with(bucket, |account| account.unreported).unwrap_or_default();
        let has_quota = self.find_bucket(bucket).await?.is_some_and(|bucket| bucket.quota.is_some());
        let add = |record: &mut super::UsageRecord| {
            record.used = changes.applied_to(record.used);
            record.changes = record.changes.plus(changes);
            has_quota && changes != Changes::default()
        };
        let record = self.update_usage(bucket, add).await?;
        ledger.with(bucket, |account| {
            account.recorded = record.used;
            account.unreported = account.unreported.minus(changes);
        });
        Ok(())
    }
}

async fn report_until_idle(store: Store, ledger: Arc<Ledger>, bucket: String) {
    let mut was_failing = false;
    while !ledger.drop_if_idle(&bucket) {
        tokio::time::sleep(REPORT_EVERY).await;
        let result = Box::pin(store.report(&ledger, &bucket)).await;
        if let Some(error) = result.as_ref().err().filter(|_| !was_failing) {
            warn!(bucket, %error, "cannot record the bucket's usage, so its quota may be exceeded");
        }
        was_failing = result.is_err();
    }
}
