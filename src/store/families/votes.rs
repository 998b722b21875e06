//! This node's part in the quorum: the roster and, on a voter, the votes. All are in the meta family.
//!
//! | key | value |
//! |---|---|
//! | `roster` | the newest roster that this node knows |
//! | `start` | a number that rises with each process that has proposed |
//! | `vote/ready` | the latest epoch in which it had all registers |
//! | `vote/ballots/` register | its [`Vote`] |
//! | `vote/rows/` register `/` name | a row of the state that it has accepted |
//!
//! A voter must never go back on its word. So votes are synced whatever `storage.durability` says,
//! and a node that may have lost one takes a new id, which [drops](forget) them all.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::Ordering;

use bytes::Bytes;

use super::check::{Check, REPAIR};
use super::meta::{self, MetaChanges};
use super::{Group, Pending, scan_while};
use crate::model::NodeId;
use crate::proto::quorum::{
    Ballot, Page, Proposal, Question, Register, Reply, Roster, RosterId, Row, Topic, Vote,
    VoterStatus,
};
use crate::store::engine::{Engine, Family};
use crate::store::{Shared, StorageError, Store, WriteError, lock};

pub const ROSTER: &str = "roster";
const START: &str = "start";
const ALL_VOTES: &str = "vote/";
const READY: &str = "vote/ready";
const BALLOTS: &str = "vote/ballots/";
const ROWS: &str = "vote/rows/";

/// A voter stops answering once its replies have this size. The last one can add a page.
const REPLIES_BYTES_MAX: usize = 2 << 20;
/// A page ends once it has this size.
const PAGE_BYTES_MAX: usize = 1 << 20;

pub type Rows = BTreeMap<String, Bytes>;

/// The roster that this node has stored, and whether it can vote under it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Standing {
    /// The roster, which has no voters until this node has learned of a quorum.
    pub roster: Arc<Roster>,
    /// The roster's hash.
    pub roster_id: RosterId,
    /// The latest epoch in which this node had all registers, or 0.
    pub ready: u64,
}

impl Standing {
    /// Pairs a roster with the epoch that a node is `ready` for.
    #[must_use]
    pub fn new(roster: Roster, ready: u64) -> Self {
        Self { roster_id: roster.id(), roster: Arc::new(roster), ready }
    }

    /// Whether the node with this standing, which has the id `me`, votes.
    #[must_use]
    pub fn votes(&self, me: NodeId) -> bool {
        let Self { roster, ready, .. } = self;
        roster.is_founded() && roster.seat(me).is_some() && *ready == roster.epoch
    }
}

/// Everything but the rows, as of the last commit. Reads are answered from here.
pub struct Votes {
    pub standing: Standing,
    all: BTreeMap<Register, Vote>,
    /// The registers that lack writes which were chosen. Not stored.
    lost: BTreeSet<Register>,
}

impl Votes {
    pub fn load(engine: &dyn Engine) -> Result<Self, StorageError> {
        let roster = meta::get(engine, ROSTER)?.unwrap_or_default();
        let standing = Standing::new(roster, meta::get(engine, READY)?.unwrap_or_default());
        Ok(Self { standing, all: read_votes(engine)?, lost: BTreeSet::new() })
    }

    fn get(&self, register: Register) -> Vote {
        self.all.get(&register).copied().unwrap_or_default()
    }

    fn serves(&self, roster: RosterId, me: NodeId) -> bool {
        self.standing.roster_id == roster && self.standing.votes(me)
    }
}

fn vote_name(register: Register) -> String {
    format!("{BALLOTS}{:04}", register.number())
}

fn row_name(register: Register, name: &str) -> String {
    format!("{ROWS}{:04}/{name}", register.number())
}

/// Returns the register whose number `text` starts with.
fn register_in(text: &str) -> Option<Register> {
    Register::try_from(text.get(..4)?.parse::<u16>().ok()?).ok()
}

/// Visits the meta entries whose names start with `prefix`, and passes the rest of each name.
fn visit_entries(
    engine: &dyn Engine,
    prefix: &str,
    mut visit: impl FnMut(&str, &[u8]) -> Result<(), StorageError>,
) -> Result<(), StorageError> {
    // UTF-8 has no such byte.
    let end = [prefix.as_bytes(), &[0xFF]].concat();
    scan_while(engine, Family::Meta, prefix.as_bytes(), Some(&end), |name, value| {
        let rest = name.get(prefix.len()..).unwrap_or_default();
        visit(&String::from_utf8_lossy(rest), value).map(|()| true)
    })
}

