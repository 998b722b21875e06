//! This node as a Paxos acceptor: it makes promises and accepts states.

use std::collections::{BTreeMap, BTreeSet};

use crate::batch::WriteBatch;
use crate::engine::{Engine, Family, StorageError};
use crate::format::votes::{CONFIG, READY, read_rows, row_name, vote_name};
use crate::format::{Overlay, QuorumView};
use crate::shared::Shared;
use crate::state::{AdmissionState, VoteChanges, VoteState};
use kvs_core::model::NodeId;
use kvs_core::proto::context::CausalContext;
use kvs_core::proto::quorum::{
    Ballot, ConfigId, Proposal, Register, RequestKind, Row, StatePage, Vote, VoterConfig,
    VoterReply, VoterRequest, VoterStatus,
};

/// A page ends once it has this size.
const PAGE_BYTES_MAX: usize = 1 << 20;

/// The part of a write batch that a Paxos acceptor needs, which includes no records.
pub(crate) struct Acceptor<'b, 'a> {
    engine: &'a dyn Engine,
    committed: &'a VoteState,
    admission: &'a AdmissionState,
    me: NodeId,
    context: &'b CausalContext,
    overlay: &'b mut Overlay<'a>,
    pending: &'b mut VoteChanges,
}

impl<'b, 'a> Acceptor<'b, 'a> {
    pub(crate) fn of(batch: &'b mut WriteBatch<'a>) -> Self {
        let WriteBatch { shared, context, overlay, pending, .. } = batch;
        let Shared { engine, votes: committed, admission, identity, .. } = *shared;
        let (engine, me) = (engine.as_ref(), identity.node);
        Self { engine, committed, admission, me, context, overlay, pending: &mut pending.quorum }
    }

    pub(crate) fn view(&self) -> QuorumView {
        self.pending.view.clone().unwrap_or_else(|| self.committed.view())
    }

    pub(crate) fn store_view(&mut self, view: QuorumView) {
        self.overlay.put_meta(CONFIG, &*view.config);
        self.overlay.put_meta(READY, &view.ready);
        self.overlay.changes.must_sync = true;
        self.pending.view = Some(view);
    }

    pub(crate) fn load_vote(&self, register: Register) -> Vote {
        match self.pending.votes.get(&register) {
            Some(changed) => changed.unwrap_or_default(),
            None => self.committed.get(register),
        }
    }

    pub(crate) fn store_vote(&mut self, register: Register, vote: Vote) {
        self.overlay.put_meta(&vote_name(register), &vote);
        self.pending.votes.insert(register, Some(vote));
        self.overlay.changes.must_sync = true;
    }

    pub(crate) fn voted_registers(&self) -> BTreeSet<Register> {
        let mut registers = self.committed.registers();
        registers.extend(self.pending.votes.keys());
        registers
    }

