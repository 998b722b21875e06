//! Failure detection using SWIM with suspicion, as a deterministic state machine around foca.
//!
//! foca is given the node id as a member's address, and the identity with the highest `generation`
//! wins. A node that restarts or moves therefore replaces its old entry immediately. A new node at
//! an old address is a separate member. SWIM's incarnation numbers count within one generation.
//!
//! foca probes every member. kvs overrides foca's verdict in one case: a member whose peer
//! connection still delivers messages is shown as alive, because a busy link can delay probes for
//! longer than foca waits.

mod discovery;
mod effects;
mod wire;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::net::{IpAddr, SocketAddr};
use std::num::{NonZeroU8, NonZeroUsize};
use std::time::Duration;

use foca::{Foca, NoCustomBroadcast, PeriodicParams};
use rand::SeedableRng;
use rand::rngs::StdRng;

use self::discovery::Discovery;
use self::effects::Effects;
use self::wire::{
    Codec, Datagram, DatagramHeader, DiscoveryAnswer, MemberIdentity, Message, Stage, Update,
    from_foca,
};
pub use self::wire::{DATAGRAM_BYTES_MAX, MembershipError};
use crate::model::member::{Connected, Found};
use crate::model::{Member, MemberState, NodeId};

/// How many times peers may report a higher generation for this id before a duplicate process is
/// assumed. A clock that was set back accounts for only one.
const OVERTAKEN_MAX: u32 = 3;

/// The maximum number of members tracked, including those that are down.
pub const MEMBERS_MAX: usize = 1024;
/// How long foca remembers a down identity. This must outlast any stale gossip that could revive
/// it.
const REMOVE_DOWN_AFTER: Duration = Duration::from_secs(24 * 3600);
/// The number of probe periods between routine discovery pings while all members answer them. Each
/// answer costs a list of members, and then only the dials fail.
const DISCOVER_ANSWERED_EVERY: u64 = 2;
/// The same for a node that is alone and has seeds, since it mostly pings those.
const DISCOVER_ALONE_EVERY: u64 = 10;
/// A member that others vouch for is dialed anyway after this many unanswered discovery pings.
const UNANSWERED_MAX: u32 = 2;

/// How many members to query per period for their lists. Each reply lists about ten members, so
/// querying one at a time would take minutes in a cluster of 200.
const LEARN_FROM: usize = 8;
/// How many periods the queries continue after a new member appears.
const LEARN_PERIODS: u64 = 6;

/// A node's view of the cluster's members.
///
/// After calling any method that takes `now`, drain [`Self::poll_output`] and [`Self::poll_found`],
/// even if the call failed. Then schedule [`Self::handle_timeout`] for [`Self::next_timeout`].
/// Calling it late only slows the protocol down.
///
/// `now` is the monotonic time since construction. After [`Self::leave`], drain the output once
/// more and drop the value.
pub struct Membership {
    foca: Foca<MemberIdentity, Codec, StdRng, NoCustomBroadcast>,
    effects: Effects,
    outputs: VecDeque<(SocketAddr, Vec<u8>)>,
    probe_period: Duration,
    /// When [`Self::run_discovery`] is next due.
    reach_at: Duration,
    connected: Connected,
    /// This node as it was configured. See [`Self::on_local_address`].
    configured: Member,
    discovery: Discovery,
    found: VecDeque<Found>,
    /// The period in which [`Self::discover`] was last called.
    seed_pinged: Option<u64>,
    /// The round-robin cursor for [`Self::request_member_lists`].
    asked: Option<NodeId>,
    /// Probe periods since startup.
    periods: u64,
    /// The number of other active members in the previous period.
    active: usize,
    /// The period in which `active` last increased.
    learned: u64,
    /// How many times a peer has reported a higher generation for this id.
    overtaken: u32,
    /// The generation and foca incarnation in the latest datagram sent. Older suspicions are
    /// refuted.
    announced: (u64, u16),
    left: bool,
    /// What [`Self::leave`] announces.
    last_stage: Stage,
}

