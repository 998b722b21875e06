//! Reading one key.

use std::time::Duration;

use super::shared::access::{Caller, Right};
use super::shared::error::{Error, FailedCondition};
use super::shared::memory::{self, CONTENT_FACTOR, LARGE_BYTES_MIN, Reserved};
use super::shared::strong::poll_interval;
use super::shared::waiting::{Poll, Wake, check_wait, long_poll};
use super::{Answered, Consistency, Ops};
use kvs_client::api::code::Code;
use kvs_core::model::condition::Current;
use kvs_core::model::{Condition, Header, Key, Tags};
use kvs_store::feed::Scope;
use kvs_store::{CURRENT_BYTES_MAX, Entry};

pub(crate) struct Read {
    pub(crate) key: Key,
    /// By default, the quorum answers for a strong key.
    pub(crate) consistency: Option<Consistency>,
    pub(crate) load: ResponseContent,
    pub(crate) conditions: ReadConditions,
    /// How long to wait until the value differs or, without `differs`, until it exists.
    pub(crate) wait: Option<Duration>,
}

/// What the response will contain, which decides how much memory it needs.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum ResponseContent {
    Header,
    Bytes,
    /// The value as part of a JSON document.
    Envelope,
}

impl ResponseContent {
    pub(super) fn bytes(self, entry: &Entry) -> usize {
        let factor = match self {
            Self::Header => 0,
            Self::Bytes => 1,
            Self::Envelope => CONTENT_FACTOR,
        };
        memory::value_bytes(&entry.header).saturating_mul(factor)
    }
}

/// A read's preconditions.
#[derive(Default)]
pub(crate) struct ReadConditions {
    /// The read fails unless the value has one of these versions.
    pub(crate) matches: Option<Tags>,
    /// The caller already has these versions.
    pub(crate) differs: Option<Tags>,
}

impl ReadConditions {
    pub(crate) fn is_empty(&self) -> bool {
        self.matches.is_none() && self.differs.is_none()
    }

    /// Evaluates the conditions against the header of the live value.
    fn check(&self, header: Option<&Header>) -> ReadVerdict {
        let current =
            header.map(|header| Current { header, replaced_same_timestamp: false, body: None });
        if let Some(tags) = &self.matches
            && !Condition::Match(tags.clone()).holds(current)
        {
            return ReadVerdict::Failed;
        }
        if let Some(tags) = &self.differs
            && let Some(header) = header
            && !Condition::NoneMatch(tags.clone()).holds(current)
        {
            return ReadVerdict::Unchanged(header.clone());
        }
        ReadVerdict::Passed
    }
}

