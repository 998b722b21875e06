//! Queues the clients that compete to swap one key, if they ask for that with `queue`.
//!
//! Of all the swaps that expect one version, only one can win. If every loser retried at once, the
//! node would spend its time rejecting them. So after each win only one loser gets its rejection,
//! with the key's current version, and the others wait in line. The winner's response is held until
//! the next swap has arrived. Otherwise the winner would always be first and win again.
//!
//! A queue only delays responses. It reserves nothing, and any swap with the right version wins. It
//! exists only while swaps of its key are in progress, so the limits on connections and bodies
//! also bound its memory, and a swap that is alone never waits.

use std::collections::{HashMap, VecDeque};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::oneshot;
use tokio::time::{Instant, timeout, timeout_at};

use kvs_core::model::condition::Current;
use kvs_core::model::{Condition, Expected, Key, Receipt, Tags};
use kvs_runtime::clock::Clock;
use kvs_store::{CURRENT_BYTES_MAX, Entry, Store, Write, WriteError};

/// The time slot in which an answered client can retry. After it, the whole queue is answered:
/// clients that give up, back off or are far away do not keep the node busy anyway.
const SLOT: Duration = Duration::from_millis(3);
/// Losers wait only for this long after the latest win.
const HOT: Duration = Duration::from_millis(20);
/// Both are extended by twice the time that the winning swap took, up to this limit, so that queues
/// also work on a busy machine or a slow disk.
const SLACK_MAX: Duration = Duration::from_millis(100);
const WAIT_MAX: Duration = Duration::from_millis(250);
/// Further losers are answered at once.
const LOSERS_MAX: usize = 1024;

/// The keys that are being swapped.
pub(in crate::ops) struct SwapQueues {
    clock: Clock,
    by_key: Mutex<HashMap<Key, SwapQueue>>,
}

/// The swaps in progress for one key. Dropping a sender releases its response.
#[derive(Default)]
struct SwapQueue {
    contenders: usize,
    hot_until: Option<Instant>,
    /// Whether a loser has been answered since the latest win.
    is_slot_taken: bool,
    losers: VecDeque<oneshot::Sender<()>>,
    winner: Option<oneshot::Sender<()>>,
}

/// A swap in progress.
struct Contender<'a> {
    queues: &'a SwapQueues,
    write: Write,
    entered_at: Instant,
}

impl SwapQueues {
    pub(in crate::ops) fn new(clock: Clock) -> Self {
        Self { clock, by_key: Mutex::default() }
    }

    /// Like [`Store::write`], but may delay the result until this client is next in line.
    pub(super) async fn write(&self, store: &Store, write: Write) -> Result<Receipt, WriteError> {
        let contender = self.register(&write);
        let result = store.write(write).await;
        match contender {
            Some(contender) => contender.finish(store, result).await,
            None => result,
        }
    }

    /// Registers a write that is about to be submitted. Returns `None` unless it expects a certain
    /// version or value, since only then does a rejection help the client to try again.
    fn register(&self, write: &Write) -> Option<Contender<'_>> {
        write.conditions.iter().find(|condition| match condition {
            Condition::Expect(expected) => !matches!(expected, Expected::Absent | Expected::Exists),
            other => matches!(other, Condition::Match(Tags::These(_))),
        })?;
        let contender =
            Contender { queues: self, write: write.clone(), entered_at: self.clock.instant() };
        contender.with_queue(|queue| {
            queue.contenders += 1;
            // The next swap has arrived, so the winner may have its response.
            queue.winner = None;
        });
        Some(contender)
    }
}

