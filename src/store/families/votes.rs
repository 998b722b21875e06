//! This node's part in the quorum: the roster and, on a voter, the votes. All are in the meta family.
//!
//! | key | value |
//! |---|---|
//! | `roster` | the newest roster that this node knows |
//! | `vote/ready` | the latest epoch in which it had all registers |
//! | `vote/ballots/` register | its [`Vote`] |
//! | `vote/state/` register | the [`Proposal`] that it has accepted |
//!
//! A voter must never go back on its word. So votes are synced whatever `storage.durability` says,
//! and a node that may have lost one takes a new id, which [drops](forget) them all.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use super::check::{Check, REPAIR};
use super::meta::{self, MetaChanges};
use super::{Group, codec, scan_while};
use crate::model::NodeId;
use crate::proto::quorum::{
    Ballot, Page, Proposal, Question, Register, Reply, Roster, RosterId, State, Topic, Vote,
    VoterStatus,
};
use crate::proto::wire::FRAME_BYTES_MAX;
use crate::store::engine::{Engine, Family};
use crate::store::{Shared, StorageError, Store, WriteError, lock};

pub const ROSTER: &str = "roster";
const ALL_VOTES: &str = "vote/";
const READY: &str = "vote/ready";
const BALLOTS: &str = "vote/ballots/";
const STATES: &str = "vote/state/";

/// A voter stops answering once its replies have this size. The last one can add a page.
const REPLIES_BYTES_MAX: usize = 4 << 20;
/// A page ends once it has this size.
const PAGE_BYTES_MAX: usize = 1 << 20;

type Ballots = BTreeMap<Register, Ballot>;

/// The roster that this node has stored, and whether it can vote under it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Standing {
    /// The roster. Until one is stored, this is the founding roster of the configuration.
    pub roster: Arc<Roster>,
    /// The roster's hash.
    pub roster_id: RosterId,
    /// The latest epoch in which this node had all registers, or 0.
    pub ready: u64,
}

impl Standing {
    fn new(roster: Roster, ready: u64) -> Self {
        Self { roster_id: roster.id(), roster: Arc::new(roster), ready }
    }

    pub(in crate::store) fn load(
        engine: &dyn Engine,
        founders: &[String],
    ) -> Result<Self, StorageError> {
        let roster = meta::get(engine, ROSTER)?.unwrap_or_else(|| Roster::founding(0, founders));
        Ok(Self::new(roster, meta::get(engine, READY)?.unwrap_or_default()))
    }

    /// Whether this node, which has the id `me`, votes.
    #[must_use]
    pub fn votes(&self, me: NodeId) -> bool {
        self.roster.has_voter(me) && self.ready == self.roster.epoch
    }
}

fn entry_name(kind: &str, register: Register) -> String {
    format!("{kind}{:04}", register.number())
}

/// Visits the meta entries whose names start with `prefix`, which ends in a slash.
fn visit_entries(
    engine: &dyn Engine,
    prefix: &str,
    mut visit: impl FnMut(&str, &[u8]) -> Result<(), StorageError>,
) -> Result<(), StorageError> {
    let end = format!("{}0", prefix.trim_end_matches('/'));
    scan_while(engine, Family::Meta, prefix.as_bytes(), Some(end.as_bytes()), |name, value| {
        visit(&String::from_utf8_lossy(name), value).map(|()| true)
    })
}

fn read_votes(engine: &dyn Engine) -> Result<BTreeMap<Register, Vote>, StorageError> {
    let mut votes = BTreeMap::new();
    visit_entries(engine, BALLOTS, |name, value| {
        let number = name.strip_prefix(BALLOTS).and_then(|number| number.parse::<u16>().ok());
        let register = number.and_then(|number| Register::try_from(number).ok());
        let register = register.ok_or_else(|| StorageError::damaged(name, "no such register"))?;
        votes.insert(register, meta::decode(name, value)?);
        Ok(())
    })?;
    Ok(votes)
}

fn accepted_ballots(votes: BTreeMap<Register, Vote>) -> Ballots {
    votes.into_iter().filter_map(|(register, vote)| Some((register, vote.accepted?))).collect()
}

