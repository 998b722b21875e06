//! A sync session, in which a member or a site learns what one member has.

use crate::Rule;
use crate::world::{Answer, Content, Dot, KEYS, MEMBERS, Node, Set, World};
use crate::world::{each, has, one, reads, select};

#[derive(Clone, Copy, Default)]
pub struct Session {
    pub from: usize,
    pub to: usize,
    /// The sender's context, as it was before any record was read.
    opening: Set,
    uncompared: Set,
    /// The keys whose large values have yet to arrive.
    lacking: Set,
    deferred: [Option<Answer>; KEYS],
    /// The keys that have changed on the sender since it began, or last sent its changes.
    changed: Set,
    /// Whether any of those changes was a flagged record or a removal.
    may_be_torn: bool,
    is_committed: bool,
}

impl World {
    pub fn open(&mut self, from: usize, to: usize) {
        let (opening, uncompared) =
            (self.nodes[from].context, select(one(KEYS) - 1, |key| reads(to, key)));
        if from != to {
            self.sessions.push(Session { from, to, opening, uncompared, ..Session::default() });
        }
    }

    pub fn note_change(&mut self, n: usize, key: usize, new: Option<Dot>) {
        let may_tear = new.is_none_or(|dot| self.is_flagged(dot));
        for session in self.sessions.iter_mut().filter(|it| it.from == n && reads(it.to, key)) {
            session.changed |= one(key);
            session.may_be_torn |= may_tear;
        }
    }

    /// Delivers a session's next message, which is about `key` if there is a choice.
    pub fn step(&mut self, at: usize, key: usize) {
        let mut session = self.sessions[at];
        let Session { from, to, opening, uncompared, lacking, .. } = session;
        // A hub decides for its site, by what it has seen so far.
        let context = if to < MEMBERS { opening } else { self.nodes[from].context };
        if has(uncompared | lacking, key) {
            session.uncompared &= !one(key);
            self.receive(&mut session, key, context, has(lacking, key));
        } else if uncompared != 0 || lacking != 0 && self.obeys(Rule::AwaitValues) {
            return;
        } else if !session.is_committed {
            self.end(&mut session, context);
        } else if lacking == 0 {
            if to < MEMBERS {
                self.nodes[to].context |= opening;
            }
            self.sessions.remove(at);
            return;
        }
        self.sessions[at] = session;
    }

    fn receive(&mut self, session: &mut Session, key: usize, context: Set, has_value: bool) {
        let Session { from, to, .. } = *session;
        let (Node { held, shown, .. }, ours) = (self.nodes[from], self.nodes[to].held[key]);
        if let Some(own) = ours.filter(|it| to >= MEMBERS && self.writes[*it].origin == to)
            && !has(self.nodes[to].context, own)
            && !self.obeys(Rule::QueueOnly)
        {
            self.merge_unit(from, one(own), false);
        }
        let answer = Answer { record: held[key], context, shown: shown[key] };
        let winner = self.winner(to, key, answer);
        session.lacking &= !one(key);
        let waits = match winner {
            _ if winner == ours => return,
            Some(dot) if self.is(dot, Content::Large) && !has_value => {
                session.lacking |= one(key);
                return;
            }
            Some(dot) => self.is_flagged(dot) && self.obeys(Rule::Defer),
            None => self.obeys(Rule::DeferRemoval),
        };
        if waits && !session.is_committed {
            session.deferred[key] = Some(answer);
        } else {
            self.merge(to, key, answer);
        }
    }

    /// Asks for the changes, and commits unless they have large values.
    fn end(&mut self, session: &mut Session, context: Set) {
        let sender = self.nodes[session.from];
        let is_torn_now = each(session.changed)
            .any(|key| sender.held[key].is_none_or(|dot| self.is_flagged(dot)));
        let may_be_torn = if self.obeys(Rule::History) { session.may_be_torn } else { is_torn_now };
        if may_be_torn && self.obeys(Rule::Changes) {
            let context = if self.obeys(Rule::SameContext) { sender.context } else { context };
            each(session.changed).for_each(|key| self.receive(session, key, context, false));
            (session.changed, session.may_be_torn) = (0, false);
        }
        if session.lacking == 0 || !self.obeys(Rule::AwaitValues) {
            session.is_committed = true;
            for (key, answer) in session.deferred.into_iter().enumerate() {
                answer.map(|answer| self.merge(session.to, key, answer));
            }
        }
    }
}
