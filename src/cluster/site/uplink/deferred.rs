//! The hub's records that wait on a site for the rest of their transactions.
//!
//! A pushed unit waits only for its own large values. What a comparison has found waits for the
//! session's last step, which asks what has changed since the comparison began. The site then has all
//! that the hub had at one moment.

use tokio::time::sleep;

use super::connection::Connection;
use super::session::{PAUSE, Session};
use crate::site::LinkError;
use kvs_core::proto::site::{Difference, HeldRecord, HubResponse, Offer, SiteRequest};
use kvs_store::{Attempt, Txns};

impl Connection {
    /// Merges a push. Its writes of transactions are stored once all of it can be.
    pub(super) async fn merge_pushed(&self, offers: Vec<Offer>) -> Result<(), LinkError> {
        let has_txns = offers.iter().any(|offer| offer.header.is_in_txn());
        let unit: Vec<_> = offers.into_iter().map(Difference::from).collect();
        let kept = has_txns.then(|| unit.clone());
        let merged = self.merge_from_hub(unit, None).await?;
        match kept {
            Some(unit) if !merged.lacking.is_empty() => {
                self.work().downloads.deferred.keep_pushed(unit);
                Ok(())
            }
            Some(_) if !merged.is_full => self.store_unit(merged.deferred).await,
            _ => Ok(()),
        }
    }

    /// Merges a record whose value has been fetched. The site has `listed` what it held.
    pub(super) async fn merge_fetched(
        &self,
        difference: Difference,
        listed: &[HeldRecord],
    ) -> Result<(), LinkError> {
        let mut deferred = self.merge_from_hub(vec![difference], Some(listed)).await?.deferred;
        if let Some(late) = &mut self.work().downloads.deferred.late {
            late.append(&mut deferred);
        }
        self.defer(deferred).await
    }

    /// Merges the answer to a comparison, which replaces what was waiting for the same keys.
    pub(super) async fn merge_compared(
        &self,
        differences: Vec<Difference>,
        listed: &[HeldRecord],
    ) -> Result<(), LinkError> {
        let keys: Vec<_> = differences.iter().map(|it| it.key.clone()).collect();
        let merged = self.merge_from_hub(differences, Some(listed)).await?;
        for key in &keys {
            let deferred = &mut self.work().downloads.deferred;
            // The hub has judged the record that was waiting, but not the stored one behind it.
            if deferred.remove(key).is_some() && merged.kept.iter().any(|kept| kept.key == *key) {
                deferred.since = None;
            }
        }
        self.defer(merged.deferred).await
    }

    /// Stores the pushed units whose values have arrived.
    pub(super) async fn store_pushed_units(&self) -> Result<(), LinkError> {
        while let Some(unit) = self.update_work(|work| work.downloads.take_pushed_unit()) {
            let site = self.site.store().site();
            let merged = site.apply_differences(&self.share, unit, Txns::Defer).await?;
            // Otherwise a later transaction has replaced a value, and a session follows.
            if merged.lacking.is_empty() && !merged.is_full {
                self.store_unit(merged.deferred).await?;
            }
        }
        Ok(())
    }

    async fn defer(&self, differences: Vec<Difference>) -> Result<(), LinkError> {
        let (is_too_large, is_hurried) = {
            let mut work = self.work();
            let deferred = &mut work.downloads.deferred;
            for difference in differences {
                deferred.insert(difference);
            }
            let Some(size) = deferred.size() else { return Ok(()) };
            (size.is_too_large(), work.is_hurried)
        };
        let is_hurried = match is_hurried {
            Some(is_hurried) => is_hurried,
            None => self.site.store().site().begin_attempt(Attempt::Download).await?,
        };
        self.work().is_hurried = Some(is_hurried);
        if is_too_large || is_hurried {
            self.store_deferred(false).await?;
        }
        Ok(())
    }

    async fn store_deferred(&self, is_whole: bool) -> Result<(), LinkError> {
        self.site.0.node.metrics.backlogs_split.inc_by((!is_whole).into());
        let (unit, since) = {
            let deferred = &mut self.work().downloads.deferred;
            deferred.is_split = !is_whole;
            // If the commit fails, only another comparison brings these records back.
            (deferred.take(), deferred.since.take())
        };
        self.store_unit(unit).await?;
        self.update_work(|work| {
            let since = since.filter(|_| !work.pacer.outcome().has_missed);
            work.downloads.deferred.since = work.downloads.deferred.since.or(since);
        });
        Ok(())
    }
}

impl Session<'_> {
    /// Stores what is deferred, if that is due and the hub's changes lack no value. Returns whether it
    /// has.
    pub(super) async fn try_last_step(&mut self) -> Result<bool, LinkError> {
        let connection = self.connection;
        let Some(since) = connection.work().downloads.last_step_since() else { return Ok(false) };
        let failures = connection.update_work(|work| {
            work.downloads.deferred.late = Some(Vec::new());
            work.downloads.deferred.failures
        });
        self.ask(&SiteRequest::Changes { since, with_values: failures.count() > 0 }).await?;
        let mut is_whole = true;
        let until = loop {
            match self.requests.receive().await? {
                HubResponse::Changed(offers) => {
                    let differences = offers.into_iter().map(Difference::from).collect();
                    let merged = connection.merge_from_hub(differences, Some(&[])).await?;
                    is_whole &= merged.lacking.is_empty();
                    connection.defer(merged.deferred).await?;
                }
                HubResponse::Position(until) => break until,
                _ => return Err(LinkError::unexpected()),
            }
        };
        let now = connection.site.clock().instant();
        let ends = connection.update_work(|work| {
            let deferred = &mut work.downloads.deferred;
            deferred.since = deferred.since.and(until);
            deferred.failures.add(now);
            is_whole &= deferred.since.is_some();
            if until.is_none() {
                work.pacer.request_session();
            }
            is_whole || deferred.failures.are_too_many(now)
        });
        if ends {
            connection.store_deferred(is_whole).await?;
            connection.update_work(|work| {
                (work.is_hurried, work.downloads.deferred.failures) = Default::default();
                // The next comparison brings what a piece lacks.
                if std::mem::take(&mut work.downloads.deferred.is_split) {
                    work.pacer.request_session();
                }
            });
            connection.site.store().site().end_attempts(Attempt::Download).await?;
        }
        connection.update_work(|work| work.downloads.deferred.end_last_step());
        if !ends && failures.count() > 0 {
            sleep(PAUSE).await;
        }
        Ok(ends)
    }
}
