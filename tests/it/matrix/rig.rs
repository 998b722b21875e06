//! The nodes of the matrix, and the ways into them.

use std::collections::BTreeMap;

use futures_util::{StreamExt as _, stream};
use reqwest::Method;
use tempfile::TempDir;

use super::forms::{ALL, NONE, READ};
use super::{Caller, Cell, REQUESTS_AT_ONCE, Scopes, ZONES};
use crate::support::client::text;
use crate::support::guarded::{make_key, token};
use crate::support::thief::Thief;
use crate::support::{Answer, Client, Node, SOON, Testbed, command, ensure, eventually, site};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Entrance {
    /// The port of the member that is the only voter.
    Voter,
    OtherMember,
    MemberSocket,
    /// The port of a site that asks for tokens.
    Site,
    SiteSocket,
    /// The port of a site that has a socket, and gives the scopes to requests without a token.
    Anonymous,
    /// The port of a site with no settings.
    OpenSite,
    /// A hub, for someone who has a site's join string.
    Thief,
}

impl Entrance {
    pub fn is_site(self) -> bool {
        !matches!(self, Self::Voter | Self::OtherMember | Self::MemberSocket)
    }
}

/// The uuid and the timestamp of each key on a node.
pub type View = BTreeMap<String, (String, u64)>;

pub struct Rig {
    /// Each node by its name, with an administrator's client.
    nodes: BTreeMap<String, (Node, Client)>,
    pub keys: TempDir,
    stolen: String,
}

/// Names the node that a caller talks to.
fn node_of(Caller(entrance, scopes): Caller) -> String {
    match entrance {
        Entrance::Voter | Entrance::MemberSocket | Entrance::Thief => "n1".to_owned(),
        Entrance::OtherMember => "n2".to_owned(),
        Entrance::Site | Entrance::SiteSocket => "guarded".to_owned(),
        Entrance::Anonymous => format!("granted-{}", scopes.right()),
        Entrance::OpenSite => "open".to_owned(),
    }
}

impl Rig {
    /// Starts the voter, and the nodes that these callers need.
    pub async fn start(callers: &[Caller]) -> Self {
        let keys = tempfile::tempdir().unwrap();
        make_key(&keys, "ops");
        let keys_dir = keys.path().display().to_string();
        let testbed = Testbed::clustered();
        let testbed = testbed.set("auth.keys_dir", keys_dir.clone());
        let mut place = testbed.place("n1", &[]);
        place.open_socket(None);
        place.set("limits.request_timeout", "10m");
        let voter = place.start().await;
        let admin = token(&keys, "ops", &["admin"], "1h");
        let options = ["--url", voter.url(), "--token", &admin];
        let run = |words: &[&str]| command::kvs([&options, words].concat()).expect(0).text();
        run(&["quorum", "init", "n1", "--force"]);
        let scope = ZONES.iter().flat_map(|zone| match zone.on_sites {
            ALL => vec!["--write", zone.prefix],
            READ => vec!["--read", zone.prefix],
            _ => Vec::new(),
        });
        let scope: Vec<_> = scope.collect();
        let add =
            |name: &str| run(&[&["site", "add", name], &scope[..]].concat()).trim().to_owned();

        let mut nodes = BTreeMap::new();
        for caller @ Caller(entrance, scopes) in callers {
            let name = node_of(*caller);
            if name == "n1" || nodes.contains_key(&name) {
                continue;
            }
            let mut place = match entrance {
                Entrance::OtherMember => testbed.place(&name, &[&voter]),
                _ => site::place(&name, &add(&name)),
            };
            match entrance {
                Entrance::OpenSite => {}
                Entrance::Anonymous => {
                    let granted = Some(scopes.words().join(" "));
                    place.open_socket(granted.as_deref().filter(|it| !it.is_empty()));
                }
                _ => {
                    place.set("auth.keys_dir", keys_dir.clone());
                    place.open_socket(None);
                }
            }
            place.set("limits.request_timeout", "10m");
            let node = place.start().await;
            node.serves().await;
            nodes.insert(name, node);
        }
        let stolen = add("stolen");
        nodes.insert("n1".to_owned(), voter);
        let with_admin = |(name, node): (String, Node)| {
            let admin = if name.starts_with("granted") {
                Client::on_socket(&node.place.socket())
            } else {
                node.new_client().with_token(&admin)
            };
            (name, (node, admin))
        };
        Self { nodes: nodes.into_iter().map(with_admin).collect(), keys, stolen }
    }

    /// The node that a caller talks to, with an administrator's client.
    pub fn node(&self, caller: Caller) -> &(Node, Client) {
        &self.nodes[&node_of(caller)]
    }

    pub fn voter(&self) -> &Client {
        &self.nodes["n1"].1
    }

    /// Returns each node's name, whether it is a site, and its keys.
    pub async fn views(&self) -> Vec<(&str, bool, View)> {
        let mut views = Vec::new();
        for (name, (node, admin)) in &self.nodes {
            views.push((name.as_str(), node.place.join.is_some(), view(admin).await));
        }
        views
    }