impl Membership {
    /// Creates a view in which the `known` members from previous runs start as down. Invalid
    /// entries are ignored.
    ///
    /// `generation` should increase with every run, for example by using the wall clock. If it
    /// doesn't, the node catches up when peers report the previous value.
    ///
    /// # Errors
    /// Fails if `me` is invalid.
    pub fn new(
        me: Member,
        generation: u64,
        probe_period: Duration,
        known: &[Member],
        mut rng: StdRng,
    ) -> Result<Self, MembershipError> {
        let identity = MemberIdentity { member: me.clone(), generation, stage: Stage::Serving };
        identity.check()?;
        let mut effects = Effects::default();
        let is_valid = |member: &Member| wire::check_member(member).is_ok();
        let others = known.iter().filter(|m| m.id != identity.member.id && is_valid(m));
        for member in others {
            effects.upsert_member(member);
        }
        Ok(Self {
            discovery: Discovery::new(probe_period, StdRng::from_rng(&mut rng)),
            foca: Foca::new(identity, foca_config(probe_period), rng, Codec),
            effects,
            outputs: VecDeque::new(),
            probe_period,
            reach_at: Duration::ZERO,
            connected: Connected::new(),
            configured: me,
            found: VecDeque::new(),
            seed_pinged: None,
            asked: None,
            periods: 0,
            active: 0,
            learned: 0,
            overtaken: 0,
            announced: (0, 0),
            left: false,
            last_stage: Stage::Leaving,
        })
    }

    /// Takes note that an authentic datagram was sent to the local address `ip`. A node that
    /// advertises no IP address announces that one, so that the others can probe it.
    pub fn on_local_address(&mut self, now: Duration, ip: IpAddr) {
        let me = self.foca.identity();
        let current = me.member.gossip.ip();
        if self.left || current == ip || !self.configured.gossip.ip().is_unspecified() {
            return;
        }
        // A node with several addresses keeps one for as long as it works.
        let is_useless = current.is_loopback() || self.foca.num_members() == 0;
        if current.is_unspecified() || (is_useless && !ip.is_loopback()) {
            self.effects.now = now;
            self.renew_identity(self.configured.clone().seen_at(ip), me.stage);
            self.flush();
        }
    }

    /// Handles a decrypted datagram. Returns the reply to send to its source address, if any.
    ///
    /// # Errors
    /// Fails if the datagram is rejected. The caller should count it as dropped.
    pub fn handle_datagram(
        &mut self,
        now: Duration,
        bytes: &[u8],
    ) -> Result<Option<Vec<u8>>, MembershipError> {
        if self.left {
            // Hearing about its own departure would make foca rejoin.
            return Ok(None);
        }
        if bytes.len() > DATAGRAM_BYTES_MAX {
            return Err(MembershipError::Oversized);
        }
        self.effects.now = now;
        let result = match wire::decode_any(bytes)? {
            Datagram::DiscoveryPing(nonce) if self.discovery.should_answer(nonce) => {
                let answer = DiscoveryAnswer { nonce, member: self.configured.clone() };
                return wire::encode_answer(&answer).map(Some);
            }
            Datagram::DiscoveryPing(_) => Ok(()),
            Datagram::Answer(answer) => self.handle_answer(answer),
            Datagram::Swim(header, updates) => self.handle_swim(*header, updates, bytes),
        };
        if self.effects.known.len() != self.discovery.members() {
            self.send_discovery_pings(0);
        }
        self.flush();
        result.map(|()| None)
    }

    fn handle_answer(&mut self, answer: DiscoveryAnswer) -> Result<(), MembershipError> {
        let DiscoveryAnswer { nonce, member } = answer;
        let Some((at, pinged)) = self.discovery.finish_ping(nonce, member.id) else {
            return Ok(());
        };
        let now = self.effects.now;
        let round_trip = now.saturating_sub(pinged);
        let me = &self.configured;
        if member.id == me.id && member != *me {
            return Err(MembershipError::SameId(at));
        }
        let mut member = member.seen_at(at.ip());
        if member.id != me.id {
            self.foca.announce(MemberIdentity::anyone_at(at), &mut self.effects)?;
        }
        // It has several addresses, or ports are forwarded to it. This address is known to work.
        if member.gossip.ip() != at.ip() {
            member.peer.set_ip(at.ip());
        }
        self.found.push_back(Found { member, at, round_trip: Some(round_trip) });
        Ok(())
    }

    /// Handles the reply that the node at `at` does not know this node's gossip key. One of the two
    /// has missed a rotation, and a connection will bring it the new key.
    pub fn handle_locked_out(&mut self, at: SocketAddr) {
        // Anyone can forge this reply.
        if !self.discovery.is_ping_pending(at) {
            return;
        }
        let members = self.others().into_values().map(|(member, _)| member);
        let there = members.filter(|member| member.gossip == at);
        // An earlier node at that address has been replaced.
        if let Some(member) = there.max_by_key(|member| member.started_at).cloned() {
            self.found.push_back(Found { member, at, round_trip: None });
        }
    }

