//! Who is alive: SWIM with suspicion (foca), as a machine without input and output.
//!
//! Promises: the same inputs and seed give the same outputs; any bytes give an error and no panic;
//! each member shows once, under its id. Tells which nodes can be talked to, not which nodes belong
//! to the cluster for good. Must not know sockets, keys nor the wall clock.
//!
//! To foca the address of a node is its *id*, and among identities of one id the greater `bump`
//! wins. So a node that restarts, renews itself or moves to another address replaces its earlier
//! identity at once and leaves nothing behind; a new node at an old address is another member, and
//! the old one is found down. Where only an address is known, an announcement goes to any node that
//! listens there, which also reaches nodes that advertise another address than the one in `seeds`.

mod effects;
mod wire;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::net::SocketAddr;
use std::num::{NonZeroU8, NonZeroUsize};
use std::time::Duration;

use foca::{Foca, NoCustomBroadcast, PeriodicParams};
use rand::rngs::StdRng;

use self::effects::Effects;
use self::wire::{Codec, DatagramHeader, MemberIdentity, Message, Stage, Update, from_foca};
pub use self::wire::{DATAGRAM_BYTES_MAX, MembershipError};
use crate::model::{Member, MemberState, NodeId};

/// How often others may know this id under a greater bump before another process with the id is the
/// only explanation. A clock set back before a restart explains one time.
const OVERTAKEN_MAX: u32 = 3;

/// The most members that are remembered, down ones included. Far more than a full mesh serves well.
pub const MEMBERS_MAX: usize = 1024;
/// How long foca remembers a down identity. Long, because old news could revive a forgotten one;
/// bounded, so that announcements to down members stop some day.
const REMOVE_DOWN_AFTER: Duration = Duration::from_secs(24 * 3600);
/// How many unheard members a node announces itself to in a probe period while nobody is alive.
const REACH_ALONE_MAX: usize = 16;
/// How many otherwise, every [`REACH_EVERY`] probe periods. With that, two clusters of which one
/// node knows one node of the other join within a minute in spite of loss.
const REACH_MAX: usize = 3;
const REACH_EVERY: u64 = 5;

/// How many members a node asks in each probe period while new ones show up. An answer names about
/// ten members, so a node that asks one at a time needs minutes to know 200.
const LEARN_FROM: usize = 8;
/// For how many probe periods a node goes on asking after a new member has shown up.
const LEARN_PERIODS: u64 = 6;

/// A node's view of the members of its cluster.
///
/// Methods are of three kinds:
/// - inputs, which take `now`: [`Self::handle_datagram`], [`Self::handle_timeout`],
///   [`Self::announce`], [`Self::set_syncing`], [`Self::leave`];
/// - polls: [`Self::poll_output`] and [`Self::next_timeout`];
/// - views, which change nothing: [`Self::members`], [`Self::heard`], [`Self::syncing`],
///   [`Self::is_alone`], [`Self::incarnation`].
///
/// After each input, drain [`Self::poll_output`] to `None`, then ask [`Self::next_timeout`] again
/// and call [`Self::handle_timeout`] at that time; later is allowed, and only slows the machine
/// down. An input that gives an error can still have outputs.
///
/// `now` is the time since the machine was made. It never goes back; with a wall clock instead of a
/// monotone one, timers fire early or late. The machine is done after [`Self::leave`]: drain it
/// once more and drop it, for it ignores all further inputs and has no timeout.
pub struct Membership {
    foca: Foca<MemberIdentity, Codec, StdRng, NoCustomBroadcast>,
    config: foca::Config,
    effects: Effects,
    outputs: VecDeque<(SocketAddr, Vec<u8>)>,
    probe_period: Duration,
    /// When [`Self::reach`] is next due.
    reach_at: Duration,
    /// The last member that the round through unheard members reached.
    reached: Option<NodeId>,
    /// The last member that this node asked for others.
    asked: Option<NodeId>,
    /// Probe periods since the start.
    periods: u64,
    /// How many others were active a probe period ago.
    active: usize,
    /// The period in which `active` last rose; at most `periods`.
    learned: u64,
    /// How often another node knew this id under a greater bump.
    overtaken: u32,
    /// Set by [`Self::leave`].
    left: bool,
}

