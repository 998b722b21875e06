//! Chooses the node for each call.
//!
//! Swaps of a local key are only atomic on one node, so all processes should use the same one: the
//! first node of the list that works. When a call fails on that node, the client fails over to the
//! next node. It then probes the earlier nodes in the background, and returns to the first that has
//! recovered.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering::Relaxed};
use std::sync::{Arc, Weak};
use std::time::Duration;

use parking_lot::Mutex;
use reqwest::{Method, RequestBuilder, Response};
use serde::Deserialize;
use serde::de::IgnoredAny;
use tokio::runtime::Handle;
use tokio::task::JoinHandle;
use tokio::time::sleep;

use crate::api::code::Code;
use crate::api::{Replication, Unready};
use crate::error::{Error, Result};
use crate::lanes::Lanes;
use crate::options::{Options, Token};
use crate::seen::SeenWrites;
use crate::transport::Endpoint;

pub(crate) const PROBE_INTERVAL: Duration = Duration::from_secs(1);
/// A node has recovered once it has passed this many probes in a row.
const PROBES_TO_RETURN: usize = 5;

/// What all the calls, locks and watches of one client share.
pub(crate) struct Nodes {
    first: Endpoint,
    others: Vec<Endpoint>,
    /// The node for local keys.
    local: AtomicUsize,
    /// The node for strong keys. It moves separately, because a node that has lost its majority
    /// still serves local keys.
    strong: AtomicUsize,
    is_local_suspected: AtomicBool,
    prober: Mutex<Option<JoinHandle<()>>>,
    /// Only an [interactive](crate::interactive) client has this. It shows a message to the user.
    pub(crate) note: Option<fn(&str)>,
    /// The node that has answered last, or `usize::MAX` until one has.
    answered: AtomicUsize,
    /// Whether a node has accepted the token for any request.
    was_admitted: AtomicBool,
    /// Each node's error, from the last request or watch that has failed. Empty if that has ended
    /// with a final answer.
    pub(crate) last_errors: Mutex<BTreeMap<usize, Error>>,
    pub(crate) token: Token,
    pub(crate) seen: SeenWrites,
    pub(crate) lanes: Lanes,
    pub(crate) timeout: Duration,
    pub(crate) retry_for: Duration,
}

impl Nodes {
    pub(crate) fn new(options: &Options, note: Option<fn(&str)>) -> Result<Self> {
        if options.timeout.is_zero() {
            return Err(Error::invalid("`timeout` must be more than zero"));
        }
        let roots = options.roots()?;
        let urls = options.urls();
        // It must end first, or a request that was never sent would be in doubt.
        let connect_timeout = options.timeout / 4 * 3;
        let mut all = urls
            .iter()
            .map(|url| Endpoint::with_connect_timeout(connect_timeout, url, roots.as_deref()));
        Ok(Self {
            first: all.next().ok_or_else(|| Error::invalid("there is no URL"))??,
            others: all.collect::<Result<_>>()?,
            local: AtomicUsize::new(0),
            strong: AtomicUsize::new(0),
            is_local_suspected: AtomicBool::new(false),
            prober: Mutex::new(None),
            note,
            answered: AtomicUsize::new(usize::MAX),
            was_admitted: AtomicBool::new(false),
            last_errors: Mutex::default(),
            token: Token::new(options)?,
            seen: SeenWrites::default(),
            lanes: Lanes::default(),
            timeout: options.timeout,
            retry_for: options.retry_for,
        })
    }

    pub(crate) fn is_interactive(&self) -> bool {
        self.note.is_some()
    }

    /// The node that has answered last, if any has.
    pub(crate) fn last_answered(&self) -> Option<usize> {
        Some(self.answered.load(Relaxed)).filter(|node| *node < self.count())
    }

    pub(crate) fn count(&self) -> usize {
        1 + self.others.len()
    }

    pub(crate) fn local(&self) -> usize {
        self.local.load(Relaxed)
    }