    fn handle_swim(
        &mut self,
        mut header: DatagramHeader,
        mut updates: Vec<Update>,
        bytes: &[u8],
    ) -> Result<(), MembershipError> {
        let me = self.foca.identity();
        if header.src == *me {
            // The datagram was meant for an earlier node at this address.
            return Ok(());
        }
        if header.src.member.id == me.member.id {
            return Err(MembershipError::SameId(header.src.member.gossip));
        }
        self.check_room(&header.src, &updates)?;
        self.contact_forgotten(&updates);
        let me = self.foca.identity();
        let refuted = |update: &Update| {
            update.id() == me
                && update.state() == foca::State::Suspect
                && (me.generation, update.incarnation()) < self.announced
        };
        match header.message {
            Message::Announce if header.dst.is_anyone() => {
                header.dst = me.clone();
                let mut bytes = Vec::new();
                wire::encode_header(&header, &mut bytes)?;
                self.foca.handle_data(&bytes, &mut self.effects).map_err(Into::into)
            }
            Message::TurnUndead { known } if header.dst == *me => {
                self.handle_turn_undead(known, header.src.member.gossip, bytes)
            }
            // foca would answer every copy of an old suspicion with up to eight datagrams.
            _ if updates.iter().any(refuted) => {
                updates.retain(|update| !refuted(update));
                let bytes = wire::encode(&header, &updates)?;
                self.foca.handle_data(&bytes, &mut self.effects).map_err(Into::into)
            }
            _ => self.foca.handle_data(bytes, &mut self.effects).map_err(Into::into),
        }
    }

    /// Handles a report from `from` that this node is down or has been seen with a higher
    /// generation.
    fn handle_turn_undead(
        &mut self,
        known: u64,
        from: SocketAddr,
        bytes: &[u8],
    ) -> Result<(), MembershipError> {
        let me = self.foca.identity();
        if known <= me.generation {
            return Ok(self.foca.handle_data(bytes, &mut self.effects)?);
        }
        let renewed = MemberIdentity { generation: known.saturating_add(1), ..me.clone() };
        self.foca.change_identity(renewed, &mut self.effects)?;
        self.effects.connected = false;
        self.foca.announce(MemberIdentity::anyone_at(from), &mut self.effects)?;
        self.overtaken = self.overtaken.saturating_add(1);
        if self.overtaken > OVERTAKEN_MAX {
            return Err(MembershipError::SameId(from));
        }
        Ok(())
    }

    /// Rejects a datagram that mentions new members if the table is full.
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

    /// Runs all timers that are due by `now`.
    ///
    /// # Errors
    /// Fails if foca hits an internal error. The remaining timers still run.
    pub fn handle_timeout(&mut self, now: Duration) -> Result<(), MembershipError> {
        let mut result = Ok(());
        let periods = self.periods;
        self.effects.now = now;
        while self.next_timeout().is_some_and(|due| due <= now) {
            match self.effects.pop_due(self.reach_at) {
                Some(timer) => {
                    if let Err(error) = self.foca.handle_timer(timer, &mut self.effects) {
                        result = Err(error.into());
                    }
                }
                None => self.run_discovery(),
            }
            self.flush();
        }
        if cfg!(debug_assertions) && self.periods > periods {
            // The simulator cannot call this from outside the node. Once per period keeps it
            // affordable.
            self.check_invariants();
        }
        result
    }

    /// Asks who is at the seed address `to`. An answer shows up in [`Self::poll_found`], even if
    /// it comes from this node.
    pub fn discover(&mut self, now: Duration, to: SocketAddr) {
        self.seed_pinged = Some(self.periods);
        self.send_discovery_ping(now, to);
    }

    fn send_discovery_ping(&mut self, now: Duration, to: SocketAddr) {
        if !self.left {
            let nonce = self.discovery.begin_ping(now, to);
            self.outputs.push_back((to, wire::encode_discovery_ping(nonce)));
        }
    }

