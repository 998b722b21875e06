//! The roster: how the quorum is founded, changed and recovered, and what a voter does by itself to
//! keep its vote.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::time::Duration;

use futures_util::future::join_all;
use futures_util::stream::FuturesUnordered;
use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};
use tokio::time::{Instant, sleep, sleep_until, timeout};

use super::batch::Task;
use super::{Quorum, QuorumError, REGISTERS_AT_ONCE, Shared};
use crate::model::NodeId;
use crate::proto::quorum::{Question, Register, Reply, Roster, Topic, Voter, VoterStatus};
use crate::store::{Standing, WriteError};

/// A node that takes longer to say whether it votes counts as absent.
const STATUS_WAIT: Duration = Duration::from_secs(2);
/// A site that leaves may have to ask its hub over a slow link.
const STAYING_WAIT: Duration = Duration::from_secs(20);
/// The pause before looking again at something that is about to change.
const LOOK_AGAIN: Duration = Duration::from_millis(50);
/// The pause after a chore has failed.
const RETRY_DELAY: Duration = Duration::from_millis(500);
/// Two nodes with one name would otherwise take the vote from each other all the time.
const REGAIN_EVERY: Duration = Duration::from_secs(60);
/// How long a change of voters waits for all of them to fetch the registers.
const FETCH_WAIT: Duration = Duration::from_secs(120);

/// The voters, as one node sees them.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[schemars(rename = "Quorum")]
pub struct QuorumStatus {
    /// The number of recoveries.
    pub generation: u64,
    /// Rises with each change of voters. 0 until the quorum has been founded.
    pub epoch: u64,
    /// Sorted by name.
    pub voters: Vec<NamedVoter>,
}

/// A voter and its state.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[schemars(rename = "Voter")]
pub struct NamedVoter {
    /// Its `node.name`.
    pub name: String,
    /// Whether it votes.
    pub state: VoterState,
}

/// `voting`, `fetching` if it answers but cannot vote yet, or `absent` if it does not answer this
/// node.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "snake_case")]
#[expect(missing_docs, reason = "comments on variants would complicate the API description")]
pub enum VoterState {
    Voting,
    Fetching,
    Absent,
}

impl QuorumStatus {
    /// The number of voters that are voting.
    #[must_use]
    pub fn voting(&self) -> usize {
        self.voters.iter().filter(|voter| voter.state == VoterState::Voting).count()
    }
}

impl Quorum {
    /// Asks each voter for its state.
    ///
    /// # Errors
    /// Fails if there are no voters.
    pub async fn status(&self) -> Result<QuorumStatus, QuorumError> {
        let Standing { roster, roster_id, .. } = self.0.standing()?;
        let voting = VoterStatus { roster: roster_id, ready: roster.epoch };
        let describe = async |voter: &Voter| {
            let state = match self.0.probe(voter, STATUS_WAIT).await {
                Some((_, status)) if status == voting && roster.is_founded() => VoterState::Voting,
                Some(_) => VoterState::Fetching,
                None => VoterState::Absent,
            };
            NamedVoter { name: voter.name.clone(), state }
        };
        let voters = join_all(roster.voters.iter().map(describe)).await;
        Ok(QuorumStatus { generation: roster.generation, epoch: roster.epoch, voters })
    }

    /// Returns whether strong keys are in use and would lose their majority without this node.
    pub async fn depends_on_this_node(&self) -> bool {
        let standing = self.0.store.standing();
        let ballots = self.0.store.accepted_ballots().await.unwrap_or_default();
        let is_in_use = ballots.keys().any(|register| *register != Register::ROSTER);
        if !is_in_use || !standing.votes(self.0.id) {
            return false;
        }
        let Ok(mut others) = self.status().await else { return false };
        others.voters.retain(|voter| voter.name != self.0.name);
        others.voting() < standing.roster.needed()
    }

    /// Returns whether a connected node, which need not be a voter, confirms that it is not leaving.
    pub async fn is_staying(&self, id: NodeId) -> bool {
        let node = Voter { name: String::new(), id: Some(id) };
        self.0.probe(&node, STAYING_WAIT).await.is_some()
    }

