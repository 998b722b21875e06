//! Random schedules, and the healing that follows every schedule.

use rand::RngExt as _;
use rand::seq::{IndexedRandom as _, SliceRandom as _};

use crate::history::{Operation, Response};
use crate::state::{Body, DRIFT, KEYS, Message, NODES, REGISTERS, Request, SKEW};
use crate::world::World;

/// The clients stop using a key after this many tries, which keeps the judge's search short.
const TRIES_MAX: usize = 60;
/// How often a healthy voter works off its rounds before it must have answered. Even in peace, one
/// ballot in four fails if a peer's "behind" can overtake the proposer's own vote.
const PATIENCE: usize = 8;

#[derive(Clone, Copy)]
enum Event {
    Deliver,
    DeliverStalled,
    Request,
    LosePatience,
    Publish,
    Sync,
    OpenSession,
    StepSession,
    Collect,
    Maintenance,
    SpreadConfig,
    Crash,
    BackUp,
    LoseDisk,
    SetVoters,
    StepClock,
    Cut,
}

/// The weights that a schedule chooses from, so that some are calm and some have one kind of fault.
const WEIGHTS: [(Event, &[u32]); 17] = [
    (Event::Deliver, &[1000]),
    (Event::DeliverStalled, &[10, 60]),
    (Event::Request, &[10, 25, 50]),
    (Event::LosePatience, &[10, 20, 50]),
    (Event::Publish, &[3, 30]),
    (Event::Sync, &[0, 3, 12]),
    (Event::OpenSession, &[0, 5, 20]),
    (Event::StepSession, &[30, 100]),
    (Event::Collect, &[0, 5]),
    (Event::Maintenance, &[5, 20]),
    (Event::SpreadConfig, &[3, 20]),
    (Event::Crash, &[0, 2, 10, 60]),
    (Event::BackUp, &[2]),
    (Event::LoseDisk, &[0, 0, 1, 3]),
    (Event::SetVoters, &[0, 2, 6, 25]),
    (Event::StepClock, &[2]),
    (Event::Cut, &[0, 3, 10]),
];

/// The conditions of one schedule. Chances are in percent.
struct Weather {
    loss: usize,
    repeats: usize,
    reordering: usize,
    /// Accepts that reach a minority, and forwards, pages and pushes that come late, make the hard
    /// cases.
    stalls: [usize; 4],
    keys: usize,
    lifetimes: usize,
    /// The only node whose clock is ever wrong. Without one, all are a little off.
    wrong_clock: Option<usize>,
    /// Whether disks are lost even if the quorum needs them.
    is_reckless: bool,
    /// The nodes on one side of a cut.
    cut: Vec<usize>,
    stalled: Vec<Message>,
}

impl Weather {
    fn is_cut(&self, a: usize, b: usize) -> bool {
        self.cut.contains(&a) != self.cut.contains(&b)
    }
}

impl World {
    pub fn play(&mut self) {
        let mut weather = Weather {
            loss: self.pick(&[0, 3, 10, 25]),
            repeats: self.pick(&[0, 5]),
            reordering: self.pick(&[3, 20, 70]),
            stalls: [(); 4].map(|()| self.pick(&[0, 30, 55])),
            keys: 1 + self.below(KEYS),
            lifetimes: self.pick(&[0, 0, 30]),
            wrong_clock: Some(self.below(2 * NODES)).filter(|node| *node < NODES),
            is_reckless: self.percent(15),
            cut: Vec::new(),
            stalled: Vec::new(),
        };
        (self.timeout, self.forwarding) = (self.pick(&[100, 400, 2000]), self.pick(&[0, 20, 60]));
        let events = WEIGHTS.map(|(event, weights)| (event, self.pick(weights)));
        let steps = self.pick(&[1000, 2000, 4000]);
        let disaster = self.below(5 * steps);
        let names = self.some_names();
        self.begin_quorum(&names);
        for step in 0..steps {
            if step == disaster {
                self.recover();
            }
            self.now += 1;
            if step % 8 == 0 {
                self.time_out();
            }
            let (event, _) = events.choose_weighted(&mut self.rng, |it| it.1).expect("weights");
            self.happen(*event, &mut weather);
        }
        let rules_alone = |node| {
            self.configs
                .values()
                .skip(1)
                .any(|it| matches!(it.voters[..], [(only, _)] if only == node))
        };
        self.may_expire_early = weather.wrong_clock.is_none_or(rules_alone) || names.len() == 1;
    }

