//! Applies batches to the state of a register.

use std::rc::Rc;

use crate::Rule;
use crate::copies::Decided;
use crate::history::{Operation, Response};
use crate::proposer::Task;
use crate::state::{
    Answers, Ballot, Batch, CONFIG, DRIFT, NODES, Name, Record, Request, Row, State, Voter,
    VoterConfig, is_majority,
};
use crate::world::World;

/// How many uuids a register remembers.
const UUIDS_MAX: usize = 2;

/// A new state, what to publish of it, and the answers to the batches.
type Outcome = (State, Decided, Vec<(Rc<Batch>, Answers)>);

/// A state that is being changed.
pub struct Attempt {
    pub state: State,
    pub made: Vec<Record>,
    pub actor: u64,
    /// The voters' earliest and latest clock.
    pub earliest: i64,
    pub latest: i64,
    pub is_rising: bool,
}

pub fn saw(value: Option<Record>) -> Response {
    Response::Saw(value.and_then(|record| Some((record.version, record.value?))))
}

impl Attempt {
    /// Gives `record` the register's next dot and timestamp, and stores it.
    pub fn write(&mut self, record: Record) -> Record {
        let head = &mut self.state.head;
        head.count += 1;
        head.latest = if self.is_rising { self.latest.max(head.latest + 1) } else { self.latest };
        let version = if record.version == 0 { head.latest.unsigned_abs() } else { record.version };
        let record =
            Record { dot: (self.actor, head.count), timestamp: head.latest, version, ..record };
        match record.value {
            Some(_) => self.state.rows.insert(Name::Key(record.key), Row::Value(record)),
            None => self.state.rows.remove(&Name::Key(record.key)),
        };
        self.made.push(record);
        record
    }

    fn has_ended(&self, record: &Record) -> bool {
        record.ends.is_some_and(|at| at <= self.earliest)
    }

    fn decide(&mut self, Request { key, operation, lifetime, .. }: Request) -> Response {
        let old = self.state.value(key).filter(|old| !self.has_ended(old));
        let version = old.map(|old| old.version);
        let value = match operation {
            Operation::Put(number) => Some(number),
            Operation::Swap(expected, number) if expected == version => Some(number),
            Operation::Increment => Some(old.and_then(|old| old.value).unwrap_or_default() + 1),
            Operation::Delete(_) if old.is_some() => None,
            _ => return saw(old),
        };
        let ends = lifetime.filter(|_| value.is_some()).map(|lifetime| self.latest + lifetime);
        let record = self.write(Record { key, dot: (0, 0), timestamp: 0, version: 0, value, ends });
        Response::Wrote(record.version, value)
    }

    fn remember(&mut self, uuid: i64, response: Response) {
        let rows = &mut self.state.rows;
        rows.insert(Name::Uuid(uuid), Row::Response(response));
        let uuids: Vec<_> = rows.range(Name::Uuid(0)..Name::NextConfig).map(|it| *it.0).collect();
        if let (Name::Uuid(earliest), true) = (uuids[0], uuids.len() > UUIDS_MAX) {
            rows.remove(&uuids[0]);
            self.state.head.forgotten = self.state.head.forgotten.max(earliest);
        }
    }
}

impl World {
    /// Returns the earliest and the latest clock of the voters, if the node may timestamp a write.
    fn voter_time(&self, node: usize) -> Option<(i64, i64)> {
        let (config, here) = (self.config(node), &self.nodes[node]);
        let offset =
            |it: &Voter| if it.0 == node { Some(here.offset) } else { here.process.offsets[it.0] };
        let agrees = |it: &i64| (it - here.offset).abs() <= DRIFT || !self.obeys(Rule::Clocks);
        let mut offsets: Vec<_> = config.voters.iter().filter_map(offset).filter(agrees).collect();
        let is_lone = offsets.len() == 1 && self.obeys(Rule::LoneClock);
        if !is_majority(offsets.len(), &config.voters) || (is_lone && !self.is_confirmed(node)) {
            return None;
        }
        if !self.obeys(Rule::Lease) {
            offsets = vec![here.offset];
        }
        Some((self.now + offsets.iter().min()?, self.now + offsets.iter().max()?))
    }

    pub fn is_confirmed(&self, node: usize) -> bool {
        let agrees =
            |other: usize| (self.nodes[other].offset - self.nodes[node].offset).abs() <= DRIFT;
        (0..NODES).any(|other| other != node && agrees(other))
    }