    /// Updates the gauges. Unlike [`Self::status`], this sends nothing.
    pub fn update_metrics(&self) {
        let roster = self.0.store.standing().roster;
        let is_connected = |voter: &&Voter| roster.is_founded() && self.0.channel(voter).is_some();
        let connected = roster.voters.iter().filter(is_connected).count();
        self.0.metrics.quorum_voters.set(i64::try_from(roster.voters.len()).unwrap_or(i64::MAX));
        self.0.metrics.quorum_voters_connected.set(i64::try_from(connected).unwrap_or(i64::MAX));
    }

    /// Makes the named nodes the voters, and returns once all of them vote. The names must pass
    /// [`Member::check_voters`](crate::model::Member::check_voters).
    ///
    /// # Errors
    /// Fails without a change if one of them or the old majority does not answer.
    pub async fn set_voters(&self, names: &[String]) -> Result<QuorumStatus, QuorumError> {
        let standing = self.0.standing()?;
        if !standing.roster.is_founded() {
            return Err(self.0.no_quorum());
        }
        let next = standing.roster.followed_by(self.0.identify(names).await?);
        if next.voters != standing.roster.voters {
            self.0.elect(&standing, next.clone()).await?;
        }
        if self.0.store.standing().roster.voters != next.voters {
            return Err(overtaken());
        }
        self.await_votes().await
    }

    /// Starts a new generation with the named voters, after a majority of the old ones has been lost
    /// for good. The strong keys continue from this node's copy, once `sync` has updated that.
    ///
    /// # Errors
    /// Fails without a change if the old majority answers, one of the new voters does not, `sync`
    /// says why it could not finish, or another recovery comes first.
    pub async fn recover(
        &self,
        names: &[String],
        sync: impl Future<Output = Result<(), String>>,
    ) -> Result<QuorumStatus, QuorumError> {
        let Shared { store, .. } = &*self.0;
        let generation = self.0.standing()?.roster.generation.saturating_add(1);
        let voters = self.0.identify(names).await?;
        sync.await.map_err(QuorumError::NoQuorum)?;
        // The sync can take a minute, in which nodes may have come and gone.
        if store.standing().roster.is_founded() && self.0.settle(Register::ROSTER).await.is_ok() {
            return Err(QuorumError::NotLost);
        }
        if self.0.identify(names).await? != voters {
            return Err(QuorumError::NoQuorum("a new voter has lost its data".to_owned()));
        }
        if store.standing().roster.generation >= generation {
            return Err(overtaken());
        }
        tracing::warn!(generation, voters = names.join(","), "recovering the quorum");
        store.learn_roster(Roster::founding(generation, names)).await?;
        let status = self.await_votes().await?;
        let chosen = store.standing().roster;
        if chosen.voters != chosen.followed_by(voters).voters {
            return Err(overtaken());
        }
        // The voters do this by themselves, but the caller wants to know when it is done.
        let start_all = async {
            while self.0.settle_all(Register::for_keys().collect()).await.is_err() {
                sleep(RETRY_DELAY).await;
            }
        };
        timeout(FETCH_WAIT, start_all).await.map_err(|_| QuorumError::OutcomeUnknown)?;
        Ok(status)
    }

    async fn await_votes(&self) -> Result<QuorumStatus, QuorumError> {
        let deadline = self.0.clock.instant() + FETCH_WAIT;
        while self.0.clock.instant() < deadline {
            let status = self.status().await?;
            if status.voting() == status.voters.len() {
                return Ok(status);
            }
            sleep(LOOK_AGAIN).await;
        }
        Err(QuorumError::OutcomeUnknown)
    }
}

fn overtaken() -> QuorumError {
    QuorumError::NoQuorum("another change of voters came first".to_owned())
}

