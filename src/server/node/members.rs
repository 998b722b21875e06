//! Saves the member list for the next start, and logs membership changes.

use std::collections::BTreeMap;
use std::time::Duration;

use tokio::sync::watch;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use crate::ops::Handles;
use kvs_core::model::MemberState::{self, Alive, Down, Stopped, Suspect};
use kvs_core::model::member::{KnownMember, SeedAnswer};
use kvs_core::model::{Member, NodeId, Timestamp};
use kvs_store::{Store, WriteError};

/// The delay before retrying a failed save.
const RETRY: Duration = Duration::from_secs(5);
/// Changes are checked once per probe period, within these bounds.
const POLL_MIN: Duration = Duration::from_millis(500);
const POLL_MAX: Duration = Duration::from_secs(1);
/// The minimum interval between log lines about the same member.
const LOG_INTERVAL: Duration = Duration::from_secs(5);
/// The maximum number of lines per check. The rest are summarized.
const LINES_MAX: usize = 20;
/// How often to repeat the warning that this node is alone.
const ALONE_LOG_INTERVAL: Duration = Duration::from_secs(600);

/// Loads the members saved by the previous run. Returns an empty list if they cannot be read.
pub(super) fn load_known(store: &Store) -> Vec<KnownMember> {
    store.members().unwrap_or_else(|error| {
        tracing::warn!(%error, "cannot read the saved member list; joining through the seeds");
        Vec::new()
    })
}

/// Returns the member list to use until gossip starts. It includes the `known` members so that the
/// node doesn't briefly assume it is the only one.
pub(super) fn initial_members(me: &Member, known: &[KnownMember]) -> Vec<(Member, MemberState)> {
    let others = known.iter().filter(|known| known.member.id != me.id);
    let state = |known: &KnownMember| if known.state.is_up() { Down } else { known.state };
    let others = others.map(|known| (known.member.clone(), state(known)));
    others.chain([(me.clone(), Alive)]).collect()
}

/// Saves `known` whenever it changes, retrying on failure. Runs until `stop`.
pub(super) async fn persist(
    store: Store,
    mut known: watch::Receiver<Vec<KnownMember>>,
    stop: CancellationToken,
) {
    loop {
        tokio::select! {
            biased;
            // Poll this before `stop` so that the final update is saved.
            Ok(()) = known.changed() => {}
            () = stop.cancelled() => return,
        }
        let now = known.borrow_and_update().clone();
        match store.put_members(&now).await {
            Ok(()) | Err(WriteError::ShuttingDown) => {}
            Err(error) => {
                tracing::warn!(%error, "cannot save the member list; retrying in 5 s");
                if stop.run_until_cancelled(tokio::time::sleep(RETRY)).await.is_none() {
                    return;
                }
                known.mark_changed();
            }
        }
    }
}

/// The last logged state of a member.
struct LoggedMember {
    state: MemberState,
    started_at: Timestamp,
    /// When it entered this state, or `None` if that was before this node started.
    since: Option<Instant>,
    logged_at: Option<Instant>,
    is_skewed: bool,
}

#[derive(Debug, PartialEq, Eq)]
enum LogLine {
    Info(String),
    Warn(String),
}

/// Remembers what has been logged so that each change appears only once.
#[derive(Default)]
struct Logged {
    members: BTreeMap<NodeId, LoggedMember>,
    alone_since: Option<Instant>,
    alone_logged_at: Option<Instant>,
    /// Whether the local clock was last reported as skewed.
    clock_off: bool,
}

/// Logs member state changes, clock skew and unreachable seeds at a limited rate. Runs until
/// `stop`.
pub(super) fn log_changes(
    state: &Handles,
    store: Store,
    stop: CancellationToken,
) -> impl Future<Output = ()> + use<> {
    let config = state.config.clone();
    let clock = state.clock.clone();
    let metrics = state.metrics.clone();
    let members = state.members.clone();
    let peers = state.peers.clone();
    let me = state.me.id;
    let seeds = state.seeds.clone();
    async move {
        let mut logged = Logged::default();
        let period = config.gossip.probe_period.clamp(POLL_MIN, POLL_MAX);
        while stop.run_until_cancelled(clock.tick(period)).await.is_some() {
            let now = clock.instant();
            let drift_max = config.sync.clock_drift_max;
            let mut others = members.borrow().clone();
            let peers = peers.borrow().clone();
            others.retain(|(member, _)| member.id != me);
            logged.members.retain(|id, _| others.iter().any(|(member, _)| member.id == *id));

            let off = store.clocks().error();
            metrics.clock_skewed.set(i64::from(off.is_some()));
            let mut lines = Vec::from_iter(logged.on_clock_error(off));
            for (member, state) in &others {
                let skew_ms = peers.get(&member.id).and_then(|peer| peer.clock_skew_ms);
                lines.extend(logged.on_state(member, *state, now));
                lines.extend(logged.on_skew(member, skew_ms, drift_max));
            }
            let alone = !others.iter().any(|(_, state)| state.is_up());
            lines.extend(logged.on_isolation(
                alone,
                &seeds.borrow(),
                config.sync.bootstrap_wait,
                now,
            ));

            let further = lines.len().saturating_sub(LINES_MAX);
            lines.truncate(LINES_MAX);
            for line in lines {
                match line {
                    LogLine::Info(text) => tracing::info!("{text}"),
                    LogLine::Warn(text) => tracing::warn!("{text}"),
                }
            }
            if further > 0 {
                tracing::info!(
                    "{further} more membership changes; run `kvs members` for the full list"
                );
            }
        }
    }
}