    fn happen(&mut self, event: Event, weather: &mut Weather) {
        let (node, other) = (self.below(NODES), self.below(NODES));
        match event {
            Event::Deliver if !self.net.is_empty() => self.carry(weather),
            Event::DeliverStalled if !weather.stalled.is_empty() => {
                let at = weather.stalled.len() - 1 - self.below(weather.stalled.len().min(12));
                self.deliver(&weather.stalled.remove(at));
            }
            Event::Request => self.send_request(node, weather),
            Event::LosePatience => {
                let mut busy: Vec<_> =
                    (0..NODES * REGISTERS).map(|it| (it % NODES, it / NODES)).collect();
                busy.retain(|(node, register)| self.queue(*node, *register).round.is_some());
                if let Some((node, register)) = busy.choose(&mut self.rng) {
                    self.choose(*node, *register);
                }
            }
            Event::Publish if !self.nodes[node].process.unpublished.is_empty() => {
                let at = self.below(self.nodes[node].process.unpublished.len());
                let decided = self.nodes[node].process.unpublished.remove(at);
                self.publish(node, decided);
            }
            Event::Sync if !weather.is_cut(node, other) => self.sync(node, other),
            Event::OpenSession if !weather.is_cut(node, other) => self.open_session(node, other),
            Event::StepSession if !self.nodes[node].process.sessions.is_empty() => {
                let at = self.below(self.nodes[node].process.sessions.len());
                if self.percent(10) {
                    self.nodes[node].process.sessions.remove(at);
                } else {
                    self.step_session(node, at);
                }
            }
            Event::Collect => self.collect(node, other % KEYS),
            Event::Maintenance => self.run_maintenance(node),
            Event::SpreadConfig => self.send((node, other), 0, 0, Body::VoterConfig),
            Event::Crash => self.crash(node),
            Event::BackUp => self.nodes[node].backup = Some(self.nodes[node].disk.clone()),
            Event::LoseDisk if other == 0 => {
                let key = self.below(KEYS);
                self.lose_record(node, key);
            }
            Event::LoseDisk if weather.is_reckless || self.can_work(Some(node)) => {
                self.lose_disk(node)
            }
            Event::SetVoters if self.votes(node) => {
                let names = self.some_names();
                names.iter().for_each(|name| self.fetch_ahead(*name, other));
                self.set_voters(node, &names);
            }
            Event::StepClock => {
                let jump =
                    weather.wrong_clock.map_or(0, |_| self.pick(&[-5 * DRIFT, 0, 5 * DRIFT]));
                let offset = jump + self.rng.random_range(-SKEW..SKEW);
                self.nodes[weather.wrong_clock.unwrap_or(node)].offset = offset;
            }
            Event::Cut => weather.cut = [node, other][..self.below(3)].to_vec(),
            _ => {}
        }
    }

    /// Delivers, repeats, stalls or loses a message.
    fn carry(&mut self, weather: &mut Weather) {
        let among =
            if self.percent(weather.reordering) { self.net.len() } else { self.net.len().min(5) };
        let at = self.net.len() - 1 - self.below(among);
        let is_cut = weather.is_cut(self.net[at].from, self.net[at].to);
        if is_cut && self.percent(70) {
            return;
        }
        // A stream repeats nothing. Only the senders do, and they never repeat a relay.
        let is_repeated =
            !matches!(self.net[at].body, Body::Relay(_)) && self.percent(weather.repeats);
        let message = if is_repeated { self.net[at].clone() } else { self.net.remove(at) };
        let stalls = match message.body {
            Body::Accept(_) => weather.stalls[0],
            Body::Fetch | Body::Page(..) => weather.stalls[1],
            Body::Relay(_) | Body::Forward(_) => weather.stalls[2],
            Body::Push(..) => weather.stalls[3],
            _ => 0,
        };
        if self.percent(stalls) {
            weather.stalled.push(message);
        } else if !is_cut && !self.percent(weather.loss) {
            self.deliver(&message);
        }
    }

    /// Has a client make a new request, or repeat one with its uuid.
    fn send_request(&mut self, node: usize, weather: &Weather) {
        let generation = self.config(node).generation;
        let mut recent = self.history.iter().rev().take(12).skip(self.rng.random_range(0..8));
        let again = recent.find(|it| it.request.has_uuid && it.generation == generation);
        let again = again.map(|it| it.request).filter(|_| self.percent(20));
        let request = again.unwrap_or_else(|| self.draw_request(weather));
        if self.history.iter().filter(|it| it.request.key == request.key).count() < TRIES_MAX {
            if request.operation == Operation::Get && self.percent(40) {
                self.list(node, request.key);
            } else {
                self.submit(node, request);
            }
        }
    }

    fn draw_request(&mut self, weather: &Weather) -> Request {
        use Operation::{Delete, Get, Increment, Put, Swap};
        // The first two keys share a register.
        let key = self.below(weather.keys) * 2 % KEYS;
        let mut tries = self.history.iter().rev().filter(|it| it.request.key == key);
        let known = tries.find_map(|it| match it.outcome?.1? {
            Response::Wrote(version, _) | Response::Saw(Some((version, _))) => Some(version),
            _ => None,
        });
        let number = 1000 * self.now;
        let writes = [
            Put(number),
            Increment,
            Increment,
            Delete(None),
            Swap(None, number),
            Swap(known, number),
        ];
        let operation = if self.percent(40) { Get } else { self.pick(&writes) };
        let lifetime = self.percent(weather.lifetimes).then(|| self.rng.random_range(0..600));
        let has_uuid = operation != Get && self.percent(40);
        Request { lifetime, has_uuid, ..self.request(key, operation) }
    }