    /// Replaces the list of connected members.
    pub fn set_connected(&mut self, now: Duration, connected: &Connected) {
        self.effects.now = now;
        self.connected.clear();
        for (id, member) in connected {
            if *id == self.configured.id || wire::check_member(member).is_err() {
                continue;
            }
            self.effects.upsert_member(member);
            // The list of members may be full.
            if self.effects.known.contains_key(id) {
                self.connected.insert(*id, member.clone());
            }
        }
        self.send_discovery_pings(0);
        self.contact_unprobed();
        self.flush();
    }

    /// Returns whether this node is connected to the member `id`.
    pub fn is_connected_to(&self, id: NodeId) -> bool {
        self.connected.contains_key(&id)
    }

    /// Returns whether this node is connected to any member.
    pub fn is_connected(&self) -> bool {
        !self.connected.is_empty()
    }

    /// Announces whether this node is in its initial sync. The default is `false`. Each change
    /// increments the generation.
    pub fn set_syncing(&mut self, now: Duration, syncing: bool) {
        let stage = if syncing { Stage::Syncing } else { Stage::Serving };
        if self.left || self.foca.identity().stage == stage {
            return;
        }
        self.effects.now = now;
        self.set_stage(stage);
        assert_eq!(self.foca.identity().stage, stage, "the stage did not change");
        self.flush();
    }

    fn set_stage(&mut self, stage: Stage) {
        self.renew_identity(self.foca.identity().member.clone(), stage);
    }

    fn renew_identity(&mut self, member: Member, stage: Stage) {
        let next =
            MemberIdentity { member, stage, generation: self.generation().saturating_add(1) };
        // This cannot fail, because valid identities always fit in a datagram.
        let _ = self.foca.change_identity(next, &mut self.effects);
        self.effects.connected = false;
    }

    /// Announces this node's departure to all live members. Further input is ignored.
    pub fn leave(&mut self, now: Duration) {
        if self.left {
            return;
        }
        self.effects.now = now;
        let mut config = foca_config(self.probe_period);
        config.num_indirect_probes = NonZeroUsize::MAX;
        config.max_transmissions = NonZeroU8::MAX;
        // These calls cannot fail, because foca allows both settings to change and the identity is
        // valid.
        let _ = self.foca.set_config(config);
        self.set_stage(self.last_stage);
        let _ = self.foca.leave_cluster(&mut self.effects);
        self.left = true;
        self.flush();
    }

    /// Tells all members that `id` is not expected back. For this node, [`Self::leave`] does that.
    /// `generation` is what [`Self::new`] would be given now.
    pub fn retire(&mut self, now: Duration, id: NodeId, generation: u64) {
        if id == self.configured.id {
            self.last_stage = Stage::Retired;
        }
        let Some(member) = self.others().get(&id).map(|(member, _)| (*member).clone()) else {
            return;
        };
        let held = self.foca.iter_membership_state().find(|held| held.id().member.id == id);
        let generation =
            held.map_or(0, |held| held.id().generation.saturating_add(1)).max(generation);
        let update = Update::down(MemberIdentity { member, generation, stage: Stage::Retired });
        self.effects.now = now;
        // This cannot fail, because valid identities always fit in a datagram.
        let _ = self.foca.apply_many(std::iter::once(update), true, &mut self.effects);
        self.flush();
    }

    /// Whether this node has heard that `id` is not expected back.
    pub fn is_retired(&self, id: NodeId) -> bool {
        let mut held = self.foca.iter_membership_state().map(foca::Member::id);
        held.any(|it| it.member.id == id && it.stage == Stage::Retired)
    }

    /// Removes an absent member from [`Self::members`] until it returns.
    pub fn forget(&mut self, id: NodeId) {
        let away = self
            .gossiped_members()
            .filter(|(_, state)| !state.is_up())
            .map(|(member, _)| member.id);
        let forgotten = away.filter(|held| *held == id || self.effects.forgotten.contains(held));
        self.effects.forgotten = forgotten.collect();
        self.effects.known.remove(&id);
    }

    /// Returns the next member to dial.
    pub fn poll_found(&mut self) -> Option<Found> {
        self.found.pop_front()
    }

    /// Returns the next datagram to seal and send, with its destination.
    pub fn poll_output(&mut self) -> Option<(SocketAddr, Vec<u8>)> {
        self.outputs.pop_front()
    }

    /// Returns when [`Self::handle_timeout`] is next due, or `None` after [`Self::leave`].
    pub fn next_timeout(&self) -> Option<Duration> {
        let due = self.effects.next_due().map_or(self.reach_at, |due| due.min(self.reach_at));
        if self.left { None } else { Some(due) }
    }

