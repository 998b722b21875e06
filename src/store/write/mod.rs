//! The write wing: how a change becomes durable.
//!
//! In the order in which a write passes: [`Store::write`] here submits a [`job`] to the
//! [`writer`], which gathers jobs into a [`group`] and has each decided ([`dispatch`]). A decision
//! ([`decide`] and [`patch`] for clients, [`range`] for deletes of a prefix, [`merge`] for peers,
//! [`import`] for exports, [`restamp`] for wrong clocks) reads a [`view`] and returns named
//! [`effects`]. [`replace`], [`requests`] and [`superseded`] add those of replacing a record, of
//! remembering a request and of reporting a lost write. The group applies the effects in one
//! transaction, with the lines of the [`audit`] log, and commits it; the writer publishes what is
//! [`durable`].
//!
//! [`compare`] takes work off the writer before, and [`parked`] holds requests whose conditions do
//! not hold yet, for as long as their clients wait ([`place`]). [`recovery`] takes over after
//! storage has failed, and [`gate`] says what is taken while the disk has little room.

mod audit;
mod compare;
mod context;
mod counts;
mod crowding;
mod decide;
mod dispatch;
pub(super) mod durable;
pub(super) mod effects;
mod gate;
pub(super) mod group;
mod import;
mod indexes;
pub(super) mod job;
pub(super) mod merge;
mod parked;
mod patch;
mod place;
mod range;
mod recovery;
pub(super) mod replace;
mod replay;
pub(super) mod reports;
pub(super) mod requests;
mod restamp;
mod superseded;
pub(super) mod view;
pub mod writer;

use std::sync::Arc;
use std::time::Duration;

use tokio::sync::oneshot;

use super::{Change, Operation, Settings, Store, Txn, TxnDone, Write, WriteError, Written};
use crate::model::Timestamp;
pub(super) use compare::COMPARISONS_MAX;
use compare::{Comparisons, ContentConditions};
pub(crate) use crowding::Overrun;
pub(super) use crowding::Rest;
use effects::Effect;
use group::Group;
use job::{Chore, Job, Patience, Reply};
pub use place::Wait;
use place::WaitPlace;
use requests::RequestId;

/// How often contents are compared before the writer decides, each time because another write came
/// in between. After that the writer compares, so that no client waits for ever.
const COMPARE_ROUNDS_MAX: u32 = 3;

/// The settings that decisions read.
#[derive(Clone, Copy, Debug)]
pub(super) struct Rules {
    /// Values of at least this size lie apart from their headers.
    pub blob_threshold_bytes: usize,
    /// How far clocks of healthy nodes may differ.
    pub clock_drift_max: Duration,
    pub clock_min: Timestamp,
    pub tombstones_kept: Duration,
    pub dead_bytes_max: u64,
    /// How many earlier revisions of a key stay.
    pub history_depth: u64,
    /// What all remembered requests may take.
    pub idempotency_bytes_max: u64,
    /// What all reports of superseded writes may take.
    pub superseded_bytes_max: u64,
    /// How much content the compares of one request may look into, the first value apart.
    pub compared_bytes_max: usize,
}

impl Rules {
    /// Whether a clock that shows `now` can be right at all.
    pub fn is_plausible(&self, now: Timestamp) -> bool {
        (self.clock_min..Timestamp::YEAR_2201).contains(&now)
    }

    /// Whether nodes with these two clocks exchange data.
    pub fn clocks_agree(&self, own: Timestamp, peer: Timestamp) -> bool {
        self.is_plausible(own) && own.distance(peer) <= self.clock_drift_max
    }

    pub fn of(settings: &Settings) -> Self {
        Self {
            blob_threshold_bytes: settings.blob_threshold_bytes,
            clock_drift_max: settings.clock_drift_max,
            clock_min: settings.clock_min,
            tombstones_kept: settings.tombstones_kept,
            dead_bytes_max: settings.dead_bytes_max,
            history_depth: u64::from(settings.history_depth),
            idempotency_bytes_max: settings.idempotency_bytes_max,
            superseded_bytes_max: settings.superseded_bytes_max,
            compared_bytes_max: settings.compared_bytes_max,
        }
    }
}

impl Store {
    /// Decides one write and, if it is accepted, makes it durable before this returns `Ok`.
    /// Dropping the future does not undo the write.
    ///
    /// # Errors
    /// Why it was refused; see [`WriteError`] for whether anything changed.
    pub async fn write(&self, write: Write) -> Result<Written, WriteError> {
        self.write_within(write, None).await
    }