impl Shared {
    /// Asks a node for its status once. Returns it as a voter with its present id.
    async fn probe(&self, voter: &Voter, within: Duration) -> Option<(Voter, VoterStatus)> {
        let channel = self.channel(voter)?;
        let question = Question { roster: 0, topic: Topic::Status };
        let Ok(Reply::Status(status)) = timeout(within, channel.ask(question)).await else {
            return None;
        };
        Some((Voter { name: voter.name.clone(), id: Some(channel.id) }, status))
    }

    /// Finds the running nodes with these names.
    async fn identify(&self, names: &[String]) -> Result<Vec<Voter>, QuorumError> {
        let find = async |name: &String| {
            let found = self.probe(&Voter { name: name.clone(), id: None }, STATUS_WAIT).await;
            found.map(|(voter, _)| voter).ok_or_else(|| {
                QuorumError::NoQuorum(format!(
                    "{name} does not answer; every new voter must be a running member that is \
                     connected to this node"
                ))
            })
        };
        join_all(names.iter().map(find)).await.into_iter().collect()
    }

    async fn elect(&self, current: &Standing, next: Roster) -> Result<(), QuorumError> {
        let task = |reply| Task::Elect(current.roster_id, next, reply);
        self.submit(Register::ROSTER, task).await.map(drop)
    }

    /// Does whatever this node's standing calls for, and starts over whenever that changes.
    pub(super) async fn keep_vote(&self) -> Infallible {
        let mut may_regain_at = self.clock.instant();
        loop {
            let standing = self.store.standing();
            self.log_standing(&standing);
            let chores = async {
                loop {
                    if let Err(error) = self.do_chore(&standing, &mut may_regain_at).await {
                        tracing::debug!(%error, "a voter's chore failed; trying again");
                    }
                    sleep(RETRY_DELAY).await;
                }
            };
            tokio::select! {
                biased;
                _ = self.store.await_standing(|now| *now != standing) => {}
                _ = chores => {}
            }
        }
    }

    fn log_standing(&self, standing: &Standing) {
        let Roster { generation, epoch, voters, .. } = &*standing.roster;
        if standing.roster.is_founded() {
            let names: Vec<_> = voters.iter().map(|voter| voter.name.as_str()).collect();
            let votes = standing.votes(self.id);
            tracing::info!(generation, epoch, votes, "the voters are {}", names.join(", "));
        }
    }

    async fn do_chore(
        &self,
        standing: &Standing,
        may_regain_at: &mut Instant,
    ) -> Result<(), QuorumError> {
        let roster = &standing.roster;
        let Some(seat) = roster.voters.iter().find(|voter| voter.name == self.name) else {
            return std::future::pending().await;
        };
        match seat.id {
            None => self.found(standing).await,
            Some(id) if id != self.id => {
                sleep_until(*may_regain_at).await;
                // The new roster cancels this future, so assume success until it has failed.
                *may_regain_at = self.clock.instant() + REGAIN_EVERY;
                let regained = self.regain(standing).await;
                regained.inspect_err(|_| *may_regain_at = self.clock.instant())
            }
            Some(_) if standing.votes(self.id) => {
                self.finish_recovery(standing).await?;
                self.keep_settled().await
            }
            Some(_) => Ok(self.fetch(standing).await?),
        }
    }

    async fn found(&self, standing: &Standing) -> Result<(), QuorumError> {
        let voters = &standing.roster.voters;
        while !self.may_found() || voters.iter().any(|voter| self.channel(voter).is_none()) {
            self.clock.tick(2 * LOOK_AGAIN).await;
        }
        let names: Vec<_> = voters.iter().map(|voter| voter.name.clone()).collect();
        self.elect(standing, standing.roster.followed_by(self.identify(&names).await?)).await
    }

    /// Takes the place of the voter that had this node's name before its disk was lost.
    async fn regain(&self, standing: &Standing) -> Result<(), QuorumError> {
        let mut voters = standing.roster.voters.clone();
        for voter in voters.iter_mut().filter(|voter| voter.name == self.name) {
            voter.id = Some(self.id);
        }
        self.elect(standing, standing.roster.followed_by(voters)).await
    }