impl Membership {
    /// A node that knows `known` from earlier runs and has heard of nobody yet. It ignores those
    /// of `known` that other nodes would refuse. `incarnation` should be greater than in its
    /// earlier runs, as the wall clock in microseconds is; if it is not, the other nodes report
    /// theirs and this node goes above it.
    ///
    /// # Errors
    /// [`MembershipError::Malformed`] when other nodes would refuse `me`.
    pub fn new(
        me: Member,
        incarnation: u64,
        probe_period: Duration,
        known: &[Member],
        rng: StdRng,
    ) -> Result<Self, MembershipError> {
        let identity = MemberIdentity { member: me, bump: incarnation, stage: Stage::Serving };
        identity.check()?;
        let config = foca_config(probe_period);
        let mut effects = Effects::default();
        let reachable = |m: &Member| {
            MemberIdentity { member: m.clone(), bump: 0, stage: Stage::Serving }.check().is_ok()
        };
        let others = known.iter().filter(|m| m.id != identity.member.id && reachable(m));
        for member in others {
            effects.meet(member);
        }
        Ok(Self {
            foca: Foca::new(identity, config.clone(), rng, Codec),
            config,
            effects,
            outputs: VecDeque::new(),
            probe_period,
            reach_at: Duration::ZERO,
            reached: None,
            asked: None,
            periods: 0,
            active: 0,
            learned: 0,
            overtaken: 0,
            left: false,
        })
    }

    /// Handles a datagram after its seal was opened.
    ///
    /// # Errors
    /// See [`MembershipError`]; count the datagram as dropped.
    pub fn handle_datagram(&mut self, now: Duration, bytes: &[u8]) -> Result<(), MembershipError> {
        if self.left {
            // The news that this node left would only make it renew itself.
            return Ok(());
        }
        if bytes.len() > DATAGRAM_BYTES_MAX {
            return Err(MembershipError::Oversized);
        }
        let (mut header, updates) = wire::decode(bytes)?;
        let me = self.foca.identity();
        if header.src == *me {
            // A seed's address turned out to be that of this node.
            return Ok(());
        }
        if header.src.member.id == me.member.id {
            return Err(MembershipError::SameId(header.src.member.gossip));
        }
        self.check_room(&header.src, &updates)?;
        self.effects.now = now;
        let result = match header.message {
            Message::Announce if header.dst.is_anyone() => {
                header.dst = me.clone();
                let mut bytes = Vec::new();
                wire::encode_header(&header, &mut bytes)?;
                self.foca.handle_data(&bytes, &mut self.effects).map_err(Into::into)
            }
            Message::TurnUndead { known } if header.dst == *me => {
                self.handle_turn_undead(known, header.src.member.gossip, bytes)
            }
            _ => self.foca.handle_data(bytes, &mut self.effects).map_err(Into::into),
        };
        self.flush();
        result
    }

    /// The node at `from` holds this one for down, or knows it under the greater bump `known`.
    fn handle_turn_undead(
        &mut self,
        known: u64,
        from: SocketAddr,
        bytes: &[u8],
    ) -> Result<(), MembershipError> {
        let me = self.foca.identity();
        if known <= me.bump {
            return Ok(self.foca.handle_data(bytes, &mut self.effects)?);
        }
        let renewed = MemberIdentity { bump: known.saturating_add(1), ..me.clone() };
        self.foca.change_identity(renewed, &mut self.effects)?;
        self.effects.connected = false;
        self.foca.announce(MemberIdentity::anyone_at(from), &mut self.effects)?;
        self.overtaken = self.overtaken.saturating_add(1);
        if self.overtaken > OVERTAKEN_MAX {
            return Err(MembershipError::SameId(from));
        }
        Ok(())
    }

    /// Refuses news of unknown members when there is no room for them.
    fn check_room(&self, src: &MemberIdentity, updates: &[Update]) -> Result<(), MembershipError> {
        let held = self.foca.iter_membership_state();
        if held.len() + updates.len() < MEMBERS_MAX {
            return Ok(());
        }
        let held: BTreeSet<NodeId> = held.map(|m| m.id().member.id).collect();
        let known = |who: &MemberIdentity| held.contains(&who.member.id);
        if known(src) && updates.iter().all(|update| known(update.id())) {
            return Ok(());
        }
        Err(MembershipError::TooManyMembers)
    }

    /// Handles all timers that are due by `now`.
    ///
    /// # Errors
    /// [`MembershipError::Stumbled`], a bug; the other timers were handled all the same.
    pub fn handle_timeout(&mut self, now: Duration) -> Result<(), MembershipError> {
        let (mut result, periods) = (Ok(()), self.periods);
        self.effects.now = now;
        while self.next_timeout().is_some_and(|due| due <= now) {
            match self.effects.pop_due(self.reach_at) {
                Some(timer) => {
                    if let Err(error) = self.foca.handle_timer(timer, &mut self.effects) {
                        result = Err(error.into());
                    }
                }
                None => self.reach(),
            }
            self.flush();
        }
        if cfg!(debug_assertions) && self.periods > periods {
            // For tests and the simulator, which cannot reach this machine inside of a node: once
            // in a probe period, because it costs too much after each input.
            self.check_invariants();
        }
        result
    }