    /// As [`Self::write`]; where a condition does not hold, the write waits for it, and is decided
    /// again, in the order of arrival, whenever its key changes. Dropping the future before the
    /// decision undoes the request.
    ///
    /// # Errors
    /// As [`Self::write`], when the wait is over.
    pub async fn write_within(
        &self,
        mut write: Write,
        wait: Option<Wait>,
    ) -> Result<Written, WriteError> {
        let id = RequestId::of_write(&write);
        // to wait is no part of what makes two requests the same
        if let Change::Patch(change) = &write.change
            && wait.is_some()
            && change.patch.has_test()
        {
            write.conditions.push(change.tests());
        }
        let mut place = wait.map(|wait| {
            let conditions = write.conditions.iter().map(|c| (write.key.clone(), c.clone()));
            WaitPlace::new(self.jobs.clone(), wait, conditions.collect())
        });
        let content = write.conditions.iter().filter(|condition| condition.needs_body());
        let content = content.map(|condition| (write.key.clone(), condition.clone())).collect();
        let content = Arc::new(content);
        let asked_at = self.shared.clock.instant();
        loop {
            let job = |comparisons, patience, reply| Job::Write {
                write: write.clone(),
                id,
                author: self.author.clone(),
                comparisons,
                patience,
                asked_at,
                reply,
            };
            match self.submit_compared(Arc::clone(&content), &mut place, job).await {
                // another client may change the value meanwhile, and has then come further
                Err(WriteError::PatchNeedsWork) => self.make_patch(&mut write).await?,
                answer => return answer,
            }
        }
    }

    /// Decides a transaction and makes it durable as a whole before this returns `Ok`. Dropping the
    /// future does not undo it.
    ///
    /// # Errors
    /// Why it was refused; see [`WriteError`] for whether anything changed.
    pub async fn txn(&self, txn: Txn) -> Result<TxnDone, WriteError> {
        self.txn_within(txn, None).await
    }

    /// As [`Self::txn`]; where a condition does not hold, the transaction waits for it, as in
    /// [`Self::write_within`].
    ///
    /// # Errors
    /// As [`Self::txn`], when the wait is over.
    pub async fn txn_within(&self, txn: Txn, wait: Option<Wait>) -> Result<TxnDone, WriteError> {
        let id = RequestId::of_txn(&txn);
        let mut conditions = txn.compare.clone();
        if wait.is_some() {
            conditions.extend(txn.success.iter().filter_map(Operation::tests));
        }
        let content = conditions.iter().filter(|(_, condition)| condition.needs_body());
        let content = Arc::new(content.cloned().collect());
        let mut place = wait.map(|wait| WaitPlace::new(self.jobs.clone(), wait, conditions));
        let mut txn = Arc::new(txn);
        let asked_at = self.shared.clock.instant();
        loop {
            let job = |comparisons, patience, reply| Job::Txn {
                txn: txn.clone(),
                id,
                author: self.author.clone(),
                comparisons,
                patience,
                asked_at,
                reply,
            };
            match self.submit_compared(Arc::clone(&content), &mut place, job).await {
                Err(WriteError::PatchNeedsWork) => {
                    self.make_patches(Arc::make_mut(&mut txn)).await?;
                }
                answer => return answer,
            }
        }
    }

    /// Submits a job whose conditions of `content` look into values, again whenever a record has
    /// changed since it was compared.
    async fn submit_compared<T>(
        &self,
        content: ContentConditions,
        place: &mut Option<WaitPlace>,
        job: impl Fn(Comparisons, Option<Patience>, Reply<Option<T>>) -> Job,
    ) -> Result<T, WriteError> {
        let mut rounds = if content.is_empty() { COMPARE_ROUNDS_MAX } else { 0 };
        loop {
            let comparisons = if rounds >= COMPARE_ROUNDS_MAX {
                Comparisons::Open
            } else {
                Comparisons::Done(self.compare(Arc::clone(&content)).await?)
            };
            let waiting = place.as_mut().and_then(|place| place.patience().zip(Some(place)));
            let answer = if let Some((patience, place)) = waiting {
                let (reply, answer) = oneshot::channel();
                let job = job(comparisons, Some(patience), reply);
                self.jobs.send(job).await.map_err(|_| WriteError::ShuttingDown)?;
                // one that waits is compared as often as its key changes
                answered(place.answer(answer).await)?
            } else {
                rounds += 1;
                self.submit(|reply| job(comparisons, None, reply)).await?
            };
            if let Some(answer) = answer {
                return Ok(answer);
            }
        }
    }

    /// Runs `work` in the writer. Returns its result once its changes are on disk and in the digest.
    pub(super) async fn chore<T: Send + 'static>(
        &self,
        work: impl FnOnce(&mut Group<'_>) -> Result<T, WriteError> + Send + 'static,
    ) -> Result<T, WriteError> {
        let (give, given) = oneshot::channel();
        let chore = Chore(Box::new(|group| drop(give.send(work(group)))));
        self.submit(|reply| Job::Chore { chore, reply }).await?;
        answered(given.await)
    }

    pub(super) async fn put_meta(
        &self,
        name: &'static str,
        value: Vec<u8>,
    ) -> Result<(), WriteError> {
        self.chore(move |group| group.apply(Effect::PutMeta { name, value })).await
    }

    /// Hands a job to the writer and waits for its answer.
    pub(super) async fn submit<T>(
        &self,
        job: impl FnOnce(Reply<T>) -> Job,
    ) -> Result<T, WriteError> {
        let (reply, answer) = oneshot::channel();
        self.jobs.send(job(reply)).await.map_err(|_| WriteError::ShuttingDown)?;
        answered(answer.await)
    }
}

/// The writer answers every job that it takes, unless it panics.
fn answered<T>(
    answer: Result<Result<T, WriteError>, oneshot::error::RecvError>,
) -> Result<T, WriteError> {
    let failed = || WriteError::OutcomeUnknown("the writer has failed".to_owned());
    answer.unwrap_or_else(|_| Err(failed()))
}