    /// Like [`Self::next_timeout`], but while there are no updates to spread, routine work waits
    /// for the next step of a probe. This spares an idle node most of its wake-ups.
    pub fn next_wakeup(&self) -> Option<Duration> {
        let due = self.next_timeout()?;
        let is_quiet = self.effects.connected && self.foca.updates_backlog() == 0;
        if is_quiet && let Some(urgent) = self.effects.next_urgent() {
            return Some(urgent);
        }
        Some(due)
    }

    /// Returns the current generation, which increases whenever the node renews its identity.
    pub fn generation(&self) -> u64 {
        self.foca.identity().generation
    }

    /// Returns `true` if no other member is alive or suspect.
    pub fn is_alone(&self) -> bool {
        !self.others().values().any(|(_, state)| state.is_up())
    }

    /// Returns all members, including this node, sorted by id. Members not heard from since startup
    /// are listed as down.
    pub fn members(&self) -> Vec<(Member, MemberState)> {
        let me = &self.foca.identity().member;
        let state = if self.left { MemberState::Stopped } else { MemberState::Alive };
        let mut members = self.others();
        members.insert(me.id, (me, state));
        members.into_values().map(|(member, state)| (member.clone(), state)).collect()
    }

    /// Combines what is known about the other members. A connection overrides gossip.
    fn others(&self) -> BTreeMap<NodeId, (&Member, MemberState)> {
        let known = self.effects.known.iter();
        let mut others: BTreeMap<_, _> =
            known.map(|(id, member)| (*id, (member, MemberState::Down))).collect();
        others.extend(self.gossiped_members().map(|(member, state)| (member.id, (member, state))));
        for member in self.connected.values() {
            let mut state = MemberState::Alive;
            // A node announces its shutdown first, and stays connected while its requests drain.
            if let Some((gossiped, MemberState::Stopped)) = others.get(&member.id)
                && gossiped.started_at == member.started_at
            {
                state = MemberState::Stopped;
            }
            others.insert(member.id, (member, state));
        }
        others.retain(|id, _| !self.effects.forgotten.contains(id));
        others.remove(&self.foca.identity().member.id);
        others
    }

    /// Iterates over the other members that gossip has seen since startup, in arbitrary order.
    pub fn gossiped_members(&self) -> impl Iterator<Item = (&Member, MemberState)> {
        // foca's list may include a previous run of this node.
        let me = self.foca.identity().member.id;
        let held = self.foca.iter_membership_state();
        held.map(|held| {
            let left = held.id().stage >= Stage::Leaving;
            let state = if left { MemberState::Stopped } else { from_foca(held.state()) };
            (&held.id().member, state)
        })
        .filter(move |(member, _)| member.id != me)
    }

    /// Returns the other live or suspect members that are in their initial sync.
    pub fn syncing(&self) -> BTreeSet<NodeId> {
        let me = self.foca.identity().member.id;
        let active = self.foca.iter_members().map(foca::Member::id);
        let syncing = active.filter(|identity| identity.stage == Stage::Syncing);
        syncing.map(|identity| identity.member.id).filter(|id| *id != me).collect()
    }

    fn flush(&mut self) {
        if !self.effects.connected && self.foca.num_members() > 0 && !self.left {
            // After a renewal foca does not probe until it hears from another node.
            let _ = self.foca.apply_many(std::iter::empty(), false, &mut self.effects);
        }
        while let Some((to, bytes)) = self.effects.sends.pop_front() {
            if let Some(bytes) = self.filter_outgoing(&to, bytes) {
                self.outputs.push_back((to.member.gossip, bytes));
            }
        }
    }

    /// Checks the internal invariants, which hold after every successful call. Runs in linear time.
    ///
    /// # Panics
    /// Panics if one is violated.
    pub fn check_invariants(&self) {
        let me = self.foca.identity();
        assert_eq!(me.check(), Ok(()), "invalid local identity");
        let mut heard = BTreeSet::new();
        for member in self.foca.iter_membership_state() {
            let identity = member.id();
            assert_eq!(identity.check(), Ok(()), "invalid member");
            assert!(heard.insert(identity.member.id), "duplicate id: {identity:?}");
        }
        assert!(heard.len() <= MEMBERS_MAX, "too many members: {}", heard.len());
        assert!(self.effects.known.len() <= MEMBERS_MAX, "too many known members");
        let keyed = self.effects.known.iter().all(|(id, member)| *id == member.id);
        assert!(keyed, "a member is stored under the wrong id");
        assert!(self.learned <= self.periods, "`learned` is in the future");
        assert!(self.effects.sends.is_empty(), "a datagram was not flushed");
        let fits = self.outputs.iter().all(|(_, bytes)| bytes.len() <= DATAGRAM_BYTES_MAX);
        assert!(fits, "an output is too large for a datagram");
    }