    /// Returns the whole state that this node has accepted.
    pub(crate) fn accepted(
        &mut self,
        register: Register,
    ) -> Result<Option<Proposal>, StorageError> {
        let Vote { accepted: Some(ballot), head, .. } = self.load_vote(register) else {
            return Ok(None);
        };
        let mut rows = read_rows(self.engine, register, "")?;
        if self.pending.votes.contains_key(&register) {
            let prefix = row_name(register, "");
            for (_, name, value) in
                self.overlay.changes.writes.iter().filter(|it| it.0 == Family::Meta)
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
        self.overlay.bytes += state.size();
        Ok(Some(state))
    }

    fn store_rows(&mut self, register: Register, rows: &[Row]) {
        for (name, value) in rows {
            self.overlay.set(Family::Meta, row_name(register, name).into_bytes(), value.clone());
        }
    }

    pub(crate) fn drop_vote(&mut self, register: Register) -> Result<(), StorageError> {
        for (name, _) in self.accepted(register)?.map_or_default(|state| state.rows) {
            self.overlay.delete(Family::Meta, row_name(register, &name).as_bytes());
        }
        self.overlay.delete(Family::Meta, vote_name(register).as_bytes());
        self.pending.votes.insert(register, None);
        Ok(())
    }

    pub(crate) fn store_accepted(
        &mut self,
        register: Register,
        vote: Vote,
        proposal: &Proposal,
    ) -> Result<(), StorageError> {
        if proposal.base.is_none()
            && let Some(old) = self.accepted(register)?
        {
            self.store_rows(register, &proposal.changes_since(&old).rows);
        } else {
            self.store_rows(register, &proposal.rows);
        }
        self.store_vote(register, vote);
        Ok(())
    }

    /// Takes over a whole state if it is newer, regardless of promises.
    pub(crate) fn adopt(
        &mut self,
        register: Register,
        state: &Proposal,
    ) -> Result<(), StorageError> {
        let mut vote = self.load_vote(register);
        if vote.adopt(state) { self.store_accepted(register, vote, state) } else { Ok(()) }
    }

    pub(crate) fn vote(&mut self, request: &VoterRequest) -> Result<VoterReply, StorageError> {
        let view = self.view();
        let QuorumView { config, config_id, ready } = &view;
        if request.kind == RequestKind::Status {
            // Nobody may count on a node that is leaving, although it votes until it stops.
            if self.admission.is_leaving() {
                return Ok(VoterReply::Unable);
            }
            let votes_lost = self.committed.lost_registers() > 0;
            return Ok(VoterReply::Status(VoterStatus {
                config: *config_id,
                ready: *ready,
                votes_lost,
            }));
        }
        if *config_id != request.config {
            return Ok(VoterReply::Unable);
        }
        match &request.kind {
            RequestKind::Fetch { from, known } => self.page(*from, known).map(VoterReply::Page),
            _ if !view.votes(self.me) => Ok(VoterReply::Unable),
            RequestKind::BoundedPrepare { register, ballot, known } if config.has_made(*ballot) => {
                let mut vote = self.load_vote(*register);
                if !vote.promise(*ballot) {
                    return Ok(VoterReply::Refused(vote.promised));
                }
                let state =
                    if vote.accepted <= *known { None } else { self.accepted_if_small(*register)? };
                self.store_vote(*register, vote);
                let seen = self.context.last(config.actor(*register));
                Ok(VoterReply::Shown(vote.summary(seen), state.map(Box::new)))
            }
            RequestKind::Accept(register, proposal) if config.has_made(proposal.ballot) => {
                let old = self.load_vote(*register);
                let mut vote = old;
                let reply = vote.accept(proposal);
                if vote != old {
                    self.store_accepted(*register, vote, proposal)?;
                }
                Ok(reply)
            }
            _ => Ok(VoterReply::Unable),
        }
    }

    pub(crate) fn accepted_if_small(
        &mut self,
        register: Register,
    ) -> Result<Option<Proposal>, StorageError> {
        if self.load_vote(register).head.is_large() {
            return Ok(None);
        }
        Ok(self.accepted(register)?.filter(|state| !state.is_large()))
    }

    fn page(
        &mut self,
        from: Register,
        known: &[(Register, Ballot)],
    ) -> Result<StatePage, StorageError> {
        let known: BTreeMap<_, _> = known.iter().copied().collect();
        let mut page = StatePage { proposals: Vec::new(), next: None };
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

    pub(crate) fn learn_config(&mut self, config: VoterConfig) -> Result<(), StorageError> {
        if config.replaces(&self.view().config) { self.store_config(config) } else { Ok(()) }
    }

    pub(crate) fn store_config(&mut self, config: VoterConfig) -> Result<(), StorageError> {
        let QuorumView { config: old, mut ready, .. } = self.view();
        let me = self.me;
        let is_same_generation = config.seed == old.seed;
        let keeps_votes = if config.epoch == 0 {
            // The founder is about to fetch them.
            ready = 0;
            config.secret == old.secret
        } else if config.epoch == 1 && old.seat(me).is_some() && is_same_generation {
            // This node is the founder, and has restarted the registers.
            ready = 1;
            true
        } else {
            is_same_generation && old.is_founded() && config.names(me)
        };
        if !keeps_votes {
            ready = 0;
            for register in self.voted_registers() {
                // Half of the votes must not be committed.
                self.drop_vote(register).inspect_err(|error| self.overlay.fail(error.clone()))?;
            }
        }
        self.store_view(QuorumView::new(config, ready));
        Ok(())
    }

    /// Whether this node has the given configuration, but does not vote under it.
    pub(crate) fn may_fetch(&self, config: ConfigId) -> bool {
        let view = self.view();
        view.config_id == config && !view.votes(self.me)
    }
}