impl Logged {
    fn on_state(&mut self, member: &Member, state: MemberState, now: Instant) -> Option<LogLine> {
        let Member { name, id, gossip, started_at, .. } = member;
        // A suspicion is not worth logging unless the member turns out to be down.
        let state = if state == Suspect { Alive } else { state };
        let is_new = !self.members.contains_key(id);
        let last = self.members.entry(*id).or_insert(LoggedMember {
            state,
            started_at: *started_at,
            since: None,
            logged_at: None,
            is_skewed: false,
        });
        let restarted = state == Alive && last.started_at != *started_at;
        if !is_new && last.state == state && !restarted {
            return None;
        }
        if last.logged_at.is_some_and(|at| now.saturating_duration_since(at) < LOG_INTERVAL) {
            return None;
        }
        let who = format!("member {name} ({id}) at {gossip}");
        let lasted = last.since.map(|since| now.saturating_duration_since(since).as_secs());
        let lasted = |of: &str| lasted.map(|s| format!("; it was {of} for {s} s"));
        let was_up = lasted("up").unwrap_or_default();
        let was_away = lasted("away").unwrap_or_default();
        let line = match (state, last.state) {
            (Alive, _) if is_new => LogLine::Info(format!("{who} is up")),
            // This member was saved by a previous run and hasn't been heard from since.
            _ if is_new => return None,
            (Alive, Alive) => LogLine::Info(format!("{who} has restarted")),
            (Alive | Suspect, _) => LogLine::Info(format!("{who} is back{was_away}")),
            (Stopped, _) => LogLine::Info(format!("{who} has stopped cleanly{was_up}")),
            (Down, _) => LogLine::Warn(format!("{who} is down: not responding{was_up}")),
        };
        last.state = state;
        last.started_at = *started_at;
        last.since = Some(now);
        last.logged_at = Some(now);
        Some(line)
    }

    /// Returns a line when the local clock turns out to be wrong, or has been corrected.
    fn on_clock_error(&mut self, off: Option<String>) -> Option<LogLine> {
        if std::mem::replace(&mut self.clock_off, off.is_some()) == off.is_some() {
            return None;
        }
        let agrees = "this node's clock no longer looks wrong";
        Some(off.map_or_else(
            || LogLine::Info(agrees.to_owned()),
            |off| LogLine::Warn(format!("not ready (clock_skewed): {off}")),
        ))
    }

    fn on_skew(
        &mut self,
        member: &Member,
        skew_ms: Option<i64>,
        most: Duration,
    ) -> Option<LogLine> {
        let last = self.members.get_mut(&member.id)?;
        let skew_ms = skew_ms?;
        let is_skewed = Duration::from_millis(skew_ms.unsigned_abs()) > most;
        if last.is_skewed == is_skewed {
            return None;
        }
        last.is_skewed = is_skewed;
        let name = &member.name;
        let id = &member.id;
        if !is_skewed {
            let text = format!("the clock of member {name} ({id}) agrees with this node's again");
            return Some(LogLine::Info(text));
        }
        let way = if skew_ms > 0 { "ahead of" } else { "behind" };
        let seconds = skew_ms.unsigned_abs() / 1000;
        Some(LogLine::Warn(format!(
            "the clock of member {name} ({id}) is {seconds} s {way} this node's; the two cannot \
             sync until the clock is corrected (check NTP)"
        )))
    }