    /// Corrects an outgoing datagram, or returns `None` to suppress it.
    fn filter_outgoing(&mut self, to: &MemberIdentity, bytes: Vec<u8>) -> Option<Vec<u8>> {
        let Ok(header) = wire::decode_header(&mut bytes.as_slice()) else { return Some(bytes) };
        self.announced = (header.src.generation, header.src_incarnation);
        match header.message {
            _ if to.member.gossip.ip().is_unspecified() => None,
            Message::TurnUndead { .. } => self.filter_turn_undead(to, header),
            Message::Ping(_) => Some(self.with_suspicion(to, &bytes).unwrap_or(bytes)),
            _ => Some(bytes),
        }
    }

    /// Suppresses a false "you are down" message, or adds the known generation to a true one.
    ///
    /// foca 2.0.0 sends this message when a suspicion times out, even if it has been refuted. That
    /// would make a healthy node renew its identity for no reason.
    fn filter_turn_undead(&self, to: &MemberIdentity, header: DatagramHeader) -> Option<Vec<u8>> {
        if self.foca.iter_members().any(|member| member.id() == to) {
            return None;
        }
        let mut held = self.foca.iter_membership_state().map(foca::Member::id);
        let same = held.find(|identity| identity.member.id == to.member.id);
        let known = same.map_or(to.generation, |identity| identity.generation);
        let mut completed = Vec::new();
        let header = DatagramHeader { message: Message::TurnUndead { known }, ..header };
        wire::encode_header(&header, &mut completed).ok().map(|()| completed)
    }

    /// Adds a suspicion to a ping so that the suspect can refute it. Returns `None` if the receiver
    /// is not suspect. This is Lifeguard's buddy system (Dadgar et al., 2018, section IV.C).
    ///
    /// Gossip only repeats an update a limited number of times. If the suspect misses it and the
    /// accuser restarts, the suspicion would otherwise never clear.
    fn with_suspicion(&self, to: &MemberIdentity, ping: &[u8]) -> Option<Vec<u8>> {
        let held = self.foca.iter_members().find(|member| member.id() == to)?;
        if held.state() != foca::State::Suspect {
            return None;
        }
        let (header, mut updates) = wire::decode(ping).ok()?;
        updates.retain(|update| update.id() != to);
        updates.insert(0, held.clone());
        wire::encode(&header, &updates).ok()
    }

    /// Discovers members and heals partitions. Runs once per probe period.
    ///
    /// foca would stop contacting down members when it is alone and eventually forget them, so a
    /// partition might never heal (foca issue 15).
    fn run_discovery(&mut self) {
        let now = self.effects.now;
        self.periods += 1;
        self.reach_at = now.saturating_add(self.probe_period);
        self.discovery.begin_period(now);
        self.contact_unprobed();
        let active = self.foca.num_members();
        if active > self.active {
            self.learned = self.periods;
        }
        self.active = active;
        if active > 0 && self.periods - self.learned < LEARN_PERIODS {
            self.request_member_lists();
            // After a long absence, many members are wrongly marked down and need to hear from this
            // node.
            if !self.is_connected() {
                return self.send_discovery_pings(LEARN_FROM);
            }
        }
        let has_seeds =
            self.seed_pinged.is_some_and(|at| self.periods - at <= DISCOVER_ALONE_EVERY);
        let every = if has_seeds && self.is_alone() {
            DISCOVER_ALONE_EVERY
        } else if self.discovery.is_any_member_silent() {
            1
        } else {
            DISCOVER_ANSWERED_EVERY
        };
        self.send_discovery_pings(usize::from(self.periods.is_multiple_of(every)));
    }

    /// Contacts the connected members that foca does not probe, since they get no discovery pings.
    fn contact_unprobed(&mut self) {
        let heard = self.gossiped_members().filter(|(_, state)| *state != MemberState::Down);
        let heard: BTreeSet<_> = heard.map(|(it, _)| (it.id, it.started_at)).collect();
        let lost = self.connected.values().filter(|it| !heard.contains(&(it.id, it.started_at)));
        for member in lost.take(LEARN_FROM) {
            // This cannot fail, because valid identities always fit in a datagram.
            let _ = self.foca.announce(MemberIdentity::anyone_at(member.gossip), &mut self.effects);
        }
    }

