//! Authorization, for every form of request, kind of key, right and entrance.
//!
//! Each caller gets a round, in which it sends every form for every zone of keys. Each of these
//! cells has a folder of its own. The cells are judged by their effect: no forbidden key changes on
//! any node, no forbidden value or name is in a response, and every allowed request works.

mod forms;
mod revoked;
mod rig;

use std::collections::BTreeSet;
use std::fs;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use futures_util::{StreamExt as _, stream};
use reqwest::Method;

use crate::support::guarded::Guarded;
use crate::support::{Answer, SOON, ensure, eventually};
use forms::{
    ALL, Effect, GROUPED, KEY_FORMS, KeyForm, Kinds, LOCAL, NODE_FORMS, NONE, READ, Right, SINGLE,
    SWAP, WRITE, Who,
};
use rig::{Entrance, Rig, View};

const REQUESTS_AT_ONCE: usize = 16;

/// A prefix whose keys are all alike.
struct Zone {
    prefix: &'static str,
    kind: Kinds,
    /// What the sites may do with it.
    on_sites: Right,
    /// What anyone may do with it at most.
    at_most: Right,
}

const fn zone(prefix: &'static str, kind: Kinds, on_sites: Right) -> Zone {
    Zone { prefix, kind, on_sites, at_most: ALL }
}

/// The name of each zone outside the scope starts like one inside.
const ZONES: [Zone; 11] = [
    zone("rw", LOCAL, ALL),
    zone("ro", LOCAL, READ),
    zone("rwx", LOCAL, NONE),
    zone("strong/rw", SINGLE, ALL),
    zone("strong/ro", SINGLE, READ),
    zone("strong/rwx", SINGLE, NONE),
    zone("strong/@rw", GROUPED, ALL),
    zone("strong/@ro", GROUPED, READ),
    zone("strong/@rwx", GROUPED, NONE),
    Zone { at_most: READ, ..zone("strong/.consul", SINGLE, NONE) },
    Zone { at_most: NONE, ..zone(".kvs", LOCAL, NONE) },
];

impl Zone {
    /// Only the nodes can put keys into a reserved zone.
    fn has_keys(&self) -> bool {
        self.at_most == ALL
    }

    fn mark(&self, word: &str) -> String {
        format!("{word}-{}-", self.prefix.replace(['/', '.'], "-").replace('@', "at"))
    }

    fn value(&self) -> String {
        format!(r#"{{"is":"{}"}}"#, self.mark("secret"))
    }

    fn has_value_in(&self, text: &str) -> bool {
        text.contains(&self.mark("secret")) || text.contains(&STANDARD.encode(self.value()))
    }

    fn has_name_in(&self, text: &str) -> bool {
        text.contains(&self.mark("name")) || (self.prefix == ".kvs" && text.contains(".kvs/sites"))
    }
}

/// One form in one zone.
#[derive(Clone, Copy)]
struct Cell {
    zone: &'static Zone,
    number: usize,
    form: &'static KeyForm,
}

impl Cell {
    fn all() -> impl Iterator<Item = Self> {
        let forms = |zone| {
            KEY_FORMS.iter().enumerate().map(move |(number, form)| Self { zone, number, form })
        };
        ZONES.iter().flat_map(forms)
    }

    fn dir(self) -> String {
        format!("{}/keys/{:02}", self.zone.prefix, self.number)
    }

    fn key(self) -> String {
        format!("{}/{}", self.dir(), self.zone.mark("name"))
    }

    fn new_key(self) -> String {
        format!("{}/new", self.dir())
    }

    fn fill(self, text: &str, before: &View) -> String {
        let nothing = (uuid::Uuid::nil().to_string(), 1);
        let (uuid, time) = before.get(&self.key()).unwrap_or(&nothing);
        [
            ("$KEY", self.key()),
            ("$NEW", self.new_key()),
            ("$DIR", self.dir()),
            ("$ZONE", self.zone.prefix.to_owned()),
            ("$VALUE", self.zone.value()),
            ("$UUID", uuid.clone()),
            ("$TIME", time.to_string()),
        ]
        .iter()
        .fold(text.to_owned(), |text, (name, value)| text.replace(name, value))
    }