fn decode_proposal(name: &str, bytes: &[u8]) -> Result<Proposal, StorageError> {
    codec::decode::<_, FRAME_BYTES_MAX>(name, bytes)
}

/// Returns the changes that drop all votes.
pub fn forget(engine: &dyn Engine) -> Result<MetaChanges, StorageError> {
    let mut changes = MetaChanges::new();
    visit_entries(engine, ALL_VOTES, |name, _| {
        changes.push((name.to_owned().into(), None));
        Ok(())
    })?;
    Ok(changes)
}

impl Shared {
    pub fn standing(&self) -> Standing {
        lock(&self.standing).clone()
    }

    pub fn publish_standing(&self, standing: Standing) {
        *lock(&self.standing) = standing;
        self.standing_changed.notify_waiters();
    }

    fn accepted(&self, register: Register) -> Result<Option<Proposal>, StorageError> {
        let name = entry_name(STATES, register);
        let raw = self.engine.get(Family::Meta, name.as_bytes())?;
        raw.map(|raw| decode_proposal(&name, &raw)).transpose()
    }

    /// Returns the accepted ballots whose writes this node has not all seen.
    fn unpublished(&self) -> Result<Ballots, StorageError> {
        // A context from after the votes were read could hide a write that a list must show.
        let context = self.knowledge().context.clone();
        let mut votes = read_votes(self.engine.as_ref())?;
        votes.retain(|_, vote| vote.writes.is_some_and(|writes| !context.covers(writes)));
        Ok(accepted_ballots(votes))
    }

    /// Answers a question that reads many registers, and so must not hold up the writer.
    fn survey(&self, question: &Question) -> Result<Reply, StorageError> {
        let standing = self.standing();
        if standing.roster_id != question.roster {
            return Ok(Reply::Unable);
        }
        let reply = match &question.topic {
            Topic::Registers(prefix) if standing.votes(self.identity.node) => {
                // A write that was published before the context was read is in the copy now.
                let mut registers: Vec<_> = self.unpublished()?.into_keys().collect();
                registers.extend(self.strong_keys.registers(prefix));
                Reply::Registers(registers)
            }
            Topic::Fetch { from, known } => {
                let known: Ballots = known.iter().copied().collect();
                let mut page = Page { proposals: Vec::new(), next: None };
                let mut bytes = 0;
                for (register, vote) in read_votes(self.engine.as_ref())?.split_off(from) {
                    if bytes >= PAGE_BYTES_MAX {
                        page.next = Some(register);
                        break;
                    }
                    if vote.accepted > known.get(&register).copied()
                        && let Some(proposal) = self.accepted(register)?
                    {
                        bytes += proposal.state.len();
                        page.proposals.push((register, proposal));
                    }
                }
                Reply::Page(page)
            }
            _ => Reply::Unable,
        };
        // A new roster may have dropped the votes in the meantime. It would be on disk first.
        let stored = Standing::load(self.engine.as_ref(), &self.settings.founders)?;
        Ok(if stored.roster_id == question.roster { reply } else { Reply::Unable })
    }
}

