//! Carries questions to the voters, and answers those of other nodes.
//!
//! Each end of a connection opens one stream, and has one frame of questions in flight on it.
//! Questions that come up meanwhile share the next frame, and so one sync of the voter's disk. The
//! stream also spreads the roster. Otherwise it is silent while no strong key is in use.

use std::collections::VecDeque;
use std::convert::Infallible;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use futures_util::StreamExt as _;
use futures_util::stream::FuturesUnordered;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc, oneshot};
use tokio::time::{Instant, sleep};

use super::{Quorum, Shared};
use crate::model::{Member, NodeId, Timestamp};
use crate::peer::{Link, PeerError, Stream, StreamKind};
use crate::proto::quorum::{Ballot, Question, Questions, Replies, Reply, Roster, Topic, Voter};
use crate::proto::wire::{self, WireError};
use crate::store::{Standing, WriteError, lock};

/// The memory for the questions that wait for one node. Beyond that, it counts as unable to answer.
const BACKLOG_BYTES_MAX: usize = 32 << 20;
/// A frame takes no more questions once it has reached one of these.
const FRAME_BYTES: usize = 1 << 20;
const FRAME_QUESTIONS_MAX: usize = 1024;
/// The bounds on the pause before a voter that could not answer is asked again.
const ASK_AGAIN_MIN: Duration = Duration::from_millis(5);
const ASK_AGAIN_MAX: Duration = Duration::from_millis(250);
/// The delay before reopening a failed stream.
const RETRY_DELAY: Duration = Duration::from_secs(1);

/// Why a quorum stream ended.
#[derive(Debug, thiserror::Error)]
pub enum ChannelError {
    /// The connection failed, or the peer closed the stream.
    #[error(transparent)]
    Peer(#[from] PeerError),
    /// The peer sent an invalid message.
    #[error(transparent)]
    Malformed(#[from] WireError),
    /// A roster could not be stored.
    #[error(transparent)]
    Write(#[from] WriteError),
}

/// The way to one node.
pub(super) struct Channel {
    pub(super) id: NodeId,
    name: String,
    queue: mpsc::UnboundedSender<Asked>,
    /// Bounds `queue`, in bytes.
    room: Arc<Semaphore>,
    /// Whether this node has learned the peer's roster.
    is_greeted: AtomicBool,
    /// The peer's clock in its last reply, and when that arrived.
    clock: Mutex<Option<(Timestamp, Instant)>>,
}

struct Asked {
    question: Question,
    reply: oneshot::Sender<Reply>,
    _room: OwnedSemaphorePermit,
}

/// The receiving end of a [`Channel`].
pub(super) struct Backlog {
    queue: mpsc::UnboundedReceiver<Asked>,
    /// The questions for the next frame.
    next: VecDeque<Asked>,
}

impl Channel {
    pub(super) fn new(to: &Member) -> (Arc<Self>, Backlog) {
        let (sender, queue) = mpsc::unbounded_channel();
        let channel = Self {
            id: to.id,
            name: to.name.clone(),
            queue: sender,
            room: Arc::new(Semaphore::new(BACKLOG_BYTES_MAX)),
            is_greeted: AtomicBool::new(false),
            clock: Mutex::default(),
        };
        (Arc::new(channel), Backlog { queue, next: VecDeque::new() })
    }

    /// Asks once. Without a reply, this waits for as long as the connection lasts.
    pub(super) async fn ask(&self, question: Question) -> Reply {
        let size = u32::try_from(size_of::<Asked>() + question.size()).unwrap_or(u32::MAX);
        let Ok(room) = Arc::clone(&self.room).try_acquire_many_owned(size) else {
            return Reply::Unable;
        };
        let (reply, replied) = oneshot::channel();
        let _ = self.queue.send(Asked { question, reply, _room: room });
        replied.await.unwrap_or(Reply::Unable)
    }

    fn leads_to(&self, voter: &Voter) -> bool {
        voter.id.map_or(voter.name == self.name, |id| id == self.id)
    }
}

impl Backlog {
    /// Waits until there is a question. Cancel safe.
    async fn ready(&mut self) {
        if self.next.is_empty() {
            self.next.extend(self.queue.recv().await);
        }
    }

    /// Returns the questions for the next frame.
    fn frame(&mut self) -> Vec<Question> {
        let mut bytes: usize = self.next.iter().map(|asked| asked.question.size()).sum();
        while bytes < FRAME_BYTES
            && self.next.len() < FRAME_QUESTIONS_MAX
            && let Ok(asked) = self.queue.try_recv()
        {
            // A majority may have answered by now. An accept still keeps this voter up to date.
            if !asked.reply.is_closed() || matches!(asked.question.topic, Topic::Accept(..)) {
                bytes += asked.question.size();
                self.next.push_back(asked);
            }
        }
        self.next.iter().map(|asked| asked.question.clone()).collect()
    }

    fn deliver(&mut self, replies: Vec<Reply>) {
        for reply in replies {
            if let Some(asked) = self.next.pop_front() {
                let _ = asked.reply.send(reply);
            }
        }
    }
}

/// Lists a channel for as long as its connection is in use.
struct Listed<'a>(&'a Shared, Arc<Channel>);

impl Drop for Listed<'_> {
    fn drop(&mut self) {
        lock(&self.0.channels).retain(|channel| !Arc::ptr_eq(channel, &self.1));
    }
}

impl Quorum {
    /// Sends this node's questions and roster to a peer until the future is dropped.
    pub async fn keep_asking(self, link: Arc<dyn Link>) -> Infallible {
        let (channel, mut backlog) = Channel::new(link.peer());
        lock(&self.0.channels).push(channel.clone());
        let listed = Listed(&self.0, channel);
        loop {
            let Err(error) = self.0.converse(link.as_ref(), &listed.1, &mut backlog).await;
            tracing::debug!(peer = %link.peer().name, %error, "cannot reach a voter; trying again");
            backlog.next.clear();
            sleep(RETRY_DELAY).await;
        }
    }