    pub(crate) fn strong(&self) -> usize {
        self.strong.load(Relaxed)
    }

    pub(crate) fn current(&self, is_strong: bool) -> usize {
        if is_strong { self.strong() } else { self.local() }
    }

    pub(crate) fn next_after(&self, node: usize) -> usize {
        (node + 1) % self.count()
    }

    pub(crate) fn starting_at(&self, node: usize) -> impl Iterator<Item = usize> + use<> {
        (node..self.count()).chain(0..node)
    }

    pub(crate) fn endpoint(&self, node: usize) -> &Endpoint {
        node.checked_sub(1).and_then(|at| self.others.get(at)).unwrap_or(&self.first)
    }

    pub(crate) async fn request_to(
        &self,
        node: usize,
        method: Method,
        path: &str,
    ) -> RequestBuilder {
        let request = self.endpoint(node).request(method, path);
        match self.token.current().await {
            Some(token) => request.bearer_auth(token),
            None => request,
        }
    }

    /// Sends a request to one node, and remembers whether the node has answered.
    pub(crate) async fn send_to(
        &self,
        node: usize,
        request: RequestBuilder,
        timeout: Duration,
    ) -> Result<Response> {
        let endpoint = self.endpoint(node);
        if endpoint.has_unchecked_path() {
            let probe = self.request_to(node, Method::GET, "/health/live").await;
            endpoint.check_path(probe, timeout).await?;
        }
        let response = endpoint.send(request, timeout).await;
        let status = match &response {
            Ok(response) => response.status().as_u16(),
            Err(Error::Rejected(rejection)) => rejection.status,
            Err(_) => return response,
        };
        self.answered.store(node, Relaxed);
        self.was_admitted.fetch_or(matches!(status, ..400 | 404 | 412), Relaxed);
        response
    }

    /// Sends new calls to the next node, unless another call has moved them already.
    pub(crate) fn fail_over(self: &Arc<Self>, node: usize, is_strong: bool) {
        let _ = self.strong.compare_exchange(node, self.next_after(node), Relaxed, Relaxed);
        if !is_strong || self.is_interactive() {
            let _ = self.local.compare_exchange(node, self.next_after(node), Relaxed, Relaxed);
        }
        self.start_probing();
    }

    /// A call has ended without showing whether its node works. Local calls only move if a probe
    /// fails too. Strong calls move at once, which is safe.
    pub(crate) fn mark_suspect(self: &Arc<Self>, node: usize, is_strong: bool) {
        self.is_local_suspected.fetch_or(!is_strong, Relaxed);
        if is_strong { self.fail_over(node, true) } else { self.start_probing() }
    }

    fn start_probing(self: &Arc<Self>) {
        let mut prober = self.prober.lock();
        if self.count() > 1
            && !self.is_interactive()
            && prober.as_ref().is_none_or(JoinHandle::is_finished)
            && let Ok(runtime) = Handle::try_current()
        {
            *prober = Some(runtime.spawn(keep_probing(Arc::downgrade(self))));
        }
    }

    async fn probe_once(self: Arc<Self>) {
        let local = self.local();
        if self.is_local_suspected.swap(false, Relaxed) {
            let has_failed = match self.health(local, self.timeout).await {
                Ok(health) => health.unready.is_some(),
                Err(error) => error.is_temporary() && !error.is_busy(),
            };
            if has_failed {
                self.fail_over(local, false);
            }
        }
        for node in 0..self.count() {
            if node < self.local().max(self.strong())
                && let Some(state) = self.steady_state(node).await
            {
                self.local.fetch_min(node, Relaxed);
                if state.has_quorum {
                    self.strong.fetch_min(node, Relaxed);
                }
            }
        }
    }

    async fn steady_state(&self, node: usize) -> Option<State> {
        for _ in 1..PROBES_TO_RETURN {
            self.probe(node).await.filter(|it| it.is_usable)?;
            sleep(PROBE_INTERVAL).await;
        }
        self.probe(node).await.filter(|it| it.is_usable)
    }