    pub fn request(&self, key: usize, operation: Operation) -> Request {
        Request { key, operation, date: self.now, has_uuid: false, lifetime: None }
    }

    fn some_names(&mut self) -> Vec<usize> {
        let mut names: Vec<_> = (0..NODES).collect();
        names.shuffle(&mut self.rng);
        names.truncate(self.pick(&[1, 2, 3, 3, 3, 3, 3, 3, 3, 3, 4, 5]));
        names
    }

    /// Founds the first generation in peace.
    pub fn begin_quorum(&mut self, names: &[usize]) {
        self.found(names[0], &[0, 1, 2, 3, 4]);
        self.set_voters(names[0], names);
        self.drain();
    }

    /// Disks are lost, and an operator starts over. One node may sleep through that.
    fn recover(&mut self) {
        let (founder, sleeper) = (self.below(NODES), self.below(NODES));
        if self.config(founder).generation != 1 {
            return;
        }
        let peers: Vec<_> = (0..NODES).filter(|it| ![founder, sleeper].contains(it)).collect();
        for peer in &peers {
            if self.percent(40) {
                self.lose_disk(*peer);
            }
        }
        self.found(founder, &peers);
        let names = self.some_names();
        self.set_voters(founder, &names);
    }

    pub fn drain(&mut self) {
        for _ in 0..100_000 {
            if self.net.is_empty() {
                return;
            }
            let at = self.below(self.net.len());
            let message = self.net.swap_remove(at);
            self.deliver(&message);
        }
        self.check(false, "the messages never end");
    }

    /// Lets one node finish its work undisturbed.
    pub fn work_off(&mut self, node: usize) {
        for register in (0..REGISTERS).cycle().take(4 * REGISTERS) {
            self.drain();
            if self.queue(node, register).round.is_some() {
                self.choose(node, register);
            }
        }
        self.drain();
        for decided in std::mem::take(&mut self.nodes[node].process.unpublished) {
            self.publish(node, decided);
        }
    }

    /// Ends all faults, and returns the first promise that was broken.
    pub fn heal_and_judge(&mut self) -> Option<&'static str> {
        if self.fault.is_none() {
            self.heal();
        }
        if self.fault.is_none() && self.can_work(None) {
            self.check_health();
        }
        if self.fault.is_none() {
            self.judge();
        }
        self.fault
    }

    fn heal(&mut self) {
        self.nodes.iter_mut().for_each(|node| node.offset = 0);
        self.now += self.timeout + 1;
        self.time_out();
        (self.timeout, self.forwarding) = (DRIFT, 0);
        let mut calm_turns = 0;
        for node in (0..NODES).cycle().take(20 * NODES) {
            let configs = self.configs.len();
            self.spread_config(node);
            self.drain();
            self.run_maintenance(node);
            (0..NODES).for_each(|node| self.work_off(node));
            self.sync(node, (node + 1) % NODES);
            calm_turns = if self.configs.len() > configs { 0 } else { calm_turns + 1 };
            if calm_turns == 5 * NODES {
                break;
            }
        }
        (0..2 * NODES).for_each(|node| self.sync(node % NODES, (node + 1) % NODES));
    }

    /// All voters must vote, and every replica must equal the registers.
    fn check_health(&mut self) {
        let voters = self.newest_config().voters.clone();
        self.check(voters.iter().all(|(node, _)| self.votes(*node)), "a voter does not vote again");
        let copies = self.nodes[0].disk.store.records;
        let are_equal = self.nodes.iter().all(|node| node.disk.store.records == copies);
        self.check(are_equal, "the copies differ");
        for (key, copy) in copies.into_iter().enumerate() {
            let (node, _) = self.pick(&voters);
            let at = self.submit(node, self.request(key, Operation::Get));
            let read = (0..PATIENCE).find_map(|_| {
                self.work_off(node);
                self.response(at)
            });
            let Some(read) = read else {
                return self.check(false, "a healthy quorum does not answer");
            };
            // A replica may drop a value that has a lifetime before the register does.
            let has_lifetime = |version| {
                self.published.values().any(|it| it.version == version && it.ends.is_some())
            };
            let is_fleeting =
                |it| matches!(it, Response::Saw(Some((version, _))) if has_lifetime(version));
            let lasting = |it| if is_fleeting(it) { Response::Saw(None) } else { it };
            let is_equal = lasting(read) == lasting(crate::attempt::saw(copy));
            self.check(is_equal, "the copies differ from the register");
        }
    }
}