impl Contender<'_> {
    /// Takes the store's decision, and returns the one to send when it is time to send it.
    async fn finish(
        self,
        store: &Store,
        mut result: Result<Receipt, WriteError>,
    ) -> Result<Receipt, WriteError> {
        let slack = SLACK_MAX.min(2 * (self.queues.clock.instant() - self.entered_at));
        let has_lost = matches!(result, Err(WriteError::PreconditionFailed { current: Some(_) }));
        if has_lost && self.wait_for_slot().await {
            result = self.decide_again(store).await;
        }
        if result.is_ok() {
            self.pass_slot(slack).await;
        }
        result
    }

    /// Returns whether it had to wait.
    async fn wait_for_slot(&self) -> bool {
        let clock = &self.queues.clock;
        let deadline = clock.instant() + WAIT_MAX;
        let wait_until = |queue: &mut SwapQueue| {
            Some(queue.hot_until?.min(deadline)).filter(|at| *at > clock.instant())
        };
        let (sender, mut woken) = oneshot::channel();
        let waits = self.with_queue(|queue| {
            let is_taken = std::mem::replace(&mut queue.is_slot_taken, true);
            let waits = is_taken && wait_until(queue).is_some() && queue.losers.len() < LOSERS_MAX;
            if waits {
                queue.losers.push_back(sender);
            }
            waits
        });
        while waits
            && let Some(until) = self.with_queue(wait_until)
            && timeout_at(until, &mut woken).await.is_err()
        {}
        waits
    }

    async fn pass_slot(&self, slack: Duration) {
        let (sender, next_swap) = oneshot::channel();
        let is_passed = self.with_queue(|queue| {
            queue.hot_until = Some(self.queues.clock.instant() + HOT + slack);
            let mut losers = std::iter::from_fn(|| queue.losers.pop_front());
            queue.is_slot_taken = losers.any(|loser| loser.send(()).is_ok());
            queue.winner = if queue.is_slot_taken { Some(sender) } else { None };
            queue.is_slot_taken
        });
        if is_passed && timeout(SLOT + slack, next_swap).await.is_err() {
            self.with_queue(|queue| {
                *queue = SwapQueue { contenders: queue.contenders, ..SwapQueue::default() }
            });
        }
    }

    /// A read usually shows that the swap still fails. Otherwise the writer decides, as it must for
    /// a request with an id, because a retry of it may have succeeded in the meantime.
    async fn decide_again(&self, store: &Store) -> Result<Receipt, WriteError> {
        let Write { key, conditions, uuid, .. } = &self.write;
        let refutes = |Entry { header, body }: &Entry| {
            let current = Current { header, replaced_same_timestamp: false, body: body.as_deref() };
            body.is_some()
                && header.content.size() <= CURRENT_BYTES_MAX
                && conditions.iter().any(|it| !it.needs_body() && !it.holds(Some(current)))
        };
        match store.peek(key).await {
            Ok(Some(entry)) if uuid.is_none() && refutes(&entry) => {
                Err(WriteError::PreconditionFailed { current: Some(Box::new(entry)) })
            }
            _ => Box::pin(store.write(self.write.clone())).await,
        }
    }

    fn with_queue<T>(&self, access: impl FnOnce(&mut SwapQueue) -> T) -> T {
        access(self.queues.by_key.lock().entry(self.write.key.clone()).or_default())
    }
}

