//! Reading one key.

use std::ops::ControlFlow::{self, Break, Continue};
use std::time::Duration;

use uuid::Uuid;

use super::access::Caller;
use super::error::{Error, FailedCondition};
use super::memory::{self, CONTENT_FACTOR, LARGE_BYTES_MIN, Reserved};
use super::{Ops, Positioned};
use crate::api::code::Code;
use crate::model::condition::Current;
use crate::model::{Condition, Header, Key, Tags};
use crate::store::feed::Scope;
use crate::store::{CURRENT_BYTES_MAX, Entry};

pub(crate) struct Read {
    pub(crate) key: Key,
    pub(crate) load: Load,
    pub(crate) conditions: ReadConditions,
    /// How long to wait until the value differs or, without `differs`, until it exists.
    pub(crate) wait: Option<Duration>,
}

/// What the response will contain, which decides how much memory it needs.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Load {
    Header,
    Bytes,
    /// The value as part of a JSON document.
    Envelope,
}

/// A read's preconditions. Dates are in seconds since 1970.
#[derive(Default)]
pub(crate) struct ReadConditions {
    /// The read fails unless the value has one of these versions.
    pub(crate) matches: Option<Tags>,
    /// The read fails if the value may have changed since.
    pub(crate) unmodified_since: Option<u64>,
    /// The caller already has these versions.
    pub(crate) differs: Option<Tags>,
    /// The caller already has the value of this date.
    pub(crate) modified_since: Option<u64>,
}

impl ReadConditions {
    fn is_empty(&self) -> bool {
        !self.can_fail() && self.differs.is_none() && self.modified_since.is_none()
    }

    fn can_fail(&self) -> bool {
        self.matches.is_some() || self.unmodified_since.is_some()
    }
}

pub(crate) enum ReadOutcome {
    Found(Reserved<Entry>),
    /// The caller already has this version.
    Unchanged(Header),
}

impl Ops {
    /// Reads a key's live value.
    ///
    /// # Errors
    /// `key_not_found` or `precondition_failed`, besides those of any read.
    pub(crate) async fn get(
        &self,
        caller: &Caller,
        read: &Read,
    ) -> Result<Positioned<ReadOutcome>, Error> {
        caller.check_read(&read.key)?;
        let mut waiter =
            self.wait_for_change(caller, read.wait, || Scope::Key(read.key.clone()))?;
        loop {
            // Take the position first, so that a watch from it cannot miss a change.
            let position = self.store().feed_position();
            let mut result = self.get_now(caller, read).await;
            let is_old_news = match &result {
                Ok(ReadOutcome::Found(_)) => false,
                Ok(ReadOutcome::Unchanged(_)) => read.conditions.differs.is_some(),
                Err(error) => error.code == Code::KeyNotFound && read.conditions.differs.is_none(),
            };
            if is_old_news && let Some(waiter) = &mut waiter {
                match waiter.changed().await {
                    Ok(true) => continue,
                    Ok(false) => {}
                    Err(error) => result = Err(error),
                }
            }
            return Positioned::new(position, result);
        }
    }

    async fn get_now(&self, caller: &Caller, read: &Read) -> Result<ReadOutcome, Error> {
        self.check_serving()?;
        let Read { key, conditions, .. } = read;
        loop {
            let mut checked = None;
            if !conditions.is_empty() {
                // Boxed because it is rare, and would double the size of every read's future.
                match Box::pin(self.check_conditions(key, conditions)).await? {
                    Break(header) => return Ok(ReadOutcome::Unchanged(header)),
                    Continue(version) => checked = version,
                }
            }
            let found = self.load(caller, key, read.load).await?;
            // If the value changed after the check, check again. Otherwise a client could end up
            // joining byte ranges from different versions.
            let loaded = found.as_ref().map(|found| found.value.header.version.uuid);
            if !conditions.can_fail() || loaded == checked {
                return found.map(ReadOutcome::Found).ok_or_else(|| Error::key_not_found(key));
            }
        }
    }

    async fn load(
        &self,
        caller: &Caller,
        key: &Key,
        load: Load,
    ) -> Result<Option<Reserved<Entry>>, Error> {
        let Some(entry) = self.store().peek(key)? else { return Ok(None) };
        let factor = if load == Load::Envelope { CONTENT_FACTOR } else { 1 };
        let needs = |entry: &Entry| memory::value_bytes(&entry.header).saturating_mul(factor);
        let bytes = needs(&entry);
        if load == Load::Header || (entry.body.is_some() && bytes < LARGE_BYTES_MIN) {
            return Ok(Some(Reserved::entry(entry, None)));
        }
        drop(entry);
        let read = || self.store().get(key);
        let needs = |found: &Option<Entry>| found.as_ref().map_or(0, needs);
        let (found, permit) =
            Box::pin(self.responses.read(caller.address, bytes, read, needs)).await?;
        Ok(found.map(|entry| Reserved::entry(entry, permit)))
    }

    /// Evaluates the conditions without loading the value. Breaks with the header if the caller
    /// already has it, or continues with the version that passed, if the key exists.
    async fn check_conditions(
        &self,
        key: &Key,
        conditions: &ReadConditions,
    ) -> Result<ControlFlow<Header, Option<Uuid>>, Error> {
        let header = self.store().head(key)?;
        let current =
            header.as_ref().map(|header| Current { header, displaced_twin: false, body: None });
        // Versions take precedence over dates (RFC 9110, section 13.2.2).
        let holds = match (&conditions.matches, conditions.unmodified_since, &header) {
            (Some(tags), ..) => Condition::Match(tags.clone()).holds(current),
            (None, Some(since), Some(header)) => self.is_unchanged(key, header, since).await?,
            (None, ..) => true,
        };
        if !holds {
            return Err(self.failed_read(key, header).await?);
        }
        let Some(header) = &header else { return Ok(Continue(None)) };
        let is_known = match (&conditions.differs, conditions.modified_since) {
            (Some(tags), _) => !Condition::NoneMatch(tags.clone()).holds(current),
            (None, Some(since)) => self.is_unchanged(key, header, since).await?,
            (None, None) => false,
        };
        Ok(if is_known { Break(header.clone()) } else { Continue(Some(header.version.uuid)) })
    }

    /// Returns whether the value is definitely unchanged since the given second. If two versions
    /// were written in that second, the client might have either, so this returns `false`.
    async fn is_unchanged(&self, key: &Key, header: &Header, since: u64) -> Result<bool, Error> {
        let written = header.version.timestamp.seconds();
        if written != since {
            return Ok(written < since);
        }
        let revisions = self.store().history(key, 2, 0).await?;
        let is_current = revisions.first().is_some_and(|it| it.header.version == header.version);
        let is_alone = match revisions.get(1) {
            Some(earlier) => earlier.header.version.timestamp.seconds() < since,
            // Without history, the parent might have been written in the same second.
            None => header.parent.is_none(),
        };
        Ok(is_current && is_alone)
    }

    /// Builds the error for a failed condition. It includes the current value if that is small.
    async fn failed_read(&self, key: &Key, header: Option<Header>) -> Result<Error, Error> {
        let mut current = header.map(|header| Entry { header, body: None });
        if current.as_ref().is_some_and(|entry| entry.header.content.size() <= CURRENT_BYTES_MAX) {
            current = self.store().get(key).await?.or(current);
        }
        let current = current.map(|entry| (key.clone(), entry));
        Ok(Error::precondition_failed(FailedCondition { current, ..FailedCondition::default() }))
    }
}