    /// Whether a watch, or a wait for a lock, should outlast this error.
    pub(crate) fn is_transient(&self, error: &Error) -> bool {
        if !self.is_interactive() {
            return error.is_temporary()
                || matches!(error, Error::NotANode { .. })
                || (error.is(Code::Unauthenticated) && self.token.can_change());
        }
        match error {
            Error::Rejected(it) if it.status == 401 => {
                self.token.can_change() && self.was_admitted.load(Relaxed)
            }
            // The voters offer a fresh uuid if they have forgotten this one, which is final.
            Error::Rejected(_) if error.is(Code::OutcomeUnknown) => error.fresh_uuid().is_none(),
            Error::Rejected(it) => it.retry_after.is_some(),
            _ => error.is_temporary() && self.last_answered().is_some(),
        }
    }

    /// Returns the node to which a watch on `node` should move, which may be the same one.
    pub(crate) async fn best_for_watch(&self, node: usize) -> usize {
        if self.count() > 1 && self.probe(node).await.is_some_and(|it| it.is_behind) {
            for other in self.starting_at(node).skip(1) {
                if self.probe(other).await.is_some_and(|it| it.is_current) {
                    return other;
                }
            }
        }
        node
    }

    /// Whether the first of `nodes` that answers is connected.
    pub(crate) async fn is_connected(&self, nodes: impl Iterator<Item = usize>) -> Result<bool> {
        for node in nodes {
            match self.health(node, self.timeout).await {
                Ok(health) => return Ok(health.replication.connected),
                Err(error) if error.is_temporary() => {}
                Err(error) => return Err(error),
            }
        }
        Ok(false)
    }

    /// Returns `None` if the probe fails.
    pub(crate) async fn probe(&self, node: usize) -> Option<State> {
        let health = self.health(node, self.timeout / 3).await.ok()?;
        let Replication { site, connected, caught_up, strong } = health.replication;
        let is_ready = health.unready.is_none();
        // A site is meant to work offline.
        Some(State {
            is_usable: is_ready && health.mode.is_none() && (site || caught_up),
            has_quorum: strong,
            is_current: is_ready && caught_up,
            is_behind: !(is_ready && (site || connected)),
        })
    }

    /// Fails if the node is silent. A frozen node still accepts connections.
    pub(crate) async fn check_alive(&self, node: usize, timeout: Duration) -> Result<()> {
        match self.health(node, timeout).await {
            Err(Error::Unreachable { url, reason, .. }) => {
                Err(Error::Unreachable { url, reason, connected: false })
            }
            _ => Ok(()),
        }
    }

    pub(crate) async fn health(&self, node: usize, timeout: Duration) -> Result<Readable> {
        let (endpoint, mut body) = (self.endpoint(node), Vec::new());
        let request = self.request_to(node, Method::GET, "/health/readable").await;
        let response = endpoint.send(request, timeout).await?;
        self.answered.store(node, Relaxed);
        endpoint.read(response, timeout, &mut body).await?;
        endpoint.parse(&body)
    }
}

async fn keep_probing(nodes: Weak<Nodes>) {
    while let Some(nodes) = nodes.upgrade() {
        nodes.probe_once().await;
        sleep(PROBE_INTERVAL).await;
    }
}

/// The answer of `/health/readable`. Unlike those of the other checks, it always has `replication`.
#[derive(Deserialize)]
pub(crate) struct Readable {
    unready: Option<Unready>,
    mode: Option<IgnoredAny>,
    replication: Replication,
}

#[expect(clippy::struct_excessive_bools, reason = "each answers another question")]
pub(crate) struct State {
    /// Calls may return to the node.
    is_usable: bool,
    /// Calls for strong keys may return too.
    has_quorum: bool,
    /// A watch may move to the node.
    is_current: bool,
    /// A watch should leave the node.
    is_behind: bool,
}
