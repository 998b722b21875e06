//! Schedules of three voters and one register, step by step.

use super::*;
use crate::model::{NodeId, Timestamp};

const A: Seat = 0;
const B: Seat = 1;
const C: Seat = 2;

fn config() -> VoterConfig {
    let voter = |n: u8| Voter { name: format!("n{n}"), id: NodeId::from_u128(n.into()) };
    VoterConfig {
        generation: 1,
        epoch: 2,
        voters: (0..3).map(voter).collect(),
        ..VoterConfig::default()
    }
}

/// The voters' votes. A state is only the number of its writes.
#[derive(Default)]
struct Voters {
    votes: [Vote; 3],
    /// How many writes each one's replica has seen.
    seen: [u64; 3],
}

impl Voters {
    /// What the voter in `seat` knows, while those in `prompt` answer it.
    fn situation(&self, seat: Seat, prompt: &[Seat]) -> Situation {
        let (vote, seen) = (self.votes[usize::from(seat)], self.seen[usize::from(seat)]);
        Situation { vote, seen, prompt: prompt.to_vec(), ..Situation::default() }
    }

    /// Delivers the request of `step` to some voters in turn, until the proposer has heard enough.
    fn ask(
        &mut self,
        proposer: &mut Proposer<'_>,
        step: &ProposerStep,
        to: &[Seat],
    ) -> Option<ProposerStep> {
        let proposal = match step {
            ProposerStep::Propose(ballot, base) => Some(self.write_once_more(*ballot, base)),
            _ => None,
        };
        to.iter().find_map(|seat| {
            let (vote, seen) = (&mut self.votes[usize::from(*seat)], self.seen[usize::from(*seat)]);
            let reply = match (step, &proposal) {
                (_, Some(proposal)) => vote.accept(proposal),
                (ProposerStep::Prepare(ballot), _) if vote.promise(*ballot) => {
                    let whole =
                        |ballot| Proposal { ballot, base: None, head: vote.head, rows: vec![] };
                    VoterReply::Shown(vote.summary(seen), vote.accepted.map(whole).map(Box::new))
                }
                (ProposerStep::Prepare(_), _) => VoterReply::Refused(vote.promised),
                _ => panic!("{step:?} asks nothing"),
            };
            proposer.on_reply(*seat, reply)
        })
    }

    fn write_once_more(&self, ballot: Ballot, base: &Base) -> Proposal {
        let (base, head) = match base {
            Base::Own(base) => (*base, self.votes[usize::from(ballot.seat)].head),
            Base::Sent(state) => (None, state.head),
        };
        let head = Head { last: Some(Dot::new(7, head.count() + 1)), ..head };
        Proposal { ballot, base, head, rows: Vec::new() }
    }

    /// Has the first of `majority` prepare and make one write. Returns the chosen ballot.
    fn write(&mut self, majority: &[Seat]) -> Ballot {
        let config = config();
        let mut proposer = Proposer::new(&config, majority[0], None);
        let mut step = proposer.next_step(&self.situation(majority[0], &[]));
        loop {
            step = match step {
                ProposerStep::Chosen(ballot) => return ballot,
                ProposerStep::Yield | ProposerStep::Pause => {
                    proposer.next_step(&self.situation(majority[0], &[]))
                }
                step => self.ask(&mut proposer, &step, majority).unwrap(),
            };
        }
    }

    fn counts(&self) -> [u64; 3] {
        self.votes.map(|vote| vote.head.count())
    }

    fn read(&self, seats: &[Seat]) -> bool {
        let show =
            |seat: &Seat| self.votes[usize::from(*seat)].summary(self.seen[usize::from(*seat)]);
        is_chosen(&config(), &seats.iter().map(show).collect::<Vec<_>>())
    }
}

#[test]
fn the_first_write_takes_a_prepare_and_an_accept() {
    let (config, mut voters) = (config(), Voters::default());
    let mut a = Proposer::new(&config, A, None);
    let prepare = a.next_step(&voters.situation(A, &[B, C]));
    let ProposerStep::Prepare(ballot) = prepare else { panic!("{prepare:?}") };
    assert_eq!(voters.ask(&mut a, &prepare, &[A]), None);
    let propose = voters.ask(&mut a, &prepare, &[B]).unwrap();
    assert_eq!(propose, ProposerStep::Propose(ballot, Base::Own(None)));
    assert_eq!(voters.ask(&mut a, &propose, &[A, C]), Some(ProposerStep::Chosen(ballot)));
}