    /// Serves a quorum stream that a peer has opened.
    ///
    /// # Errors
    /// See [`ChannelError`].
    pub async fn answer(&self, stream: &mut Stream) -> Result<(), ChannelError> {
        let Shared { store, clock, .. } = &*self.0;
        while let Some(frame) = stream.receive().await? {
            let Questions { roster, questions } = wire::decode(&frame)?;
            let mut own_roster = None;
            if let Some(roster) = roster {
                store.learn_roster(roster).await?;
                own_roster = Some(Roster::clone(&store.standing().roster));
            }
            let replies = self.0.vote(questions).await;
            let replies = Replies { roster: own_roster, clock: clock.now(), replies };
            stream.send(&wire::encode(&replies)).await?;
        }
        Ok(())
    }
}

impl Shared {
    async fn converse(
        &self,
        link: &dyn Link,
        channel: &Channel,
        backlog: &mut Backlog,
    ) -> Result<Infallible, ChannelError> {
        let mut stream = link.open(StreamKind::Quorum).await?;
        let mut told = None;
        loop {
            tokio::select! {
                biased;
                () = backlog.ready() => {}
                _ = self.store.await_standing(|standing| Some(standing.roster_id) != told) => {}
            }
            let questions = backlog.frame();
            let is_empty = questions.is_empty();
            // Taken after the questions, so that it is at least as new as theirs.
            let Standing { roster, roster_id, .. } = self.store.standing();
            let is_news = told.replace(roster_id) != Some(roster_id);
            let roster = is_news.then(|| Roster::clone(&roster));
            stream.send(&wire::encode(&Questions { roster, questions })).await?;

            let closed = || PeerError::Unreachable("the peer closed the stream".to_owned());
            let frame = stream.receive().await?.ok_or_else(closed)?;
            let Replies { roster, clock, replies } = wire::decode(&frame)?;
            *lock(&channel.clock) = Some((clock, self.clock.instant()));
            if replies.is_empty() && !is_empty {
                return Err(WireError("no question was answered".to_owned()).into());
            }
            if let Some(roster) = roster {
                self.store.learn_roster(roster).await?;
                channel.is_greeted.store(true, Relaxed);
            }
            backlog.deliver(replies);
        }
    }

    /// Passes this node's questions to its own store.
    pub(super) async fn keep_answering_self(&self, mut backlog: Backlog) {
        loop {
            backlog.ready().await;
            let replies = self.vote(backlog.frame()).await;
            backlog.deliver(replies);
        }
    }

    async fn vote(&self, questions: Vec<Question>) -> Vec<Reply> {
        if questions.is_empty() {
            return Vec::new();
        }
        // With the rounds of the other proposers, this node's next ballot is rarely too low.
        for question in &questions {
            if let Topic::Prepare(_, ballot) = question.topic {
                self.note_ballot(ballot);
            }
        }
        self.store.answer(questions, self.may_found()).await
    }

    fn note_ballot(&self, ballot: Ballot) {
        // No honest node gets this far, and the counter must not wrap around.
        self.round.fetch_max(ballot.round.min(u64::MAX / 2), Relaxed);
    }

    /// A node that has lost its disk must first find out whether there already is a quorum.
    pub(super) fn may_found(&self) -> bool {
        !*self.syncing.borrow() && lock(&self.channels).iter().all(|it| it.is_greeted.load(Relaxed))
    }

    /// Returns the newest channel to a voter.
    pub(super) fn channel(&self, voter: &Voter) -> Option<Arc<Channel>> {
        if self.own_channel.leads_to(voter) {
            return Some(self.own_channel.clone());
        }
        lock(&self.channels).iter().rfind(|channel| channel.leads_to(voter)).cloned()
    }

    /// Returns what a connected voter's clock shows at least, unless it has been stepped.
    pub(super) fn clock_of(&self, voter: &Voter) -> Option<Timestamp> {
        if self.own_channel.leads_to(voter) {
            return Some(self.clock.now());
        }
        let (shown, at) = (*lock(&self.channel(voter)?.clock))?;
        Some(shown.plus(self.clock.instant() - at))
    }

    /// Asks a voter until it answers.
    pub(super) async fn call(&self, voter: &Voter, question: &Question) -> Reply {
        let mut pause = ASK_AGAIN_MIN;
        loop {
            if let Some(channel) = self.channel(voter) {
                match channel.ask(question.clone()).await {
                    Reply::Unable => {}
                    reply => return reply,
                }
            }
            sleep(pause).await;
            pause = ASK_AGAIN_MAX.min(2 * pause);
        }
    }

    /// Asks all voters, and returns the replies as soon as there are enough. Fails with the higher
    /// ballot if one of them refuses.
    pub(super) async fn ask_voters(
        &self,
        standing: &Standing,
        topic: Topic,
    ) -> Result<Vec<Reply>, Ballot> {
        let question = Question { roster: standing.roster_id, topic };
        let calls = standing.roster.voters.iter().map(|voter| self.call(voter, &question));
        let mut calls: FuturesUnordered<_> = calls.collect();
        let mut replies = Vec::new();
        while replies.len() < standing.roster.needed()
            && let Some(reply) = calls.next().await
        {
            if let Reply::Refused(higher) = reply {
                self.note_ballot(higher);
                return Err(higher);
            }
            replies.push(reply);
        }
        Ok(replies)
    }
}