    /// Asks the node that listens at `to`, if any, for the members it knows.
    pub fn announce(&mut self, now: Duration, to: SocketAddr) {
        if self.left {
            return;
        }
        self.effects.now = now;
        // Cannot fail: an announcement holds two identities, which fit into a datagram.
        let _ = self.foca.announce(MemberIdentity::anyone_at(to), &mut self.effects);
        self.flush();
    }

    /// Tells the others whether this node waits for its first data. A new machine does not. Each
    /// change gives the node a new identity, with a greater incarnation.
    pub fn set_syncing(&mut self, now: Duration, syncing: bool) {
        let stage = if syncing { Stage::Syncing } else { Stage::Serving };
        if self.left || self.foca.identity().stage == stage {
            return;
        }
        self.effects.now = now;
        self.enter(stage);
        assert_eq!(self.foca.identity().stage, stage, "others hear the stage");
        self.flush();
    }

    fn enter(&mut self, stage: Stage) {
        let me = self.foca.identity();
        let next = MemberIdentity { stage, bump: me.bump.saturating_add(1), ..me.clone() };
        // Cannot fail: the datagrams hold one more identity, which fits.
        let _ = self.foca.change_identity(next, &mut self.effects);
        self.effects.connected = false;
    }

    /// Sends all alive members the news that this node leaves. The machine then ignores all inputs.
    pub fn leave(&mut self, now: Duration) {
        if self.left {
            return;
        }
        self.effects.now = now;
        let mut config = self.config.clone();
        config.num_indirect_probes = NonZeroUsize::MAX;
        config.max_transmissions = NonZeroU8::MAX;
        // Neither can fail: foca lets these two settings change, and an identity fits.
        let _ = self.foca.set_config(config);
        self.enter(Stage::Leaving);
        let _ = self.foca.leave_cluster(&mut self.effects);
        self.left = true;
        self.flush();
    }

    /// Drops a member that is away from [`Self::members`], until it returns.
    pub fn forget(&mut self, id: NodeId) {
        let away = self.heard().filter(|(_, state)| !state.is_up()).map(|(member, _)| member.id);
        let forgotten = away.filter(|held| *held == id || self.effects.forgotten.contains(held));
        self.effects.forgotten = forgotten.collect();
        self.effects.known.remove(&id);
    }

    /// The next output; `None` when there is none until the next input.
    pub fn poll_output(&mut self) -> Option<(SocketAddr, Vec<u8>)> {
        self.outputs.pop_front()
    }

    /// When to call [`Self::handle_timeout`]; each input can change it. `None` after
    /// [`Self::leave`].
    #[must_use]
    pub fn next_timeout(&self) -> Option<Duration> {
        let due = self.effects.next_due().map_or(self.reach_at, |due| due.min(self.reach_at));
        (!self.left).then_some(due)
    }

    /// This node's incarnation: the one given to [`Self::new`], or a greater one after the node had
    /// to renew itself.
    #[must_use]
    pub fn incarnation(&self) -> u64 {
        self.foca.identity().bump
    }

    /// Whether any other member is alive or suspect.
    #[must_use]
    pub fn is_alone(&self) -> bool {
        self.foca.num_members() == 0
    }

    /// All listed members, this node included, in the order of their ids. One that was not heard
    /// of since the start shows as down.
    #[must_use]
    pub fn members(&self) -> Vec<(Member, MemberState)> {
        let known = self.effects.known.iter();
        let mut members: BTreeMap<_, _> =
            known.map(|(id, member)| (*id, (member.clone(), MemberState::Down))).collect();
        members.extend(self.heard().map(|(member, state)| (member.id, (member.clone(), state))));
        members.retain(|id, _| !self.effects.forgotten.contains(id));
        let me = self.foca.identity().member.clone();
        let state = if self.left { MemberState::Stopped } else { MemberState::Alive };
        members.insert(me.id, (me, state));
        members.into_values().collect()
    }