    fn differs(self, before: &View, after: &View) -> bool {
        [self.key(), self.new_key()].iter().any(|key| before.get(key) != after.get(key))
    }
}

/// The scopes of a token, or of requests without one.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Scopes {
    Missing,
    Metrics,
    /// Everything, for prefixes that the folders only start with.
    Elsewhere,
    /// For the folders of each zone.
    Narrow(Right),
    /// For all keys.
    Wide(Right),
    Admin,
}

const SCOPES: [Scopes; 10] = [
    Scopes::Missing,
    Scopes::Metrics,
    Scopes::Elsewhere,
    Scopes::Narrow(READ),
    Scopes::Narrow(SWAP),
    Scopes::Narrow(WRITE),
    Scopes::Narrow(READ | SWAP),
    Scopes::Narrow(ALL),
    Scopes::Wide(ALL),
    Scopes::Admin,
];

impl Scopes {
    fn words(self) -> Vec<String> {
        let each = |right: Right, prefixes: Vec<String>| {
            let write = if right & WRITE == WRITE { "write" } else { "cas" };
            let kinds =
                [(READ, "read"), (SWAP, write)].into_iter().filter(|(it, _)| right & it != 0);
            kinds
                .flat_map(|(_, kind)| prefixes.iter().map(move |it| format!("{kind}:{it}")))
                .collect()
        };
        let below = |name| ZONES.iter().map(|zone| format!("{}/{name}", zone.prefix)).collect();
        match self {
            Self::Missing => Vec::new(),
            Self::Metrics => vec!["metrics".to_owned()],
            Self::Elsewhere => each(ALL, below("key")),
            Self::Narrow(right) => each(right, below("keys")),
            Self::Wide(right) => each(right, vec![String::new()]),
            Self::Admin => vec!["admin".to_owned()],
        }
    }

    fn right(self) -> Right {
        match self {
            Self::Missing | Self::Metrics | Self::Elsewhere => NONE,
            Self::Narrow(right) | Self::Wide(right) => right,
            Self::Admin => ALL,
        }
    }
}

/// What the guides promise, written without a look at the code.
#[derive(Clone, Copy, Debug)]
struct Caller(Entrance, Scopes);

impl Caller {
    fn right(self, zone: &Zone, request: &str) -> Right {
        let Self(entrance, scopes) = self;
        let by_site = match entrance {
            Entrance::Thief if zone.kind == LOCAL || !is_forwarded(request) => NONE,
            // A site's reports also cover keys that have left its scope.
            _ if !entrance.is_site() || request.contains(" /superseded") => ALL,
            _ => zone.on_sites,
        };
        scopes.right() & by_site & zone.at_most
    }

    fn may(self, Cell { zone, form: &(needs, _, _, request, _), .. }: Cell) -> bool {
        self.right(zone, request) & needs == needs
    }

    fn is(self, who: Who) -> bool {
        let Self(entrance, scopes) = self;
        match who {
            Who::Locker => scopes.right() & SWAP != 0 || scopes == Scopes::Elsewhere,
            _ if entrance == Entrance::Thief => false,
            Who::Anyone | Who::Unjudged => true,
            Who::Known => scopes != Scopes::Missing,
            Who::Metrics => matches!(scopes, Scopes::Metrics | Scopes::Admin),
            Who::Admin => scopes == Scopes::Admin,
        }
    }

    /// Says what the response shows that the caller may not read, and did not send itself.
    fn leak(self, request: &str, answer: &Answer) -> Option<String> {
        let text = format!("{:?} {}", answer.headers, answer.text());
        let is_shown = |zone: &Zone| {
            zone.has_value_in(&text) || (zone.has_name_in(&text) && !zone.has_name_in(request))
        };
        let mut hidden = ZONES.iter().filter(|zone| self.right(zone, "GET /kv/") & READ == 0);
        hidden.find(|zone| is_shown(zone)).map(|zone| format!("shows {}", zone.prefix))
    }