impl Group<'_> {
    fn standing(&self) -> Standing {
        self.pending.standing.clone().unwrap_or_else(|| self.shared.standing())
    }

    fn store_standing(&mut self, standing: Standing) {
        self.put_meta(ROSTER, &*standing.roster);
        self.put_meta(READY, &standing.ready);
        self.batch.changes.must_sync = true;
        self.pending.standing = Some(standing);
    }

    fn load_vote(&mut self, register: Register) -> Result<Vote, StorageError> {
        Ok(self.meta(&entry_name(BALLOTS, register))?.unwrap_or_default())
    }

    fn store_vote(&mut self, register: Register, vote: Vote, accepted: Option<&Proposal>) {
        self.put_meta(&entry_name(BALLOTS, register), &vote);
        if let Some(proposal) = accepted {
            self.put_meta(&entry_name(STATES, register), proposal);
        }
        self.batch.changes.must_sync = true;
    }

    fn load_accepted(&mut self, register: Register) -> Result<Option<Proposal>, StorageError> {
        let name = entry_name(STATES, register);
        let raw = self.batch.get(Family::Meta, name.as_bytes())?;
        raw.map(|raw| decode_proposal(&name, &raw)).transpose()
    }

    fn vote(&mut self, question: &Question, may_found: bool) -> Result<Reply, StorageError> {
        let standing = self.standing();
        if question.topic == Topic::Status {
            // Nobody may count on a node that is leaving, although it votes until it stops.
            if self.shared.is_leaving.load(Ordering::Relaxed) {
                return Ok(Reply::Unable);
            }
            let Standing { roster_id: roster, ready, .. } = standing;
            return Ok(Reply::Status(VoterStatus { roster, ready }));
        }
        let may_vote = if standing.roster.is_founded() {
            standing.votes(self.shared.identity.node)
        } else {
            may_found
        };
        if !may_vote || standing.roster_id != question.roster {
            return Ok(Reply::Unable);
        }
        match &question.topic {
            Topic::Read(register) => Ok(Reply::Granted(self.load_accepted(*register)?)),
            Topic::Prepare(register, ballot) => {
                let mut vote = self.load_vote(*register)?;
                if !vote.promise(*ballot) {
                    return Ok(Reply::Refused(vote.promised));
                }
                let accepted = self.load_accepted(*register)?;
                self.store_vote(*register, vote, None);
                Ok(Reply::Granted(accepted))
            }
            Topic::Accept(register, proposal) => {
                let mut vote = self.load_vote(*register)?;
                if !vote.accept(proposal) {
                    return Ok(Reply::Refused(vote.promised));
                }
                self.store_vote(*register, vote, Some(proposal));
                Ok(Reply::Granted(None))
            }
            Topic::Registers(_) | Topic::Status | Topic::Fetch { .. } => Ok(Reply::Unable),
        }
    }

    fn learn_roster(&mut self, roster: Roster) -> Result<(), StorageError> {
        let old = self.standing();
        if !roster.replaces(&old.roster) {
            return Ok(());
        }
        let me = self.shared.identity.node;
        let mut ready = old.ready;
        let is_needed = roster.has_voter(me) || roster.had_voter(me);
        if roster.generation != old.roster.generation || !is_needed {
            // The scan does not see the votes that this group has cast.
            let cast = self.batch.changes.writes.iter().filter(|(family, name, _)| {
                *family == Family::Meta && name.starts_with(ALL_VOTES.as_bytes())
            });
            let mut names: Vec<_> = cast.map(|(_, name, _)| name.clone()).collect();
            let stored = forget(self.shared.engine.as_ref())?;
            names.extend(stored.iter().map(|(name, _)| name.as_bytes().to_vec()));
            for name in names {
                self.batch.delete(Family::Meta, &name);
            }
            ready = 0;
        }
        // The first voters have nothing to fetch.
        if roster.epoch == 1 && roster.has_voter(me) {
            ready = 1;
        }
        self.store_standing(Standing::new(roster, ready));
        Ok(())
    }

    /// Whether this node has yet to fetch the registers for the given roster.
    fn is_fetching(&self, roster: RosterId) -> bool {
        let standing = self.standing();
        standing.roster_id == roster && standing.ready < standing.roster.epoch
    }
}

impl Store {
    /// The standing as of the last commit.
    #[must_use]
    pub fn standing(&self) -> Standing {
        self.shared.standing()
    }

    /// Waits until the standing satisfies `is_awaited`, and returns it. Cancel safe.
    pub async fn await_standing(&self, is_awaited: impl Fn(&Standing) -> bool) -> Standing {
        loop {
            let changed = self.shared.standing_changed.notified();
            let standing = self.standing();
            if is_awaited(&standing) {
                return standing;
            }
            changed.await;
        }
    }

    /// Stores `roster` if it replaces the current one.
    ///
    /// # Errors
    /// Fails on shutdown or a storage error.
    pub async fn learn_roster(&self, roster: Roster) -> Result<(), WriteError> {
        if !roster.replaces(&self.standing().roster) {
            return Ok(());
        }
        self.run(None, move |group| Ok(group.learn_roster(roster)?)).await
    }