    fn on_isolation(
        &mut self,
        alone: bool,
        seeds: &[SeedAnswer],
        alone_max: Duration,
        now: Instant,
    ) -> Option<LogLine> {
        if !alone || seeds.is_empty() {
            self.alone_since = None;
            // Without a warning, there is nothing to take back.
            self.alone_logged_at.take()?;
            return Some(LogLine::Info("this node is no longer alone".to_owned()));
        }
        let since = *self.alone_since.get_or_insert(now);
        let said = self.alone_logged_at.is_some_and(|at| now - at < ALONE_LOG_INTERVAL);
        let silent = seeds.iter().filter_map(|answer| {
            answer.error.as_ref().map(|error| format!("{} ({error})", answer.seed))
        });
        let silent: Vec<_> = silent.collect();
        if said || now - since < alone_max || silent.is_empty() {
            return None;
        }
        self.alone_logged_at = Some(now);
        let answers = match seeds.len() - silent.len() {
            0 => format!("none of {} seeds responded", seeds.len()),
            some => format!("only {some} of {} seeds responded", seeds.len()),
        };
        let advice = if seeds.iter().any(|answer| answer.is_locked) {
            "copy gossip.key_file from a running node"
        } else {
            "check gossip.seeds and start those nodes; if the gossip key was rotated, copy \
             gossip.key_file from one of them"
        };
        let silent = silent.join(", ");
        Some(LogLine::Warn(format!("this node is alone; {answers}: {silent}; {advice}")))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use kvs_runtime::clock::Clock;

    fn member(started: u64) -> Member {
        let at = std::net::SocketAddr::from(([10, 0, 0, 1], 7946));
        Member {
            id: NodeId::from_u128(2),
            name: "n2".to_owned(),
            joined_at: Timestamp::ZERO,
            started_at: Timestamp::saturating(started),
            gossip: at,
            peer: at,
            http: at,
            software: String::new(),
        }
    }

    fn text(line: Option<LogLine>) -> String {
        match line {
            Some(LogLine::Info(text)) => text,
            Some(LogLine::Warn(text)) => format!("warning: {text}"),
            None => String::new(),
        }
    }

    #[test]
    fn each_change_of_a_member_has_a_line_with_its_duration() {
        let mut logged = Logged::default();
        let mut now = Clock::system().instant();
        let mut say = |started, state, after_s| {
            now += Duration::from_secs(after_s);
            text(logged.on_state(&member(started), state, now))
                .replace(" (00000000-0000-0000-0000-000000000002) at 10.0.0.1:7946", "")
        };
        assert_eq!(say(1, Alive, 0), "member n2 is up");
        assert_eq!(say(1, Alive, 10), "");
        assert_eq!(
            say(1, Down, 60),
            "warning: member n2 is down: not responding; it was up for 70 s"
        );
        assert_eq!(say(1, Alive, 1), "", "rate limited");
        assert_eq!(say(1, Alive, 9), "member n2 is back; it was away for 10 s");
        assert_eq!(say(2, Alive, 9), "member n2 has restarted");
        assert_eq!(say(2, Stopped, 9), "member n2 has stopped cleanly; it was up for 9 s");
    }

    #[test]
    fn clock_skew_and_recovery_are_logged_once() {
        let mut logged = Logged::default();
        let n2 = member(1);
        let most = Duration::from_secs(60);
        logged.on_state(&n2, Alive, Clock::system().instant());
        let mut say = |skew| text(logged.on_skew(&n2, skew, most));
        assert_eq!(say(Some(59_000)), "");
        assert!(say(Some(-3_600_000)).contains("is 3600 s behind this node's"));
        assert_eq!((say(Some(-3_600_000)), say(None)), (String::new(), String::new()));
        assert!(say(Some(10)).contains("agrees"));
    }

    #[test]
    fn an_isolated_node_logs_its_seeds_after_the_wait_and_periodically() {
        let mut logged = Logged::default();
        let start = Clock::system().instant();
        let seed = |error: &str| SeedAnswer {
            seed: "a:1".to_owned(),
            addresses: Vec::new(),
            error: Some(error.into()),
            is_locked: false,
        };
        let seeds = [seed("no answer"), seed("its name cannot be resolved")];
        let wait = Duration::from_secs(10);
        let mut say = |alone, seconds| {
            let now = start + Duration::from_secs(seconds);
            text(logged.on_isolation(alone, &seeds, wait, now))
        };
        assert_eq!(say(true, 0), "");
        let line = say(true, 10);
        assert!(
            line.contains("alone; none of 2 seeds responded: a:1 (no answer), a:1 ("),
            "{line}"
        );
        assert_eq!(say(true, 300), "");
        assert!(!say(true, 611).is_empty());
        assert!(say(false, 612).contains("no longer alone"));
        assert_eq!(say(false, 613), "");
    }
}