#[test]
fn a_majority_counts_only_with_the_own_vote() {
    let (config, mut voters) = (config(), Voters::default());
    let mut a = Proposer::new(&config, A, None);
    let prepare = a.next_step(&voters.situation(A, &[B, C]));
    assert_eq!(voters.ask(&mut a, &prepare, &[B, C]), None);
    let propose = voters.ask(&mut a, &prepare, &[A]).unwrap();
    assert_eq!(voters.ask(&mut a, &propose, &[B, C, B]), None);
    assert!(matches!(voters.ask(&mut a, &propose, &[A]), Some(ProposerStep::Chosen(_))));
}

#[test]
fn the_distinguished_proposer_skips_the_prepare_and_takes_the_next_step() {
    let (config, mut voters) = (config(), Voters::default());
    let kept = voters.write(&[A, B]);
    let step = Proposer::new(&config, A, Some(kept)).next_step(&voters.situation(A, &[B]));
    assert_eq!(step, ProposerStep::Propose(Ballot { step: 1, ..kept }, Base::Own(Some(kept))));
}

#[test]
fn the_distinguished_proposer_prepares_when_it_is_cut_off_needs_clocks_or_has_new_voters() {
    let (config, mut voters) = (config(), Voters::default());
    let kept = voters.write(&[A, B]);
    let (usual, next) = (voters.situation(A, &[B]), config.followed_by(config.voters.clone()));
    for (config, situation) in [
        (&config, voters.situation(A, &[])),
        (&config, Situation { needs_clocks: true, ..usual.clone() }),
        (&next, usual),
    ] {
        assert!(matches!(
            Proposer::new(config, A, Some(kept)).next_step(&situation),
            ProposerStep::Prepare(_)
        ));
    }
}

#[test]
fn a_voter_forwards_to_the_distinguished_proposer_once_and_then_proposes_itself() {
    let (config, mut voters) = (config(), Voters::default());
    let kept = voters.write(&[A, B]);
    let mut b = Proposer::new(&config, B, None);
    assert_eq!(b.next_step(&voters.situation(B, &[A, C])), ProposerStep::Forward(A));
    assert!(
        matches!(b.next_step(&voters.situation(B, &[A, C])), ProposerStep::Prepare(it) if it > kept)
    );
}

#[test]
fn nothing_is_forwarded_to_a_far_distinguished_proposer_or_for_a_forwarded_batch() {
    let (config, mut voters) = (config(), Voters::default());
    voters.write(&[A, B]);
    let with_forwarded = Situation { has_forwarded: true, ..voters.situation(B, &[A, C]) };
    for situation in [voters.situation(B, &[C]), with_forwarded] {
        assert!(matches!(
            Proposer::new(&config, B, None).next_step(&situation),
            ProposerStep::Prepare(_)
        ));
    }
}

#[test]
fn a_distinguished_proposer_that_is_outbid_forwards_to_the_winner() {
    let (config, mut voters) = (config(), Voters::default());
    let kept = voters.write(&[A, B]);
    voters.votes[2] = voters.votes[1];
    voters.write(&[B, C]);
    let mut a = Proposer::new(&config, A, Some(kept));
    let propose = a.next_step(&voters.situation(A, &[B, C]));
    assert_eq!(voters.ask(&mut a, &propose, &[A, C]), Some(ProposerStep::Yield));
    assert_eq!(a.next_step(&voters.situation(A, &[B, C])), ProposerStep::Forward(B));
}

#[test]
fn a_proposer_pauses_from_its_second_refusal_and_bids_ever_higher() {
    let (config, voters) = (config(), Voters::default());
    let (mut a, alone) = (Proposer::new(&config, A, None), voters.situation(A, &[]));
    let rival = |round| VoterReply::Refused(Ballot { round, seat: B, ..config.first_ballot() });
    a.next_step(&alone);
    a.on_reply(B, rival(10));
    assert!(matches!(a.next_step(&alone), ProposerStep::Prepare(Ballot { round: 15, .. })));
    a.on_reply(B, rival(20));
    assert_eq!(a.next_step(&alone), ProposerStep::Pause);
    assert!(matches!(a.next_step(&alone), ProposerStep::Prepare(Ballot { round: 29, .. })));
}

