//! Puts a node under a mixed load, and checks what is left after it was stopped, killed or lost
//! power. Acknowledged writes must survive, transactions must be atomic, and retries must get their
//! original responses.

mod clients;

use std::collections::BTreeMap;

use futures_util::future::join_all;
use kvs_runtime::clock::Clock;
use rand::seq::IndexedRandom;
use serde_json::Value;

use self::clients::{
    Acked, Fate, Learned, Made, Named, Running, accepted, answered_alike, keys, micros, now,
    token_of,
};
use crate::support::Client;

/// Number of requests from earlier rounds to retry after a kill.
const OLD_RETRIES: usize = 100;

/// The expected state, accumulated over all rounds.
#[derive(Default)]
pub struct Load {
    rounds: usize,
    fates: BTreeMap<String, Fate>,
    /// Named requests that got a response.
    answered: Vec<Named>,
    /// How many of those came before the last round.
    answered_earlier: usize,
    /// Named requests from the last round that got no response.
    open: Vec<Named>,
    pub writes: usize,
    pub retries: usize,
    /// Number of unanswered requests that succeeded on retry.
    pub resolved: usize,
}

/// The content of a key, and the interval in which it was read.
#[derive(Debug, Default)]
struct Found {
    token: Option<String>,
    uuid: String,
    timestamp: u64,
    expires_at: Option<u64>,
    asked_at: u64,
    answered_at: u64,
}

async fn look(client: &Client, key: &str) -> Found {
    // An absent value was deleted or expired before this read.
    let asked_at = now();
    let mut found = Found { asked_at, timestamp: asked_at, ..Found::default() };
    let value = client.get(&format!("/kv/{key}")).await;
    if value.status == 200 {
        found.token = Some(token_of(&value.text()));
        value.header("etag").expect("a tag").trim_matches('"').clone_into(&mut found.uuid);
        let timestamp = value.header("kvs-timestamp").and_then(|text| text.parse().ok());
        found.timestamp = timestamp.expect("a timestamp");
        found.expires_at = value.header("kvs-expires-at").map(micros);
    } else {
        assert_eq!(value.status, 404, "{key}: {}", value.text());
    }
    found.answered_at = now();
    found
}

impl Load {
    /// Starts a round of requests.
    pub fn start(&mut self, client: &Client) -> Running {
        self.rounds += 1;
        self.answered_earlier = self.answered.len();
        clients::start(client, self.rounds, &self.fates)
    }

    /// Adds a round's writes to the expected state.
    pub fn take(&mut self, learned: Vec<Learned>) {
        self.open.clear();
        for learned in learned {
            self.writes += learned.writes;
            self.retries += learned.retries;
            let (answered, open) = learned.named.into_iter().partition(|n| n.answer.is_some());
            self.answered.extend::<Vec<_>>(answered);
            self.open.extend::<Vec<_>>(open);
            for (spot, fate) in learned.book {
                if spot.starts_with(&format!("own/{}/", learned.number)) {
                    self.fates.insert(spot, fate);
                } else if spot.starts_with("shared/") {
                    let held = self.fates.entry(spot).or_default();
                    held.newest(fate.acked);
                    held.under_way.extend(fate.under_way);
                }
            }
        }
    }

    /// Checks that each spot contains its last acknowledged write or an unanswered one, unless it
    /// has expired. The result becomes the baseline for later checks.
    pub async fn verify(&mut self, client: &Client) {
        for (spot, fate) in &mut self.fates {
            let mut founds = Vec::new();
            for key in keys(spot) {
                founds.push(look(client, &key).await);
            }
            let whole = founds.windows(2).all(|two| two[0].token == two[1].token);
            assert!(whole, "{spot} is torn: {founds:#?}, {fate:?}");
            let found = founds.swap_remove(0);
            if !fate.allows(&found) {
                let history = client.get(&format!("/history/{}", keys(spot)[0])).await.text();
                panic!("{spot} is {found:?}: {fate:#?}; {history}");
            }
            fate.settle(spot, found);
        }
    }

    /// Resends the unanswered requests and checks that a further retry gets the same response.
    pub async fn resolve(&mut self, client: &Client) {
        for mut named in std::mem::take(&mut self.open) {
            let answer = named.request.send(client).await.expect("an answer");
            let named_uuid = named.request.uuid.clone().expect("a name");
            let refused = !(200..300).contains(&answer.status);
            if refused {
                assert!(matches!(answer.status, 404 | 412), "{named:?}: {}", answer.text());
            }
            if refused || answer.json()["succeeded"] == false {
                // If the request had been accepted before the kill, the retry would have succeeded.
                for key in keys(&named.spot) {
                    let found = revisions(client, &key, &named_uuid).await;
                    assert!(found.is_empty(), "{named:?} took place: {found:?}");
                }
            }
            if refused {
                continue;
            }
            self.resolved += 1;
            named.answer = Some((answer.status, answer.body.clone()));
            assert!(answered_alike(client, &named).await, "no answer");
            let fate = self.fates.entry(named.spot.clone()).or_default();
            match accepted(&answer, &named.made) {
                // No other client writes here. Transaction responses omit the version of a delete.
                Some(acked) if named.spot.starts_with("own/") => fate.acked = Some(acked),
                acked => fate.newest(acked),
            }
            for key in keys(&named.spot) {
                once(client, &key, &named_uuid, &named.made).await;
            }
            self.answered.push(named);
        }
        self.verify(client).await;
    }