    /// Answers questions as a voter, once the votes are durable. If the replies would not fit in a
    /// frame, it answers only the first ones. It takes part in a founding only if `may_found`.
    pub async fn answer(&self, questions: Vec<Question>, may_found: bool) -> Vec<Reply> {
        let is_survey =
            |it: &Question| matches!(it.topic, Topic::Registers(_) | Topic::Fetch { .. });
        let questions: Arc<[Question]> = questions.into();
        let asked = Arc::clone(&questions);
        let voted = self.run(None, move |group| {
            let vote = |question| group.vote(question, may_found).unwrap_or(Reply::Unable);
            Ok(fill_frame(asked.iter().map(vote)))
        });
        let Ok(replies) = voted.await else { return vec![Reply::Unable; questions.len()] };
        if !questions.iter().any(is_survey) {
            return replies;
        }
        self.blocking(move |store| {
            fill_frame(questions.iter().zip(replies).map(|(question, reply)| {
                if is_survey(question) {
                    store.shared.survey(question).unwrap_or(Reply::Unable)
                } else {
                    reply
                }
            }))
        })
        .await
    }

    /// Returns the ballot that this node has accepted for each register.
    ///
    /// # Errors
    /// Fails on a storage error or damaged data.
    pub async fn accepted_ballots(&self) -> Result<Ballots, StorageError> {
        self.blocking(|store| read_votes(store.shared.engine.as_ref()).map(accepted_ballots)).await
    }

    /// Returns the accepted ballots that show unfinished work: an accepted write that this node has
    /// not seen, or an accepted roster that it has not stored.
    ///
    /// # Errors
    /// Fails on a storage error or damaged data.
    pub async fn unsettled(&self) -> Result<Ballots, StorageError> {
        self.blocking(|store| {
            let mut ballots = store.shared.unpublished()?;
            if let Some(proposal) = store.shared.accepted(Register::ROSTER)?
                && let Ok(State { next_roster: Some(next), .. }) = State::decode(&proposal)
                && next.epoch > store.standing().roster.epoch
            {
                ballots.insert(Register::ROSTER, proposal.ballot);
            }
            Ok(ballots)
        })
        .await
    }

    /// Takes over the proposals of a page that are newer than this node's. A voter that is already
    /// serving the roster ignores them, since a page could go back on a promise.
    ///
    /// # Errors
    /// Fails on shutdown or a storage error.
    pub async fn take_page(&self, roster: RosterId, page: Page) -> Result<(), WriteError> {
        self.run(None, move |group| {
            if !group.is_fetching(roster) {
                return Ok(());
            }
            for (register, proposal) in &page.proposals {
                let mut vote = group.load_vote(*register)?;
                if vote.adopt(proposal) {
                    group.store_vote(*register, vote, Some(proposal));
                }
            }
            Ok(())
        })
        .await
    }

    /// Starts to vote under `roster`. Call this once all registers have been fetched.
    ///
    /// # Errors
    /// Fails on shutdown or a storage error.
    pub async fn start_voting(&self, roster: RosterId) -> Result<(), WriteError> {
        self.run(None, move |group| {
            if group.is_fetching(roster) {
                let standing = group.standing();
                group.store_standing(Standing { ready: standing.roster.epoch, ..standing });
            }
            Ok(())
        })
        .await
    }
}

/// Takes replies until they fill a frame.
fn fill_frame(replies: impl Iterator<Item = Reply>) -> Vec<Reply> {
    let mut frame = Vec::new();
    let mut bytes = 0;
    for reply in replies {
        bytes += reply.size();
        frame.push(reply);
        if bytes >= REPLIES_BYTES_MAX {
            break;
        }
    }
    frame
}

/// Checks that the roster and the votes can be read, and that each vote matches its proposal.
pub fn verify(check: &mut Check<'_>) -> Result<(), StorageError> {
    check.meta::<Roster>(ROSTER);
    check.meta::<u64>(READY);
    for (register, vote) in read_votes(check.engine)? {
        let name = entry_name(STATES, register);
        let raw = check.engine.get(Family::Meta, name.as_bytes())?;
        let proposal = raw.map(|raw| decode_proposal(&name, &raw)).transpose()?;
        let is_valid = proposal.as_ref().is_none_or(|proposal| State::decode(proposal).is_ok());
        if !is_valid || proposal.map(|proposal| proposal.ballot) != vote.accepted {
            check.found(Family::Meta, name.as_bytes(), "the vote is damaged", REPAIR);
        }
    }
    Ok(())
}