    /// Contacts the forgotten members that a peer still takes for alive. They get no discovery pings,
    /// and foca ignores such news of an identity that it has declared down.
    fn contact_forgotten(&mut self, updates: &[Update]) {
        for update in updates.iter().filter(|it| it.state() == foca::State::Alive) {
            let Member { id, gossip, .. } = update.id().member;
            // A member that has left or was retired has a later identity by now.
            if self.effects.forgotten.contains(&id)
                && self.foca.iter_membership_state().any(|held| held.id() == update.id())
            {
                // This cannot fail, because valid identities always fit in a datagram.
                let _ = self.foca.announce(MemberIdentity::anyone_at(gossip), &mut self.effects);
            }
        }
    }

    /// Asks the next few active members for their member lists.
    fn request_member_lists(&mut self) {
        let active = self.gossiped_members().filter(|(_, state)| state.is_up());
        let mut active: Vec<_> = active.map(|(member, _)| (member.id, member.gossip)).collect();
        active.sort_unstable();
        let (earlier, later) =
            active.split_at(active.partition_point(|(id, _)| Some(*id) <= self.asked));
        for (id, address) in later.iter().chain(earlier).take(LEARN_FROM) {
            self.asked = Some(*id);
            // This cannot fail, because valid identities always fit in a datagram.
            let _ = self.foca.announce(MemberIdentity::anyone_at(*address), &mut self.effects);
        }
    }

    /// Sends discovery pings to the unconnected members that deserve it promptly, and to `routine`
    /// others.
    fn send_discovery_pings(&mut self, routine: usize) {
        let now = self.effects.now;
        let listed = |(id, (_, state)): (NodeId, (_, _))| (id, state, self.is_connected_to(id));
        let listed: Vec<_> = self.others().into_iter().map(listed).collect();
        let chosen = self.discovery.members_to_ping(now, &listed, routine);
        if chosen.is_empty() {
            return;
        }
        let others = self.others();
        let chosen = chosen.into_iter().filter_map(|(id, unanswered)| {
            let (member, state) = others.get(&id)?;
            Some(((*member).clone(), *state, unanswered))
        });
        for (member, state, unanswered) in chosen.collect::<Vec<_>>() {
            let at = member.gossip;
            if at.ip().is_unspecified() {
                continue;
            }
            self.send_discovery_ping(now, at);
            if state == MemberState::Alive && unanswered >= UNANSWERED_MAX {
                self.found.push_back(Found { member, at, round_trip: None });
            }
        }
    }
}

/// Derives foca's timings from the probe period. By default, a node joins in about a second and a
/// partition heals in 30 seconds, whereas foca's presets take minutes. `tests/sim/membership.rs`
/// checks both.
fn foca_config(period: Duration) -> foca::Config {
    let every = |frequency: Duration, members: usize| {
        Some(PeriodicParams { frequency, num_members: at_least_one(members) })
    };
    foca::Config {
        probe_period: period,
        probe_rtt: period * 2 / 5,
        // At 20% loss, 7% of probes fail with three helpers. In a cluster of 200, the resulting
        // suspicions crowd out refutations and healthy nodes are declared down. Eight helpers cut
        // this to 0.5% and use less traffic overall.
        num_indirect_probes: at_least_one(8),
        // Enough for a refutation to reach all nodes at 20% packet loss.
        max_transmissions: NonZeroU8::MIN.saturating_add(19),
        suspect_to_down_after: period * 5,
        remove_down_after: Some(REMOVE_DOWN_AFTER),
        max_packet_size: at_least_one(DATAGRAM_BYTES_MAX),
        notify_down_members: true,
        // This is only a fallback for lost updates. `run_discovery` finds members.
        periodic_announce: every(period * 5, 1),
        periodic_announce_to_down_members: None,
        // This only sends when there are updates. With 200 nodes joining at 20% loss, a fan-out of
        // four converges in 9 periods, versus 11 for three.
        periodic_gossip: every(period / 5, 4),
    }
}

fn at_least_one(number: usize) -> NonZeroUsize {
    NonZeroUsize::new(number).unwrap_or(NonZeroUsize::MIN)
}

#[cfg(test)]
mod tests;