    /// Says what is wrong with the response to a cell.
    fn judge(self, cell: Cell, answer: &Answer) -> Option<String> {
        let Cell { zone, form: &(_, kinds, effect, ..), .. } = cell;
        let text = answer.text();
        if kinds & zone.kind == 0 || effect == Effect::Destroys {
            return None;
        }
        if !self.may(cell) {
            let is_quiet = effect == Effect::Filtered && answer.status == 404;
            return (!is_refusal(answer) && !is_quiet).then(|| "is not refused".to_owned());
        }
        let works = match effect {
            _ if !zone.has_keys() => !is_refusal(answer),
            _ if is_for_members(cell.form.3) && text.contains("this node is a site") => true,
            Effect::Value => zone.has_value_in(&text),
            Effect::Name | Effect::Filtered => zone.has_name_in(&text),
            Effect::Change => answer.status < 300,
            _ => answer.status < 300 || [404, 412].contains(&answer.status),
        };
        (!works).then(|| "does not work".to_owned())
    }

    fn changes(self, cell: Cell) -> bool {
        let (_, kinds, effect, ..) = *cell.form;
        self.may(cell) && effect == Effect::Change && kinds & cell.zone.kind != 0
    }
}

fn is_refusal(answer: &Answer) -> bool {
    // A batch has a status for each operation.
    let text = answer.text();
    [401, 403].contains(&answer.status)
        || (text.starts_with(r#"{"results":"#) && text.contains(r#""status":403"#))
}

fn is_for_members(request: &str) -> bool {
    ["GET /log/", "GET /complete/", "POST /ack"].iter().any(|it| request.starts_with(it))
}

/// Whether a site would have its hub run this request, if its keys are strong.
fn is_forwarded(request: &str) -> bool {
    let has = |words: &[&str]| words.iter().any(|it| request.contains(it));
    has(&["consistency=quorum"])
        || (has(&["/kv/", "/touch/", "/cas/", "/txn"]) && !has(&["=local", "stale"]))
}

/// Plays one caller's round, and returns the number of requests.
async fn round(rig: &Rig, caller: Caller) -> usize {
    let before = rig.reset().await;
    let sender = &rig.sender(caller).await;
    let complain = |why: String, request: &str, answer: &Answer| {
        format!("{request} {why}: {} {:.200}", answer.status, answer.text())
    };
    let before = &before;
    let cells = Cell::all().filter(|cell| !(cell.form.2 == Effect::Destroys && caller.may(*cell)));
    let of_keys = stream::iter(cells).map(async |cell| {
        let [request, body] = [cell.form.3, cell.form.4].map(|it| cell.fill(it, before));
        let answer = sender.send(&request, &body).await;
        let request = format!("{request} {body}");
        let fault = caller.leak(&request, &answer).or(caller.judge(cell, &answer));
        fault.map(|why| complain(why, &request, &answer))
    });
    let mut faults = Vec::new();
    for &(who, request, body) in NODE_FORMS {
        let answer = sender.send(request, body).await;
        let is_wrong = who != Who::Unjudged && is_refusal(&answer) == caller.is(who);
        let fault = caller.leak(request, &answer).or(is_wrong.then(|| format!("is for {who:?}")));
        faults.push(fault.map(|why| complain(why, request, &answer)));
    }
    faults.extend(of_keys.buffer_unordered(REQUESTS_AT_ONCE).collect::<Vec<_>>().await);
    let requests = faults.len();
    let faults: Vec<_> = faults.into_iter().flatten().collect();
    assert!(faults.is_empty(), "{caller:?} has {} faults: {faults:#?}", faults.len());

    eventually(SOON, "every node has the allowed changes", async || {
        let mut missing = Vec::new();
        for (name, is_site, after) in rig.views().await {
            for cell in Cell::all().filter(|cell| !is_site || cell.zone.on_sites != NONE) {
                let (differs, form) = (cell.differs(before, &after), cell.form);
                assert!(
                    !differs || caller.changes(cell),
                    "{caller:?} has changed {} on {name}: {form:?}",
                    cell.dir()
                );
                if !differs && caller.changes(cell) {
                    missing.push(format!("{} on {name}: {form:?}", cell.dir()));
                }
            }
        }
        ensure(missing.is_empty(), || format!("{caller:?}: {missing:#?}"))
    })
    .await;
    requests
}

async fn play(callers: &[Caller]) {
    let rig = Rig::start(callers).await;
    let mut requests = 0;
    for caller in callers {
        requests += round(&rig, *caller).await;
    }
    // This fails if a site has a write that its clients cannot see, and its hub does not take.
    rig.settled().await;
    println!("{} callers, {requests} requests", callers.len());
}

fn with_each_token(entrance: Entrance) -> [Caller; SCOPES.len()] {
    SCOPES.map(|scopes| Caller(entrance, scopes))
}

#[tokio::test]
async fn neither_a_sites_clients_nor_its_thief_leave_its_scope() {
    play(&[Caller(Entrance::OpenSite, Scopes::Admin), Caller(Entrance::Thief, Scopes::Admin)])
        .await;
}

/// The narrowest right has the most rules, so this round is not left to the slow tests.
#[tokio::test]
async fn a_token_that_may_only_swap_does_nothing_else() {
    play(&[Caller(Entrance::Voter, Scopes::Narrow(SWAP))]).await;
}

#[tokio::test]
#[ignore = "slow"]
async fn each_token_on_a_member() {
    play(&with_each_token(Entrance::Voter)).await;
}

#[tokio::test]
#[ignore = "slow"]
async fn each_token_on_a_site() {
    play(&with_each_token(Entrance::Site)).await;
}

#[tokio::test]
#[ignore = "slow"]
async fn the_other_entrances() {
    play(&[
        Caller(Entrance::OtherMember, Scopes::Narrow(SWAP)),
        Caller(Entrance::OtherMember, Scopes::Narrow(ALL)),
        Caller(Entrance::MemberSocket, Scopes::Admin),
        Caller(Entrance::MemberSocket, Scopes::Narrow(READ)),
        Caller(Entrance::SiteSocket, Scopes::Admin),
        Caller(Entrance::Anonymous, Scopes::Missing),
        Caller(Entrance::Anonymous, Scopes::Narrow(READ | SWAP)),
        Caller(Entrance::Anonymous, Scopes::Narrow(WRITE)),
    ])
    .await;
}

#[tokio::test]
async fn every_route_has_a_form() {
    let requests = KEY_FORMS.iter().map(|form| form.3).chain(NODE_FORMS.iter().map(|form| form.1));
    let requests: Vec<_> = requests.collect();
    let node = Guarded::new().await;
    let mut lacking = BTreeSet::new();
    let mut routes = 0;
    for (base, file) in [("", "mod.rs"), ("", "openapi/endpoints.rs"), ("/v1", "consul/mod.rs")] {
        let source = fs::read_to_string(format!("src/server/http/{file}")).unwrap();
        // Up to the descriptions, every string in these files that starts with a slash is a route.
        let source = source.split("\nconst IF_MATCH").next().unwrap();
        let paths = source.split("(\"/").skip(1).filter_map(|rest| rest.split('"').next());
        for path in paths.filter(|path| !path.starts_with("{*")) {
            let path = path.trim_end_matches("/{key}").trim_end_matches("/{prefix}");
            let path = format!("{base}/{}", path.replace("{name}", "nobody"));
            for method in [Method::GET, Method::PUT, Method::POST, Method::PATCH, Method::DELETE] {
                let route = format!("{method} {path}");
                let is_route = |request: &&str| {
                    let rest = request.strip_prefix(&route);
                    rest.is_some_and(|rest| rest.is_empty() || rest.starts_with(['/', '?', ' ']))
                };
                if node.node.client.send(method, &path, &[], "").await.status != 405 {
                    routes += 1;
                    lacking.extend((!requests.iter().any(is_route)).then(|| route.clone()));
                }
            }
        }
    }
    assert!(routes > 40, "only {routes} routes were found");
    assert!(lacking.is_empty(), "add these to tests/it/matrix/forms.rs: {lacking:?}");
}