    /// Fetches the registers, and starts to vote. Every chosen state is at a majority of the previous
    /// voters, and at each voter that has already fetched.
    async fn fetch(&self, standing: &Standing) -> Result<(), WriteError> {
        let roster = &standing.roster;
        let newcomers = roster.voters.iter().filter(|voter| !roster.previous.contains(voter));
        let fetch = |source, was_voter| async move {
            let has_everything = self.fetch_from(standing, source, was_voter).await?;
            Ok::<_, WriteError>((source, has_everything))
        };
        let mut fetches = FuturesUnordered::new();
        fetches.extend(roster.previous.iter().map(|source| fetch(source, true)));
        fetches.extend(newcomers.map(|source| fetch(source, false)));
        let mut finished = 0;
        while let Some((source, has_everything)) = fetches.try_next().await? {
            finished += 1;
            if has_everything || 2 * finished > roster.previous.len() {
                return self.store.start_voting(standing.roster_id).await;
            }
            // It may yet fetch from previous voters that are gone before this node reaches them.
            fetches.push(fetch(source, false));
        }
        Ok(())
    }

    /// Fetches from one node, once that has stored the roster and so ended the previous epoch. It must
    /// be voting in this epoch or, if it counts as one that `was_voter`, have voted in the last.
    /// Returns whether it is voting.
    async fn fetch_from(
        &self,
        standing: &Standing,
        source: &Voter,
        was_voter: bool,
    ) -> Result<bool, WriteError> {
        let Standing { roster, roster_id, .. } = standing;
        let ask = |topic| Question { roster: *roster_id, topic };
        let is_voting = loop {
            if let Reply::Status(status) = self.call(source, &ask(Topic::Status)).await
                && status.roster == *roster_id
                && (status.ready == roster.epoch || (was_voter && status.ready == roster.epoch - 1))
            {
                break status.ready == roster.epoch;
            }
            sleep(2 * LOOK_AGAIN).await;
        };
        let mut next = Some(Register::FIRST);
        while let Some(from) = next {
            let known = self.store.accepted_ballots().await?.split_off(&from);
            let question = ask(Topic::Fetch { from, known: known.into_iter().collect() });
            if let Reply::Page(page) = self.call(source, &question).await {
                next = page.next;
                self.store.take_page(*roster_id, page).await?;
            }
        }
        Ok(is_voting)
    }

    /// Whether this node may start an empty register from its copy. After a recovery, only the
    /// voters are known to have synced. Any other node may have been away, and would bring back old
    /// values.
    pub(super) fn may_start_registers(&self, standing: &Standing) -> bool {
        standing.roster.generation == 0 || (standing.votes(self.id) && !*self.syncing.borrow())
    }

    /// Starts the registers that a recovery has left empty, since other nodes have to wait for that.
    async fn finish_recovery(&self, standing: &Standing) -> Result<(), QuorumError> {
        if standing.roster.generation == 0 {
            return Ok(());
        }
        let started = self.store.accepted_ballots().await.map_err(WriteError::Failed)?;
        self.settle_all(Register::for_keys().filter(|it| !started.contains_key(it)).collect()).await
    }

    /// Finishes the work of proposers that died before they published it.
    async fn keep_settled(&self) -> Result<(), QuorumError> {
        let mut before = BTreeMap::new();
        loop {
            self.clock.tick(self.interval).await;
            if *self.syncing.borrow() || self.store.obstacle().is_some() {
                continue;
            }
            let unsettled = self.store.unsettled().await.map_err(WriteError::Failed)?;
            // A proposer that is alive has published or moved on by now.
            before.retain(|register, ballot| unsettled.get(register) == Some(ballot));
            self.settle_all(before.into_keys().collect()).await?;
            before = unsettled;
        }
    }

    async fn settle_all(&self, registers: Vec<Register>) -> Result<(), QuorumError> {
        let attempts = stream::iter(registers).map(|register| self.settle(register));
        let mut attempts = attempts.buffer_unordered(REGISTERS_AT_ONCE);
        while attempts.try_next().await?.is_some() {}
        Ok(())
    }
}