    /// Retries answered requests and checks that they get their original responses.
    pub async fn retry(&mut self, client: &Client) {
        let (old, new) = self.answered.split_at(self.answered_earlier);
        let mut rng = Clock::system().rng();
        let old = old.sample(&mut rng, OLD_RETRIES);
        let all: Vec<_> = old.chain(new).collect();
        for some in all.chunks(16) {
            let sent = some.iter().map(|named| answered_alike(client, named));
            assert!(!join_all(sent).await.contains(&false), "no answer");
        }
        self.retries += all.len();
        // The retries must not have changed anything.
        self.verify(client).await;
    }
}

/// The revisions of a key that have this uuid.
async fn revisions(client: &Client, key: &str, uuid: &str) -> Vec<Value> {
    let answer = client.get(&format!("/history/{key}")).await;
    if answer.status == 404 {
        return Vec::new();
    }
    let mut all = answer.expect(200).json()["revisions"].as_array().expect("revisions").clone();
    all.retain(|revision| revision["uuid"] == uuid);
    all
}

/// Checks that the key has at most one revision with this uuid, and that its value is correct.
async fn once(client: &Client, key: &str, uuid: &str, made: &Made) {
    let those = revisions(client, key, uuid).await;
    assert!(those.len() < 2, "{key}: {uuid} took place more than once: {those:?}");
    for revision in those {
        assert_eq!(revision["deleted"], made.token.is_none(), "{key}: {revision}");
    }
}

impl From<Found> for Acked {
    fn from(found: Found) -> Self {
        let Found { token, uuid, timestamp, expires_at, .. } = found;
        Self { token, uuid, timestamp, expires_at }
    }
}

impl Fate {
    fn newest(&mut self, acked: Option<Acked>) {
        let held = self.acked.as_ref().map_or(0, |held| held.timestamp);
        if let Some(acked) = acked.filter(|new| new.timestamp > held) {
            self.acked = Some(acked);
        }
    }

    /// Records `found`, which must pass [`Fate::allows`], as the spot's latest state.
    ///
    /// An absence is dated to when it was observed, even if the last acknowledged write was a
    /// delete. An unanswered put and a second delete may have followed, and retrying that put
    /// returns a version older than the absence.
    fn settle(&mut self, spot: &str, found: Found) {
        match self.acked.as_ref().filter(|acked| acked.token == found.token) {
            Some(acked) if found.token.is_some() => {
                let same = acked.uuid == found.uuid && acked.expires_at == found.expires_at;
                assert!(same, "{spot}: another version: {found:?}, {self:?}");
            }
            _ => self.acked = Some(found.into()),
        }
        self.under_way.clear();
    }

    /// Returns whether `found` is a possible state of the spot.
    fn allows(&self, found: &Found) -> bool {
        let unexpired = |at: Option<u64>| at.is_none_or(|at| found.asked_at < at);
        let over = |at: Option<u64>| at.is_some_and(|at| at <= found.answered_at);
        let last = match &self.acked {
            None => found.token.is_none(),
            Some(acked) if found.token.is_none() => acked.token.is_none() || over(acked.expires_at),
            Some(acked) => acked.token == found.token && unexpired(acked.expires_at),
        };
        let earliest = |at: u64, ttl_ms: Option<u64>| ttl_ms.map(|ms| at + ms * 1000);
        last || self.under_way.iter().any(|write| {
            write.made.token == found.token
                || (found.token.is_none() && over(earliest(write.sent_at, write.made.ttl_ms)))
        })
    }
}

#[test]
fn an_absence_is_later_than_the_answer_to_an_earlier_put() {
    let acked = |token: Option<&str>, timestamp| Acked {
        token: token.map(str::to_owned),
        uuid: String::new(),
        timestamp,
        expires_at: None,
    };
    let absent = |asked_at| Found { timestamp: asked_at, asked_at, ..Found::default() };
    let mut fate = Fate { acked: Some(acked(None, 1)), under_way: Vec::new() };
    assert!(fate.allows(&absent(4)));
    fate.settle("shared/one/0", absent(4));
    // A put at 2 and a delete at 3 were committed but not answered. Now the put is retried.
    fate.newest(Some(acked(Some("0-0-0-10"), 2)));
    assert!(fate.allows(&absent(5)), "{fate:?}");
}