impl Drop for Contender<'_> {
    fn drop(&mut self) {
        let mut by_key = self.queues.by_key.lock();
        match by_key.get_mut(&self.write.key) {
            Some(queue) if queue.contenders > 1 => queue.contenders -= 1,
            _ => drop(by_key.remove(&self.write.key)),
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use futures_util::future::join_all;
    use tokio::time::sleep;

    use super::*;
    use kvs_runtime::telemetry::Metrics;
    use kvs_store::Settings;
    use kvs_store::memory::Memory;
    use kvs_store::testing::{expecting, put};
    use kvs_store::writer::Moment;

    /// A client's round trip. A commit takes twice as long.
    const STEP: Duration = Duration::from_millis(1);
    const SLACK: Duration = Duration::from_millis(4);

    struct Rig(SwapQueues, Store);

    impl Rig {
        async fn new() -> Self {
            let engine = Arc::new(Memory::default());
            let clock = Clock::system();
            let (store, writer) =
                Store::open(engine, clock.clone(), Metrics::new(), &Settings::default()).unwrap();
            tokio::spawn(writer.run(async |moment| {
                if moment == Moment::BeforeCommit {
                    sleep(2 * STEP).await;
                }
            }));
            store.write(put("k", b"0")).await.unwrap();
            Self(SwapQueues::new(clock), store)
        }

        /// Returns the current value if the swap fails, after checking that it is current.
        async fn swap(&self, from: u32, to: u32) -> Result<(), u32> {
            let expected = Expected::Bytes(from.to_string().into());
            let write = expecting(put("k", to.to_string().as_bytes()), expected);
            let key = write.key.clone();
            match self.0.write(&self.1, write).await {
                Ok(_) => Ok(()),
                Err(WriteError::PreconditionFailed { current: Some(entry) }) => {
                    assert_eq!(Some(entry.header), self.1.head(&key).await.unwrap());
                    Err(str::from_utf8(&entry.body.unwrap()).unwrap().parse().unwrap())
                }
                Err(error) => panic!("{error}"),
            }
        }

        async fn timed(&self, from: u32, to: u32) -> Duration {
            let began = self.0.clock.instant();
            let _ = self.swap(from, to).await;
            self.0.clock.instant() - began
        }
    }

    #[tokio::test(start_paused = true)]
    async fn clients_win_in_order_and_lose_about_once_per_win() {
        let rig = Rig::new().await;
        let client = async |_| {
            let mut seen = 0;
            let mut wins = 0;
            let mut losses = 0;
            while seen < 160 {
                match rig.swap(seen, seen + 1).await {
                    Ok(()) => {
                        seen += 1;
                        wins += 1;
                    }
                    Err(current) => {
                        seen = current;
                        losses += 1;
                    }
                }
                sleep(STEP).await;
            }
            (wins, losses)
        };
        let all = join_all((0..16).map(client)).await;
        assert!(all.iter().all(|(wins, losses)| *wins >= 9 && *losses <= 13), "{all:?}");
        assert!(rig.0.by_key.lock().is_empty());
    }

    #[tokio::test(start_paused = true)]
    async fn only_further_losers_wait_and_only_while_the_key_is_hot() {
        let rig = Rig::new().await;
        let took = join_all([1, 2, 3].map(|to| rig.timed(0, to))).await;
        assert_eq!(took, [2 * STEP, 2 * STEP, 2 * STEP + HOT + SLACK]);
        assert_eq!(join_all([1, 2, 3].map(|to| rig.timed(0, to))).await, [2 * STEP; 3]);
    }

    #[tokio::test(start_paused = true)]
    async fn a_loser_wins_if_its_value_is_back_and_an_unused_slot_empties_the_queue() {
        let rig = Rig::new().await;
        let there_and_back = async { (rig.swap(0, 1).await, rig.swap(1, 0).await) };
        let all = tokio::join!(biased; there_and_back, rig.swap(0, 2), rig.swap(0, 3), rig.swap(0, 4), rig.timed(0, 5));
        assert_eq!((all.0, all.1, all.2, all.3), ((Ok(()), Ok(())), Err(1), Ok(()), Err(3)));
        assert_eq!(all.4, 6 * STEP + SLOT + SLACK);
    }

    #[tokio::test(start_paused = true)]
    async fn nobody_waits_longer_than_the_limit() {
        let rig = Rig::new().await;
        let client = async |_| {
            let began = rig.0.clock.instant();
            let mut seen = 0;
            while let Err(current) =
                timeout(WAIT_MAX + SLACK, rig.swap(seen, seen + 1)).await.unwrap()
            {
                seen = current;
            }
            rig.0.clock.instant() - began
        };
        assert!(join_all((0..150).map(client)).await.iter().any(|took| *took > WAIT_MAX));
    }
}