    /// Gives each cell its key and no other, and waits until every node has them.
    pub async fn reset(&self) -> View {
        self.settled().await;
        let found = &scan(self.voter()).await;
        let reset = async |cell: Cell| {
            let value = cell.zone.value();
            let is_intact = |item: &serde_json::Value| {
                let lasts = item["expires_at"].is_null();
                lasts && serde_json::to_string(&item["data"]).is_ok_and(|it| it == value)
            };
            if !found.get(&cell.key()).is_some_and(is_intact) {
                let put = self.voter().put_json(&format!("/kv/{}", cell.key()), value).await;
                assert!(put.status < 300, "{}", put.text());
            }
            if found.contains_key(&cell.new_key()) {
                self.voter().delete(&format!("/kv/{}", cell.new_key())).await.expect(200);
            }
        };
        let cells = stream::iter(Cell::all().filter(|cell| cell.zone.has_keys()));
        cells.for_each_concurrent(REQUESTS_AT_ONCE, reset).await;
        let wanted = view(self.voter()).await;
        let mut share = wanted.clone();
        let is_held = |key: &str| {
            ZONES
                .iter()
                .any(|it| it.on_sites != NONE && key.starts_with(&format!("{}/", it.prefix)))
        };
        share.retain(|key, _| is_held(key));
        eventually(SOON, "every node has the keys", async || {
            self.views().await.into_iter().try_for_each(|(name, is_site, found)| {
                ensure(found == *if is_site { &share } else { &wanted }, || name.to_owned())
            })
        })
        .await;
        wanted
    }

    /// Waits until no site has a write left to send.
    pub async fn settled(&self) {
        for (name, (_, admin)) in self.nodes.iter().filter(|(_, it)| it.0.place.join.is_some()) {
            eventually(SOON, &format!("{name} is up to date"), async || {
                let cluster = admin.cluster().await;
                ensure(cluster["converged"] == true, || cluster.to_string())
            })
            .await;
        }
    }

    pub async fn sender(&self, caller @ Caller(entrance, scopes): Caller) -> Sender {
        let (node, admin) = self.node(caller);
        let is_socket = matches!(entrance, Entrance::MemberSocket | Entrance::SiteSocket);
        let mut client =
            if is_socket { Client::on_socket(&node.place.socket()) } else { node.new_client() };
        let has_token = match entrance {
            Entrance::Anonymous | Entrance::OpenSite | Entrance::Thief => false,
            _ if is_socket => scopes != Scopes::Admin,
            _ => scopes != Scopes::Missing,
        };
        if has_token {
            let words = scopes.words();
            let words: Vec<_> = words.iter().map(String::as_str).collect();
            client = client.with_token(&token(&self.keys, "ops", &words, "1h"));
        }
        let mut sender = Sender { client, thief: None, session: String::new() };
        if entrance == Entrance::Thief {
            sender.thief = Some(Thief::connect(&self.stolen).await);
        }
        // A caller who can have no session of its own knows the id of another.
        let mut created = sender.send("PUT /v1/session/create", "").await;
        if created.status != 200 {
            created = admin.put("/v1/session/create", "").await.expect(200);
        }
        Sender { session: text(&created.json()["ID"]), ..sender }
    }
}

async fn scan(admin: &Client) -> BTreeMap<String, serde_json::Value> {
    let mut page = admin.get("/scan/?values=true&limit=1000").await.expect(200).json();
    assert!(page["next"].is_null(), "the keys no longer fit on one page");
    let serde_json::Value::Array(items) = page["items"].take() else { panic!("{page}") };
    let items = items.into_iter().map(|item| (text(&item["key"]), item));
    // Sessions come and go.
    items.filter(|(key, _)| !key.starts_with("strong/.consul/sessions/")).collect()
}

async fn view(admin: &Client) -> View {
    let version =
        |item: serde_json::Value| (text(&item["uuid"]), item["timestamp"].as_u64().unwrap());
    scan(admin).await.into_iter().map(|(key, item)| (key, version(item))).collect()
}

/// Sends one caller's requests.
pub struct Sender {
    client: Client,
    thief: Option<Thief>,
    pub session: String,
}

impl Sender {
    pub async fn send(&self, request: &str, body: &str) -> Answer {
        let [request, body] = [request, body].map(|it| it.replace("$SESSION", &self.session));
        let mut parts = request.split(" | ");
        let line = parts.next().unwrap();
        let headers: Vec<_> = parts.map(|header| header.split_once(": ").unwrap()).collect();
        let (method, target) = line.split_once(' ').unwrap();
        match &self.thief {
            Some(thief) => thief.ask_with(line, &headers, &body).await,
            None if target.starts_with("/watch") => {
                self.client.get_until(target, "event: ready").await
            }
            None => {
                self.client.send(method.parse::<Method>().unwrap(), target, &headers, body).await
            }
        }
    }
}