    /// The other members that were heard of since the start, in no order.
    pub fn heard(&self) -> impl Iterator<Item = (&Member, MemberState)> {
        // An earlier run of this node can be among them.
        let me = self.foca.identity().member.id;
        let held = self.foca.iter_membership_state();
        held.map(|held| {
            let left = held.id().stage == Stage::Leaving;
            let state = if left { MemberState::Stopped } else { from_foca(held.state()) };
            (&held.id().member, state)
        })
        .filter(move |(member, _)| member.id != me)
    }

    /// The other members that are alive or suspect and say that they wait for their first data.
    #[must_use]
    pub fn syncing(&self) -> BTreeSet<NodeId> {
        let me = self.foca.identity().member.id;
        let active = self.foca.iter_members().map(foca::Member::id);
        let syncing = active.filter(|identity| identity.stage == Stage::Syncing);
        syncing.map(|identity| identity.member.id).filter(|id| *id != me).collect()
    }

    /// Turns the datagrams that foca wants sent into outputs.
    fn flush(&mut self) {
        if !self.effects.connected && !self.is_alone() && !self.left {
            // After a renewal foca does not probe until it hears from another node.
            let _ = self.foca.apply_many(std::iter::empty(), false, &mut self.effects);
        }
        while let Some((to, bytes)) = self.effects.sends.pop_front() {
            if let Some(bytes) = self.checked(&to, bytes) {
                self.outputs.push_back((to.member.gossip, bytes));
            }
        }
    }

    /// Checks what holds between any two calls, in time linear in the members and timers.
    ///
    /// # Panics
    /// When an invariant does not hold: a bug.
    pub fn check_invariants(&self) {
        let me = self.foca.identity();
        assert_eq!(me.check(), Ok(()), "others refuse this node");
        let mut heard = BTreeSet::new();
        for member in self.foca.iter_membership_state() {
            let identity = member.id();
            assert_eq!(identity.check(), Ok(()), "an unchecked member came in");
            assert!(heard.insert(identity.member.id), "one id shows twice: {identity:?}");
        }
        assert!(heard.len() <= MEMBERS_MAX, "{} members came in", heard.len());
        assert!(self.effects.known.len() <= MEMBERS_MAX, "more members are known than allowed");
        let keyed = self.effects.known.iter().all(|(id, member)| *id == member.id);
        assert!(keyed, "a member is known under the id of another");
        assert!(self.learned <= self.periods, "a member showed up in a period to come");
        assert!(self.effects.sends.is_empty(), "a datagram was not flushed");
        let fits = self.outputs.iter().all(|(_, bytes)| bytes.len() <= DATAGRAM_BYTES_MAX);
        assert!(fits, "an output is too large for a datagram");
    }

    /// The datagram to send to `to` instead of `bytes`; `None` to send nothing.
    fn checked(&self, to: &MemberIdentity, bytes: Vec<u8>) -> Option<Vec<u8>> {
        match wire::decode_header(&mut bytes.as_slice()) {
            Ok(header) if matches!(header.message, Message::TurnUndead { .. }) => {
                self.undead(to, header)
            }
            Ok(DatagramHeader { message: Message::Ping(_), .. }) => {
                Some(self.with_suspicion(to, &bytes).unwrap_or(bytes))
            }
            _ => Some(bytes),
        }
    }

    /// Drops the message "you are down" when it is false, and completes it when it is true.
    ///
    /// foca 2.0.0 sends it when the time of a suspicion has run out, even if the suspicion was
    /// refuted in the meantime; a healthy receiver would renew itself for nothing.
    fn undead(&self, to: &MemberIdentity, header: DatagramHeader) -> Option<Vec<u8>> {
        if self.foca.iter_members().any(|member| member.id() == to) {
            return None;
        }
        let mut held = self.foca.iter_membership_state().map(foca::Member::id);
        let same = held.find(|identity| identity.member.id == to.member.id);
        let known = same.map_or(to.bump, |identity| identity.bump);
        let mut completed = Vec::new();
        let header = DatagramHeader { message: Message::TurnUndead { known }, ..header };
        wire::encode_header(&header, &mut completed).ok().map(|()| completed)
    }

    /// Adds the suspicion of its receiver to a ping, so that the receiver can refute it: the buddy
    /// system of Lifeguard (Dadgar, Phillips, Currey, 2018, section IV.C). `None` when the receiver
    /// is not suspect.
    ///
    /// Gossip repeats news a bounded number of times. Suppose that a suspect missed the news, and
    /// that the node which suspected it restarted or renewed itself and will not end the suspicion.
    /// Without this it would stay suspect forever, though it answers every probe.
    fn with_suspicion(&self, to: &MemberIdentity, ping: &[u8]) -> Option<Vec<u8>> {
        let held = self.foca.iter_members().find(|member| member.id() == to)?;
        let (header, mut updates) =
            wire::decode(ping).ok().filter(|_| held.state() == foca::State::Suspect)?;
        updates.retain(|update| update.id() != to);
        updates.insert(0, held.clone());
        wire::encode(&header, &updates).ok()
    }

