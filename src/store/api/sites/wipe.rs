//! Wipes the values that have left a site's scope from its files, where a thief could find them.

use std::ops::ControlFlow;
use std::time::Duration;

use bytes::Bytes;
use tokio_util::sync::CancellationToken;

use crate::api::Maintenance;
use crate::batch::WriteBatch;
use crate::engine::{Family, StorageError};
use crate::format::meta::{self, Grant};
use crate::format::records::visit_headers;
use crate::format::{LostWrite, Remembered, codec, requests};
use crate::types::{Base, OperationResult, WriteError};
use kvs_core::model::site::KeyRange;
use kvs_core::model::{Key, SiteNumber, SiteScope, Timestamp};

/// Lets the site drop the rest of a prefix first. It doubles after a failure, since a wipe is costly.
const PAUSE_MIN: Duration = Duration::from_secs(2);
const PAUSE_MAX: Duration = Duration::from_secs(3600);
/// How many remembered responses or reports one job of the writer looks at.
const ITEMS_PER_STEP: usize = 1024;
const BYTES_PER_STEP: u64 = 1 << 20;

impl Maintenance {
    /// Wipes a site's files whenever keys have left its scope, until `stop` is cancelled.
    pub async fn run_wiper(self, stop: CancellationToken) {
        if !self.store.shared.is_site() {
            return stop.cancelled().await;
        }
        let work = async {
            let mut pause = PAUSE_MIN;
            loop {
                tokio::time::sleep(pause).await;
                if let Err(error) = self.wipe_if_due(stop.clone()).await {
                    pause = PAUSE_MAX.min(pause * 2);
                    if !stop.is_cancelled() {
                        tracing::warn!(
                            %error,
                            "cannot wipe the values that have left the site scope from the disk; \
                             retrying in {pause:?}"
                        );
                    }
                } else {
                    pause = PAUSE_MIN;
                    self.store.shared.sites.wipe_due.notified().await;
                }
            }
        };
        stop.run_until_cancelled(work).await;
    }

    async fn wipe_if_due(&self, stop: CancellationToken) -> Result<(), WriteError> {
        // The writer answers only after the commit that has asked for the wipe.
        let read = |batch: &mut WriteBatch<'_>| Ok((unwiped(batch)?, uncounted_terms(batch)?));
        let (due, uncounted) = self.store.run(None, read).await?;
        if due == 0 && uncounted.is_none() {
            return Ok(());
        }
        let mut next = Some(Vec::new());
        while let Some(from) = next {
            next = self.store.run(None, move |batch| Ok(strip_responses(batch, &from)?)).await?;
        }
        self.migrate().await?;
        let mut next = Some(SiteNumber::within(self.store.identity().node).reports());
        while let Some(rest) = next {
            next = self.store.run(None, move |batch| Ok(drop_hidden_bases(batch, &rest)?)).await?;
        }
        self.store.blocking(move |store| store.shared.engine.wipe(&|| stop.is_cancelled())).await?;
        let finish = self.store.run(None, move |batch| {
            // Otherwise more has been dropped meanwhile, and the wiper has been woken again.
            let is_done = unwiped(batch)? == due;
            if is_done {
                batch.overlay.put_meta(meta::UNWIPED, &0_u64);
                if let Some(changed_at) = uncounted_terms(batch)? {
                    batch.overlay.put_meta(meta::UNWIPED_TERMS, &changed_at);
                }
            }
            Ok(is_done)
        });
        if finish.await? {
            tracing::info!("wiped the values that have left the site scope from the disk");
        }
        Ok(())
    }
}

fn unwiped(batch: &mut WriteBatch<'_>) -> Result<u64, StorageError> {
    Ok(batch.overlay.meta(meta::UNWIPED)?.unwrap_or_default())
}

/// The date of the site's terms, if a release that wipes nothing has accepted any since the last wipe.
pub(super) fn uncounted_terms(
    batch: &mut WriteBatch<'_>,
) -> Result<Option<Timestamp>, StorageError> {
    let changed_at = batch.overlay.meta::<Grant>(meta::GRANT)?.map(|it| it.terms.changed_at);
    let counted = batch.overlay.meta(meta::UNWIPED_TERMS)?;
    Ok(changed_at.filter(|at| Some(*at) != counted))
}

/// Drops the bases of some of the `reports` whose keys are outside the scope, because other nodes may
/// have written those values. Returns the reports that are left.
fn drop_hidden_bases(
    batch: &mut WriteBatch<'_>,
    reports: &KeyRange,
) -> Result<Option<KeyRange>, StorageError> {
    let scope = batch.overlay.meta::<Grant>(meta::GRANT)?.unwrap_or_default().terms.scope;
    let (mut places, mut bytes, mut rest) = (Vec::new(), 0, None);
    visit_headers(&*batch.shared.engine, &reports.start, Some(&reports.end), |place, found| {
        if places.len() >= ITEMS_PER_STEP || bytes >= BYTES_PER_STEP {
            rest = Some(Bytes::copy_from_slice(place)..reports.end.clone());
            return ControlFlow::Break(());
        }
        bytes += found.header.content.size();
        places.extend(Key::from_bytes(place));
        ControlFlow::Continue(())
    })?;
    for place in places {
        if let Some(record) = batch.live(&place)?
            && let Some((report, base)) = LostWrite::decode(&batch.value(&place, &record)?)
            && base != Base::Unknown
            && !scope.reads(&report.key)
        {
            batch.pending.deferred.push((place, Some(report.encode(&Base::Unknown).into())));
        }
    }
    Ok(rest)
}

/// Removes the values outside the scope from some remembered responses, starting at `from`. A retry
/// is still recognized. Returns where to continue.
fn strip_responses(
    batch: &mut WriteBatch<'_>,
    from: &[u8],
) -> Result<Option<Vec<u8>>, StorageError> {
    let scope = batch.shared.sites.scope().unwrap_or_default();
    let mut names = requests::names(batch.shared.engine.as_ref(), from, ITEMS_PER_STEP + 1)?;
    let next = names.split_off(names.len().min(ITEMS_PER_STEP)).pop();
    for name in names {
        let Some(raw) = batch.overlay.get(Family::Requests, &name)? else { continue };
        let (fingerprint, mut response) = requests::decode(&raw)?;
        if strip(&mut response, requests::key_of(&name), &scope) {
            let log = &mut batch.pending.cached_meta.requests;
            log.detach(&mut batch.overlay, Family::Requests, &name, raw.len() as u64);
            let stripped = codec::encode(&(fingerprint, response));
            log.attach(&mut batch.overlay, Family::Requests, &name, &stripped);
        }
    }
    Ok(next)
}

/// Returns whether the `response` to a request for `key` has lost a value.
fn strip(response: &mut Remembered, key: &[u8], scope: &SiteScope) -> bool {
    match response {
        Remembered::Write(receipt, _) => {
            let is_held = Key::from_bytes(key).is_ok_and(|key| scope.reads(&key));
            receipt.patched.take_if(|_| !is_held).is_some()
        }
        // These do not name their keys. A retry finds the values that the site still has.
        Remembered::Txn(done) => {
            let entries = done.results.iter_mut().filter_map(OperationResult::entry_mut);
            entries.filter_map(|entry| entry.body.take()).count() > 0
        }
        Remembered::PartOfTxn => false,
    }
}