/// What a read's conditions say about the live value.
enum ReadVerdict {
    Passed,
    Failed,
    /// The caller already has this version.
    Unchanged(Header),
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
    ) -> Result<Answered<ReadOutcome>, Error> {
        caller.check(&read.key, Right::READ)?;
        let by = Consistency::Quorum.unless_overridden(read.consistency, read.key.is_strong())?;
        self.check_serving_by(by)?;
        let answer = match check_wait(read.wait)? {
            None => self.get_now(caller, read, by).await,
            // Boxed to keep the future of an ordinary read small.
            Some(wait) => Box::pin(self.get_when_changed(caller, read, by, wait)).await,
        };
        answer.map_err(|error| Error { by, ..error })
    }

    async fn get_when_changed(
        &self,
        caller: &Caller,
        read: &Read,
        by: Option<Consistency>,
        wait: Duration,
    ) -> Result<Answered<ReadOutcome>, Error> {
        let awaits_creation = read.conditions.differs.is_none();
        let poll = || async {
            let answer = self.get_now(caller, read, by).await;
            let current = match &answer {
                Ok(Answered { value: ReadOutcome::Unchanged(header), .. }) => Some(header),
                Err(error) if error.code == Code::KeyNotFound && awaits_creation => None,
                _ => return Ok(Poll::Ready(answer)),
            };
            let wake = match by {
                Some(Consistency::Quorum) => Wake::after(poll_interval(self, current)),
                _ => Wake::default(),
            };
            Ok(Poll::Pending(answer, wake))
        };
        let limits = (self.clock().instant() + wait, self.route_wait(by));
        long_poll(self, Scope::Key(read.key.clone()), limits, self.hold_wait_slot(caller), poll)
            .await?
    }

    async fn get_now(
        &self,
        caller: &Caller,
        read: &Read,
        by: Option<Consistency>,
    ) -> Result<Answered<ReadOutcome>, Error> {
        // Take the position first, so that a watch from it cannot miss a change.
        let position = self.store().feed().position();
        let outcome = match by {
            // Boxed to keep the future of an ordinary read small.
            Some(Consistency::Quorum) => Box::pin(self.get_from_quorum(caller, read)).await,
            _ => self.get_local(caller, read).await,
        };
        Ok(Answered { value: outcome.map_err(|error| error.read_at(position))?, position, by })
    }

    async fn get_from_quorum(&self, caller: &Caller, read: &Read) -> Result<ReadOutcome, Error> {
        let found = self.node.quorum.read(&read.key).await?;
        match read.conditions.check(found.as_ref().map(|entry| &entry.header)) {
            ReadVerdict::Failed => return Err(precondition_error(&read.key, found)),
            ReadVerdict::Unchanged(header) => return Ok(ReadOutcome::Unchanged(header)),
            ReadVerdict::Passed => {}
        }
        let entry = found.ok_or_else(|| Error::key_not_found(&read.key))?;
        let permit = self.memory.responses.permit(caller.address, read.load.bytes(&entry)).await?;
        Ok(ReadOutcome::Found(Reserved::entry(entry, permit)))
    }

    async fn get_local(&self, caller: &Caller, read: &Read) -> Result<ReadOutcome, Error> {
        let Read { key, conditions, .. } = read;
        loop {
            let mut checked = None;
            if !conditions.is_empty() {
                let header = self.store().head(key).await?;
                match conditions.check(header.as_ref()) {
                    // Boxed because it is rare, and would enlarge every read's future.
                    ReadVerdict::Failed => {
                        return Err(Box::pin(self.local_precondition_error(key, header)).await?);
                    }
                    ReadVerdict::Unchanged(header) => return Ok(ReadOutcome::Unchanged(header)),
                    ReadVerdict::Passed => checked = header.map(|header| header.version.uuid),
                }
            }
            let found = self.load(caller, key, read.load).await?;
            // If the value changed after the check, check again. Otherwise a client could end up
            // joining byte ranges from different versions.
            let loaded = found.as_ref().map(|found| found.value.header.version.uuid);
            if conditions.matches.is_none() || loaded == checked {
                return found.map(ReadOutcome::Found).ok_or_else(|| Error::key_not_found(key));
            }
        }
    }

    pub(super) async fn load(
        &self,
        caller: &Caller,
        key: &Key,
        load: ResponseContent,
    ) -> Result<Option<Reserved<Entry>>, Error> {
        if load == ResponseContent::Header {
            let header = self.store().head(key).await?;
            return Ok(header.map(|header| Reserved::entry(Entry { header, body: None }, None)));
        }
        let Some(entry) = self.store().peek(key).await? else { return Ok(None) };
        let bytes = load.bytes(&entry);
        if entry.body.is_some() && bytes < LARGE_BYTES_MIN {
            return Ok(Some(Reserved::entry(entry, None)));
        }
        drop(entry);
        let read = || self.store().get(key);
        let needs = |found: &Option<Entry>| found.as_ref().map_or(0, |entry| load.bytes(entry));
        let (found, permit) =
            Box::pin(self.memory.responses.read(caller.address, bytes, read, needs)).await?;
        Ok(found.map(|entry| Reserved::entry(entry, permit)))
    }

    /// Like [`precondition_error`], but first loads the current value if that is small.
    async fn local_precondition_error(
        &self,
        key: &Key,
        header: Option<Header>,
    ) -> Result<Error, Error> {
        let mut current = header.map(|header| Entry { header, body: None });
        if current.as_ref().is_some_and(|entry| entry.header.content.size() <= CURRENT_BYTES_MAX) {
            current = self.store().get(key).await?.or(current);
        }
        Ok(precondition_error(key, current))
    }
}

fn precondition_error(key: &Key, current: Option<Entry>) -> Error {
    let current = current.map(|entry| (key.clone(), entry));
    Error::precondition_failed(FailedCondition { current, ..FailedCondition::default() })
}