    /// Runs once in each probe period, beside foca's own timers.
    fn reach(&mut self) {
        self.periods += 1;
        self.reach_at = self.effects.now.saturating_add(self.probe_period);
        let active = self.foca.num_members();
        if active > self.active {
            self.learned = self.periods;
        }
        self.active = active;
        if self.is_alone() {
            self.reach_unheard(REACH_ALONE_MAX);
        } else if self.periods - self.learned < LEARN_PERIODS {
            self.learn();
            // After a long absence many members count as down here; each must hear from this node.
            self.reach_unheard(LEARN_FROM);
        } else if self.periods.is_multiple_of(REACH_EVERY) {
            self.reach_unheard(REACH_MAX);
        }
    }

    /// Asks active members for others.
    fn learn(&mut self) {
        let active = self.heard().filter(|(_, state)| state.is_up());
        let mut active: Vec<_> = active.map(|(member, _)| (member.id, member.gossip)).collect();
        active.sort_unstable();
        self.asked = self.announce_round(&active, self.asked, LEARN_FROM);
    }

    /// Announces this node to members that are down or were never heard of.
    ///
    /// foca stops announcing to down members when nobody is alive, and forgets them in the end; but
    /// two halves of a cluster that lost each other must still join again (foca's issue 15).
    fn reach_unheard(&mut self, most: usize) {
        let members = self.members();
        // A node that is alive can have the address of one that is gone.
        let heard: BTreeSet<SocketAddr> = members
            .iter()
            .filter(|(_, state)| state.is_up())
            .map(|(member, _)| member.gossip)
            .collect();
        let unheard = members.iter().filter(|(member, _)| !heard.contains(&member.gossip));
        let unheard: Vec<_> = unheard.map(|(member, _)| (member.id, member.gossip)).collect();
        self.reached = self.announce_round(&unheard, self.reached, most);
    }

    /// Announces this node to at most `most` members of `to`, which is sorted, in a round that
    /// continues after `last`. Returns the last one that it announced to.
    fn announce_round(
        &mut self,
        to: &[(NodeId, SocketAddr)],
        last: Option<NodeId>,
        most: usize,
    ) -> Option<NodeId> {
        let (earlier, later) = to.split_at(to.partition_point(|(id, _)| Some(*id) <= last));
        let mut turn = last;
        for (id, address) in later.iter().chain(earlier).take(most) {
            turn = Some(*id);
            let _ = self.foca.announce(MemberIdentity::anyone_at(*address), &mut self.effects);
        }
        turn
    }
}

/// Periods with which a node joins in about a second and a partition heals in half a minute at the
/// default probe period; with foca's presets it takes minutes. `tests/sim/membership.rs` checks
/// both and prints the cost.
fn foca_config(period: Duration) -> foca::Config {
    let every = |frequency: Duration, members: usize| {
        Some(PeriodicParams { frequency, num_members: at_least_one(members) })
    };
    foca::Config {
        probe_period: period,
        probe_rtt: period * 2 / 5,
        // At 20 % loss, three helpers leave 7 % of the probes of healthy nodes unanswered. With 200
        // nodes the suspicions and refutations then crowd each other out, and some healthy nodes
        // are declared down. Eight helpers leave 0.5 % and cost fewer datagrams than suspicions.
        num_indirect_probes: at_least_one(8),
        // Enough for a refutation to reach all nodes at 20 % loss.
        max_transmissions: NonZeroU8::MIN.saturating_add(19),
        suspect_to_down_after: period * 5,
        remove_down_after: Some(REMOVE_DOWN_AFTER),
        max_packet_size: at_least_one(DATAGRAM_BYTES_MAX),
        notify_down_members: true,
        // Only in case that news was lost: while members show up, `reach` asks far more often.
        periodic_announce: every(period * 5, 1),
        periodic_announce_to_down_members: every(period * 5, 3),
        // Sends nothing while there is no news. With four instead of three, the last of 200 nodes
        // that join at once at 20 % loss is known to all after 9 periods instead of 11.
        periodic_gossip: every(period / 5, 4),
    }
}

fn at_least_one(number: usize) -> NonZeroUsize {
    NonZeroUsize::new(number).unwrap_or(NonZeroUsize::MIN)
}

#[cfg(test)]
mod tests;