#[test]
fn a_voter_that_missed_writes_builds_on_the_state_of_another() {
    let mut voters = Voters::default();
    voters.write(&[A, B]);
    voters.write(&[A, B]);
    voters.write(&[C, B]);
    assert_eq!(voters.counts(), [2, 3, 3]);
}

#[test]
fn a_change_needs_its_base() {
    let mut voters = Voters::default();
    let kept = voters.write(&[A, B]);
    let change = voters.write_once_more(Ballot { step: 1, ..kept }, &Base::Own(Some(kept)));
    assert_eq!(voters.votes[2].accept(&change), VoterReply::Behind);
    assert_eq!(
        voters.votes[2].accept(&Proposal { base: None, ..change.clone() }),
        VoterReply::Accepted
    );
    assert_eq!(voters.votes[2].accept(&change), VoterReply::Accepted, "it may be repeated");
}

#[test]
fn a_copy_shows_that_a_disk_was_set_back() {
    let (config, mut voters) = (config(), Voters::default());
    voters.write(&[A, B]);
    let snapshot = voters.votes[1];
    voters.write(&[A, B]);
    (voters.votes[1], voters.seen[2]) = (snapshot, 2);
    voters.votes[2].promised = Ballot { round: 9, seat: C, ..config.first_ballot() };
    let mut c = Proposer::new(&config, C, None);
    let prepare = c.next_step(&voters.situation(C, &[]));
    assert_eq!(voters.ask(&mut c, &prepare, &[C, B]), None, "A may still have the write");
    assert!(c.has_missed_writes());
    let with_a = voters.ask(&mut c, &prepare, &[A]);
    assert!(
        matches!(with_a, Some(ProposerStep::Propose(_, Base::Sent(it))) if it.head.count() == 2)
    );

    voters.votes[0] = snapshot;
    let prepare = c.next_step(&voters.situation(C, &[]));
    assert_eq!(voters.ask(&mut c, &prepare, &[C, B, A]), Some(ProposerStep::Lost));
}

#[test]
fn a_write_that_only_another_copy_shows_is_asked_about_again() {
    let (config, mut voters) = (config(), Voters { seen: [0, 1, 0], ..Voters::default() });
    let mut a = Proposer::new(&config, A, None);
    let prepare = a.next_step(&voters.situation(A, &[]));
    assert_eq!(voters.ask(&mut a, &prepare, &[A, B]), Some(ProposerStep::Yield));
    assert!(!a.has_missed_writes());
    let prepare = a.next_step(&voters.situation(A, &[]));
    assert_eq!(voters.ask(&mut a, &prepare, &[A, B, C]), Some(ProposerStep::Lost));
}

#[test]
fn a_read_needs_a_majority_with_one_ballot_of_this_epoch() {
    let mut voters = Voters::default();
    assert!(voters.read(&[A, C]), "an empty register needs no attempt");
    let chosen = voters.write(&[A, B]);
    assert!(voters.read(&[A, B]) && !voters.read(&[A, C]) && !voters.read(&[A]));
    voters.seen[1] = 2;
    assert!(!voters.read(&[A, B]), "a copy is ahead of the votes");
    voters.seen[1] = 1;
    voters.votes.iter_mut().for_each(|vote| vote.accepted = Some(Ballot { epoch: 1, ..chosen }));
    assert!(!voters.read(&[A, B]), "they may have fetched what was never chosen");
}

#[test]
fn two_quorums_from_one_backup_do_not_replace_each_other() {
    let restored = config().vacated(Timestamp::ZERO);
    let [first, second] = [1, 2].map(|seed| {
        let founder = config().voters.remove(0);
        restored.founding(founder, [0; 32], seed, Timestamp::ZERO)
    });
    assert!(second.replaces(&first), "neither has decided anything yet");
    let founded = |it: &VoterConfig| it.followed_by(it.voters.clone());
    assert!(founded(&first).replaces(&restored) && founded(&first).replaces(&second));
    assert!(founded(&first).is_foreign_to(&founded(&second)));
    let repeated = second.founding(config().voters.remove(0), [0; 32], 3, Timestamp::ZERO);
    assert!(!repeated.replaces(&founded(&first)));
}