    /// Returns `None` if the clocks forbid an attempt.
    pub fn attempt(
        &mut self,
        node: usize,
        register: usize,
        ballot: Ballot,
        base: &State,
    ) -> Option<Outcome> {
        let config = self.config(node);
        let (earliest, latest) = if register == CONFIG { (0, 0) } else { self.voter_time(node)? };
        let (actor, is_rising) = (self.actor(node, register), self.obeys(Rule::Latest));
        let mut state = base.clone();
        state.head.latest = state.head.latest.max(config.floor);
        state.rows.retain(|name, _| !matches!(name, Name::DedupEntry(id) if !config.names(*id)));
        let mut attempt = Attempt { state, made: Vec::new(), actor, earliest, latest, is_rising };
        for old in base.values() {
            if attempt.has_ended(&old) && self.obeys(Rule::Expiry) {
                attempt.write(Record { value: None, ends: None, ..old });
            }
        }
        let round = self.round(node, register);
        let batches: Vec<_> = round.own.iter().chain(&round.forwarded).cloned().collect();
        if let Some(task) = round.task.clone() {
            self.run_task(&config, task, &mut attempt);
        }
        let mut answers = Vec::new();
        for batch in batches {
            let is_late = batch.deadline <= self.now && self.obeys(Rule::Deadline);
            let is_valid = config.epoch <= batch.epoch + 1 && config.names(batch.voter.1);
            if !is_late && (is_valid || !self.obeys(Rule::Void)) {
                answers.push((batch.clone(), self.run(&batch, &mut attempt)));
            }
        }
        let Attempt { state, made, .. } = attempt;
        let decided = Decided { register, actor, ballot, head: state.head, made };
        Some((state, decided, answers))
    }

    fn run_task(&self, config: &VoterConfig, task: Task, attempt: &mut Attempt) {
        match task {
            Task::Settle => {}
            Task::Elect(next) => {
                let is_decided =
                    attempt.state.next_config().is_some_and(|it| it.epoch > config.epoch);
                if next.epoch == config.epoch + 1 && (!is_decided || !self.obeys(Rule::Once)) {
                    attempt.state.rows.insert(Name::NextConfig, Row::VoterConfig(next));
                }
            }
            Task::Correct(orphan) => {
                let value = attempt.state.value(orphan.key);
                if value.is_none_or(|value| value.timestamp <= orphan.timestamp) {
                    attempt.state.head.latest = attempt.state.head.latest.max(orphan.timestamp);
                    attempt.write(value.unwrap_or(Record { value: None, ends: None, ..orphan }));
                }
            }
        }
    }

    fn run(&mut self, batch: &Batch, attempt: &mut Attempt) -> Answers {
        let name = Name::DedupEntry(batch.voter.1);
        if let Some(Row::DedupEntry(number, answers)) = attempt.state.rows.get(&name)
            && *number >= batch.number
        {
            // After a later batch, nobody is waiting for these answers.
            return if *number == batch.number {
                answers.clone()
            } else {
                vec![None; batch.tries.len()]
            };
        }
        let answers: Answers =
            batch.tries.iter().map(|at| Some(self.answer(*at, attempt))).collect();
        let keep = |(answer, at): (&Option<_>, &usize)| {
            let has_uuid = self.history[*at].request.has_uuid;
            answer.filter(|it| has_uuid || matches!(it, Response::Wrote(..)))
        };
        let kept: Answers = answers.iter().zip(&batch.tries).map(keep).collect();
        let has_written = kept.iter().any(|it| matches!(it, Some(Response::Wrote(..))));
        if self.obeys(Rule::Dedup) && (has_written || self.obeys(Rule::DedupRefusals)) {
            attempt.state.rows.insert(name, Row::DedupEntry(batch.number, kept));
        }
        answers
    }

    fn answer(&mut self, at: usize, attempt: &mut Attempt) -> Response {
        let request = self.history[at].request;
        let has_uuid = request.has_uuid && self.obeys(Rule::Uuids);
        if let Some(Row::Response(first)) = attempt.state.rows.get(&Name::Uuid(request.date)) {
            return *first;
        }
        if has_uuid && request.date <= attempt.state.head.forgotten && self.obeys(Rule::Forgotten) {
            return Response::InDoubt;
        }
        let response = attempt.decide(request);
        if matches!(response, Response::Wrote(..)) || (has_uuid && self.obeys(Rule::Final)) {
            self.history[at].was_proposed = true;
            if has_uuid {
                attempt.remember(request.date, response);
            }
        }
        response
    }
}