fn read_votes(engine: &dyn Engine) -> Result<BTreeMap<Register, Vote>, StorageError> {
    let mut votes = BTreeMap::new();
    visit_entries(engine, BALLOTS, |number, value| {
        let register = register_in(number);
        let register =
            register.ok_or_else(|| StorageError::damaged(BALLOTS, "no such register"))?;
        votes.insert(register, meta::decode(BALLOTS, value)?);
        Ok(())
    })?;
    Ok(votes)
}

/// Returns the changes that drop all votes.
pub fn forget(engine: &dyn Engine) -> Result<MetaChanges, StorageError> {
    let mut changes = MetaChanges::new();
    visit_entries(engine, ALL_VOTES, |rest, _| {
        changes.push((format!("{ALL_VOTES}{rest}").into(), None));
        Ok(())
    })?;
    Ok(changes)
}

impl Shared {
    pub fn standing(&self) -> Standing {
        lock(&self.votes).standing.clone()
    }

    /// Shows the votes of a group that has been committed.
    pub fn publish_votes(&self, group: &mut Pending) -> Result<(), StorageError> {
        let standing = group.standing.take();
        let indexed =
            standing.as_ref().map(|it| self.strong_keys.follow(&*self.engine, &it.roster));
        let mut votes = lock(&self.votes);
        for (register, vote) in std::mem::take(&mut group.votes) {
            match vote {
                Some(vote) => votes.all.insert(register, vote),
                None => votes.all.remove(&register),
            };
        }
        if let Some(standing) = standing {
            if standing.roster.seed != votes.standing.roster.seed {
                votes.lost.clear();
            }
            votes.standing = standing;
            self.standing_changed.notify_waiters();
        }
        indexed.unwrap_or(Ok(()))
    }

    pub fn reload_votes(&self) -> Result<(), StorageError> {
        let votes = Votes::load(&*self.engine)?;
        self.strong_keys.follow(&*self.engine, &votes.standing.roster)?;
        *lock(&self.votes) = votes;
        self.standing_changed.notify_waiters();
        Ok(())
    }

    pub fn row(&self, register: Register, name: &str) -> Result<Option<Bytes>, StorageError> {
        self.engine.get(Family::Meta, row_name(register, name).as_bytes())
    }

    /// Returns the rows whose names start with `prefix`.
    pub fn rows(&self, register: Register, prefix: &str) -> Result<Rows, StorageError> {
        let mut rows = Rows::new();
        visit_entries(&*self.engine, &row_name(register, prefix), |rest, value| {
            rows.insert(format!("{prefix}{rest}"), Bytes::copy_from_slice(value));
            Ok(())
        })?;
        Ok(rows)
    }

    /// Whether the disk still has the state with this ballot. Ballots only rise, so all rows that
    /// were read since it was accepted then belong to it.
    pub fn still_has(&self, register: Register, ballot: Ballot) -> Result<bool, StorageError> {
        let vote: Option<Vote> = meta::get(&*self.engine, &vote_name(register))?;
        Ok(vote.and_then(|vote| vote.accepted) == Some(ballot))
    }

    /// Returns how many of a register's writes this node's copy has seen, at least.
    fn seen(&self, roster: &Roster, register: Register) -> u64 {
        self.knowledge().context.last(roster.actor(register))
    }

    /// Answers a question that needs no commit, and so does not have to wait for the writer.
    fn look_up(&self, question: &Question) -> Option<Reply> {
        let me = self.identity.node;
        match &question.topic {
            Topic::Read(register) => {
                let seen = self.seen(&self.standing().roster, *register);
                let votes = lock(&self.votes);
                let shown = Reply::Shown(votes.get(*register).show(seen), None);
                Some(if votes.serves(question.roster, me) { shown } else { Reply::Unable })
            }
            Topic::Registers(prefix) => {
                // A context from after the votes were read could hide a write that a list must show.
                let context = self.knowledge().context.clone();
                let votes = lock(&self.votes);
                if !votes.serves(question.roster, me) {
                    return Some(Reply::Unable);
                }
                let mut registers = BTreeSet::new();
                for (register, vote) in &votes.all {
                    if vote.head.writes().is_some_and(|writes| !context.covers(writes)) {
                        registers.insert(*register);
                    }
                }
                drop(votes);
                // A write that was published before the context was read is in the copy now.
                registers.extend(self.strong_keys.registers(prefix));
                Some(Reply::Registers(registers.into_iter().collect()))
            }
            _ => None,
        }
    }
}

impl Group<'_> {
    pub fn standing(&self) -> Standing {
        self.pending.standing.clone().unwrap_or_else(|| self.shared.standing())
    }

    fn store_standing(&mut self, standing: Standing) {
        self.put_meta(ROSTER, &*standing.roster);
        self.put_meta(READY, &standing.ready);
        self.batch.changes.must_sync = true;
        self.pending.standing = Some(standing);
    }

    pub fn load_vote(&self, register: Register) -> Vote {
        match self.pending.votes.get(&register) {
            Some(changed) => changed.unwrap_or_default(),
            None => lock(&self.shared.votes).get(register),
        }
    }

    fn store_vote(&mut self, register: Register, vote: Vote) {
        self.put_meta(&vote_name(register), &vote);
        self.pending.votes.insert(register, Some(vote));
        self.batch.changes.must_sync = true;
    }

    fn voted_registers(&self) -> BTreeSet<Register> {
        lock(&self.shared.votes).all.keys().chain(self.pending.votes.keys()).copied().collect()
    }

    /// Returns the whole state that this node has accepted.
    pub fn accepted(&mut self, register: Register) -> Result<Option<Proposal>, StorageError> {
        let Vote { accepted: Some(ballot), head, .. } = self.load_vote(register) else {
            return Ok(None);
        };
        let mut rows = self.shared.rows(register, "")?;
        if self.pending.votes.contains_key(&register) {
            let prefix = row_name(register, "");
            for (_, name, value) in
                self.batch.changes.writes.iter().filter(|it| it.0 == Family::Meta)
            {
                let Some(name) = name.strip_prefix(prefix.as_bytes()) else { continue };
                let name = String::from_utf8_lossy(name).into_owned();
                match value {
                    Some(value) => rows.insert(name, value.clone()),
                    None => rows.remove(&name),
                };
            }
        }
        let rows = rows.into_iter().map(|(name, value)| (name, Some(value))).collect();
        let state = Proposal { ballot, base: None, head, rows };
        self.batch.bytes += state.size();
        Ok(Some(state))
    }

    fn store_rows(&mut self, register: Register, rows: &[Row]) {
        for (name, value) in rows {
            self.batch.set(Family::Meta, row_name(register, name).into_bytes(), value.clone());
        }
    }

    fn drop_rows(&mut self, register: Register) -> Result<(), StorageError> {
        for (name, _) in self.accepted(register)?.map(|state| state.rows).unwrap_or_default() {
            self.batch.delete(Family::Meta, row_name(register, &name).as_bytes());
        }
        Ok(())
    }

    pub fn drop_vote(&mut self, register: Register) -> Result<(), StorageError> {
        self.drop_rows(register)?;
        self.batch.delete(Family::Meta, vote_name(register).as_bytes());
        self.pending.votes.insert(register, None);
        Ok(())
    }

    fn store_accepted(
        &mut self,
        register: Register,
        vote: Vote,
        proposal: &Proposal,
    ) -> Result<(), StorageError> {
        if proposal.base.is_none() {
            self.drop_rows(register)?;
        }
        self.store_rows(register, &proposal.rows);
        self.store_vote(register, vote);
        Ok(())
    }

    /// Takes over a whole state if it is newer, regardless of promises.
    pub fn adopt(&mut self, register: Register, state: &Proposal) -> Result<(), StorageError> {
        let mut vote = self.load_vote(register);
        if vote.adopt(state) { self.store_accepted(register, vote, state) } else { Ok(()) }
    }

    fn vote(&mut self, question: &Question) -> Result<Reply, StorageError> {
        let standing = self.standing();
        let Standing { roster, roster_id, ready } = &standing;
        if question.topic == Topic::Status {
            // Nobody may count on a node that is leaving, although it votes until it stops.
            if self.shared.is_leaving.load(Ordering::Relaxed) {
                return Ok(Reply::Unable);
            }
            let votes_lost = !lock(&self.shared.votes).lost.is_empty();
            return Ok(Reply::Status(VoterStatus {
                roster: *roster_id,
                ready: *ready,
                votes_lost,
            }));
        }
        if *roster_id != question.roster {
            return Ok(Reply::Unable);
        }
        match &question.topic {
            Topic::Fetch { from, known } => self.page(*from, known).map(Reply::Page),
            _ if !standing.votes(self.shared.identity.node) => Ok(Reply::Unable),
            Topic::Prepare { register, ballot, known } if roster.has_made(*ballot) => {
                let mut vote = self.load_vote(*register);
                if !vote.promise(*ballot) {
                    return Ok(Reply::Refused(vote.promised));
                }
                let state = if vote.accepted > *known { self.accepted(*register)? } else { None };
                self.store_vote(*register, vote);
                let seen = self.context.last(roster.actor(*register));
                Ok(Reply::Shown(vote.show(seen), state.map(Box::new)))
            }
            Topic::Accept(register, proposal) if roster.has_made(proposal.ballot) => {
                let old = self.load_vote(*register);
                let mut vote = old;
                let reply = vote.accept(proposal);
                if vote != old {
                    self.store_accepted(*register, vote, proposal)?;
                }
                Ok(reply)
            }
            _ => Ok(Reply::Unable),
        }
    }

    fn page(&mut self, from: Register, known: &[(Register, Ballot)]) -> Result<Page, StorageError> {
        let known: BTreeMap<_, _> = known.iter().copied().collect();
        let mut page = Page { proposals: Vec::new(), next: None };
        let mut bytes = 0;
        for register in self.voted_registers().split_off(&from) {
            if bytes >= PAGE_BYTES_MAX {
                page.next = Some(register);
                break;
            }
            if self.load_vote(register).accepted > known.get(&register).copied()
                && let Some(state) = self.accepted(register)?
            {
                bytes += state.size();
                page.proposals.push((register, state));
            }
        }
        Ok(page)
    }

    fn learn_roster(&mut self, roster: Roster) -> Result<(), StorageError> {
        if roster.replaces(&self.standing().roster) { self.store_roster(roster) } else { Ok(()) }
    }

    fn store_roster(&mut self, roster: Roster) -> Result<(), StorageError> {
        let Standing { roster: old, mut ready, .. } = self.standing();
        let me = self.shared.identity.node;
        let is_same_generation = roster.seed == old.seed;
        let keeps_votes = if roster.epoch == 0 {
            // The founder is about to fetch them.
            ready = 0;
            roster.secret == old.secret
        } else if roster.epoch == 1 && old.seat(me).is_some() && is_same_generation {
            // This node is the founder, and has restarted the registers.
            ready = 1;
            true
        } else {
            is_same_generation && old.is_founded() && roster.names(me)
        };
        if !keeps_votes {
            ready = 0;
            for register in self.voted_registers() {
                // Half of the votes must not be committed.
                self.drop_vote(register).inspect_err(|error| self.batch.fail(error.clone()))?;
            }
        }
        self.store_standing(Standing::new(roster, ready));
        Ok(())
    }

    /// Whether this node has the given roster, but does not vote under it.
    fn may_fetch(&self, roster: RosterId) -> bool {
        let standing = self.standing();
        standing.roster_id == roster && !standing.votes(self.shared.identity.node)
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

    /// Stores the first roster of a generation that this node founds, unless another generation has
    /// replaced the one in `before`.
    ///
    /// # Errors
    /// Fails on shutdown or a storage error.
    pub async fn begin_founding(&self, before: &Roster, roster: Roster) -> Result<(), WriteError> {
        let generation = |it: &Roster| (it.exists(), it.lineage, it.generation);
        let before = generation(before);
        self.run(None, move |group| {
            if generation(&group.standing().roster) == before {
                group.store_roster(roster)?;
            }
            Ok(())
        })
        .await
    }

    /// Returns a number that is higher than any that an earlier process on this disk has got.
    ///
    /// # Errors
    /// Fails on shutdown or a storage error.
    pub async fn count_start(&self) -> Result<u64, WriteError> {
        self.run(None, |group| {
            // The clock helps if the disk has been set back.
            let start = group.meta::<u64>(START)?.unwrap_or_default().saturating_add(1);
            let start = start.max(group.now.micros() / 1_000_000);
            group.put_meta(START, &start);
            group.batch.changes.must_sync = true;
            Ok(start)
        })
        .await
    }

    /// Answers questions as a voter, once the votes are durable. If the replies would not fit in a
    /// frame, it answers only the first ones.
    pub async fn answer(&self, questions: Vec<Question>) -> Vec<Reply> {
        let has_list = questions.iter().any(|it| matches!(it.topic, Topic::Registers(_)));
        let look_up = move |store: &Self| {
            let (mut looked_up, mut bytes) = (Vec::new(), 0);
            for question in questions {
                let reply = store.shared.look_up(&question);
                bytes += reply.as_ref().map_or(0, Reply::size);
                looked_up.push((question, reply));
                if bytes >= REPLIES_BYTES_MAX {
                    break;
                }
            }
            looked_up
        };
        let looked_up = if has_list { self.blocking(look_up).await } else { look_up(self) };
        if looked_up.iter().all(|(_, reply)| reply.is_some()) {
            return looked_up.into_iter().filter_map(|(_, reply)| reply).collect();
        }
        let count = looked_up.len();
        let voted = self.run(None, move |group| {
            let (mut replies, mut bytes) = (Vec::new(), 0);
            for (question, reply) in looked_up {
                let reply = reply.unwrap_or_else(|| group.vote(&question).unwrap_or(Reply::Unable));
                bytes += reply.size();
                replies.push(reply);
                if bytes >= REPLIES_BYTES_MAX {
                    break;
                }
            }
            Ok(replies)
        });
        voted.await.unwrap_or_else(|_| vec![Reply::Unable; count])
    }

    /// Returns this node's vote, and how many of the register's writes its copy had seen before.
    #[must_use]
    pub fn vote(&self, roster: &Roster, register: Register) -> (Vote, u64) {
        let seen = self.shared.seen(roster, register);
        (lock(&self.shared.votes).get(register), seen)
    }

    /// Returns the whole state that this node has accepted for `register`.
    ///
    /// # Errors
    /// Fails on shutdown or a storage error.
    pub async fn accepted(&self, register: Register) -> Result<Option<Proposal>, WriteError> {
        self.run(None, move |group| Ok(group.accepted(register)?)).await
    }

    /// Returns the ballot that this node has accepted for each register.
    #[must_use]
    pub fn accepted_ballots(&self) -> BTreeMap<Register, Ballot> {
        let votes = lock(&self.shared.votes);
        votes.all.iter().filter_map(|(register, vote)| Some((*register, vote.accepted?))).collect()
    }

    /// Returns the registers whose vote and copy do not have the same writes, with their ballots.
    #[must_use]
    pub fn unsettled(&self) -> BTreeMap<Register, Option<Ballot>> {
        let context = self.context();
        let votes = lock(&self.shared.votes);
        let mut unsettled = BTreeMap::new();
        for register in Register::for_keys() {
            let Vote { accepted, head, .. } = votes.get(register);
            let is_ahead = head.writes().is_some_and(|writes| !context.covers(writes));
            let is_behind = head.count() < context.last(votes.standing.roster.actor(register));
            if is_ahead || is_behind || votes.lost.contains(&register) {
                unsettled.insert(register, accepted);
            }
        }
        unsettled
    }

    /// Notes whether a register lacks writes that were chosen. Returns whether that is news.
    #[must_use]
    pub fn note_lost(&self, register: Register, is_lost: bool) -> bool {
        let lost = &mut lock(&self.shared.votes).lost;
        if is_lost { lost.insert(register) } else { lost.remove(&register) }
    }

    /// The number of registers that lack writes which were chosen.
    #[must_use]
    pub fn lost_registers(&self) -> usize {
        lock(&self.shared.votes).lost.len()
    }

    /// Takes over the states of a page that are newer than this node's. A voter that is already
    /// serving the roster ignores them, since a page could go back on a promise.
    ///
    /// # Errors
    /// Fails on shutdown or a storage error.
    pub async fn take_page(&self, roster: RosterId, page: Page) -> Result<(), WriteError> {
        self.run(None, move |group| {
            if group.may_fetch(roster) {
                for (register, state) in &page.proposals {
                    group.adopt(*register, state)?;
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
            if group.may_fetch(roster) {
                let standing = group.standing();
                group.store_standing(Standing { ready: standing.roster.epoch, ..standing });
            }
            Ok(())
        })
        .await
    }
}

/// Checks that the roster and the votes can be read, and that each row belongs to a vote.
pub fn verify(check: &mut Check<'_>) -> Result<(), StorageError> {
    check.meta::<Roster>(ROSTER);
    check.meta::<u64>(START);
    check.meta::<u64>(READY);
    let engine = check.engine;
    let votes = read_votes(engine)?;
    visit_entries(engine, ROWS, |rest, _| {
        let vote = register_in(rest).and_then(|register| votes.get(&register));
        if vote.is_none_or(|vote| vote.accepted.is_none()) {
            let name = format!("{ROWS}{rest}");
            check.found(Family::Meta, name.as_bytes(), "the vote for this row is missing", REPAIR);
        }
        Ok(())
    })
}
