//! Other nodes show a transaction whole, and a hub shows a site's writes in order.
//!
//! Each test checks every state that it gets to see. A stall can hide a fault, but not cause one.

use std::collections::BTreeMap;

use serde_json::{Value, json};

use super::unreached::behind_a_relay;
use crate::support::client::{noise, text};
use crate::support::cluster::converged;
use crate::support::command::on;
use crate::support::relay::{Link, Relay};
use crate::support::{Events, Node, SOON, Testbed, ensure, eventually, site};

const SHOP: [&str; 4] = ["--read", "prices", "--write", "shop"];
const BACKLOG: u64 = 600;

/// The number in each key's value.
type View = BTreeMap<String, u64>;

/// Puts a number, with padding that does not compress to less than half of its `bytes`.
fn put(key: &str, number: u64, bytes: usize) -> Value {
    let digit = |byte: u8| char::from(b'a' + byte % 26);
    let padding: String = noise(bytes, rand::random()).into_iter().map(digit).collect();
    json!({ "put": { "key": key, "data": [number, padding] } })
}

async fn commit(node: &Node, operations: impl IntoIterator<Item = Value>) {
    let txn = json!({ "success": Vec::from_iter(operations) });
    node.client.post_json("/txn", &txn).await.expect(200);
}

fn entry(item: &Value) -> (String, u64) {
    (text(&item["key"]), item["data"][0].as_u64().expect("a number"))
}

/// Reads a prefix as one page.
async fn page(node: &Node, prefix: &str) -> View {
    let page = node.client.get(&format!("/scan/{prefix}?values=true")).await.expect(200).json();
    assert!(page["next"].is_null());
    page["items"].as_array().expect("items").iter().map(entry).collect()
}

/// Returns the number that all values share. The view must have `keys` of them, or be empty.
#[track_caller]
fn round_of(view: &View, keys: usize) -> Option<u64> {
    let mut counts = BTreeMap::new();
    for round in view.values() {
        *counts.entry(*round).or_insert(0) += 1;
    }
    assert!(
        counts.len() <= 1 && counts.values().all(|it| *it == keys),
        "keys by round: {counts:?}"
    );
    counts.into_keys().next()
}

struct Mirror {
    events: Events,
    view: View,
}

impl Mirror {
    async fn of(node: &Node, prefix: &str) -> Self {
        let events = Events::open(node.http, &format!("/watch/{prefix}?mirror=true"), None).await;
        Self { events, view: View::new() }
    }

    /// Passes the view at each `ready` to `check`, until that returns true.
    async fn until(&mut self, mut check: impl FnMut(&View) -> bool) {
        loop {
            let event = self.events.next().await.expect("the node runs");
            match event.name.as_str() {
                "put" => self.view.extend([entry(&event.data)]),
                "delete" => drop(self.view.remove(&text(&event.data["key"]))),
                "reset" => self.view.clear(),
                "ready" if check(&self.view) => return,
                name => assert_eq!(name, "ready"),
            }
        }
    }
}

/// Rewrites keys of these `sizes` in transactions on `writer`, while each reader mirrors them.
async fn stays_whole(writer: &Node, readers: &[&Node], prefix: &str, sizes: &[usize]) {
    const ROUNDS: u64 = 20;
    let mut mirrors = Vec::new();
    for reader in readers {
        mirrors.push(Mirror::of(reader, prefix).await);
    }
    let write = async {
        for round in 1..=ROUNDS {
            let put = |(n, bytes): (usize, &usize)| put(&format!("{prefix}/{n}"), round, *bytes);
            commit(writer, sizes.iter().enumerate().map(put)).await;
        }
    };
    let is_last = |view: &View| round_of(view, sizes.len()) == Some(ROUNDS);
    let read = futures_util::future::join_all(mirrors.iter_mut().map(|it| it.until(is_last)));
    tokio::join!(write, read);
}

/// Tries each way that a transaction can take between two members and a site.
async fn stays_whole_everywhere(sizes: &[usize]) {
    let cluster = Testbed::clustered().cluster(2).await;
    let [hub, member] = &cluster.nodes[..] else { panic!("two nodes") };
    let (shop, _link) = shop_of(hub, &[]).await;
    stays_whole(hub, &[member, &shop], "prices/hub", sizes).await;
    stays_whole(member, &[hub, &shop], "prices/member", sizes).await;
    stays_whole(&shop, &[hub, member], "shop", sizes).await;
    for node in [hub, member, &shop] {
        assert_eq!(node.client.metric("kvs_backlogs_split_total", &[]).await, 0);
    }
}

/// Starts a site whose only way to the cluster is the relay.
async fn shop_of(hub: &Node, options: &[&str]) -> (Node, Relay) {
    let link = Relay::to(hub.peer.expect("a peer port")).await;
    let address = link.address.to_string();
    let shop = site::start(hub, "shop", &[&SHOP, options, &["--hub", &address]].concat()).await;
    site::settled(&shop).await;
    (shop, link)
}

/// Cuts the link. The restart ends the connection, which could otherwise deliver pushes later.
async fn cut_off(shop: Node, link: &Relay) -> Node {
    link.set_open(false);
    let shop = shop.kill_and_restart().await;
    shop.serves().await;
    shop
}

fn slow_link() -> Link {
    Link { bytes_per_second: Some(128_000 / 8), ..Link::default() }
}

/// Waits until the link has carried `bytes` more.
async fn carries(link: &Relay, bytes: usize) {
    let goal = link.bytes() + bytes;
    eventually(SOON, "the transfer is under way", async || {
        ensure(link.bytes() >= goal, || format!("{} of {goal} bytes", link.bytes()))
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_transaction_of_many_keys_stays_whole() {
    stays_whole_everywhere(&[100; 100]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_transaction_of_a_small_and_a_large_value_stays_whole() {
    stays_whole_everywhere(&[1, 20_000]).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn a_member_that_dies_while_it_sends_a_transaction_leaves_no_half() {
    let testbed = Testbed::clustered();
    let (mut writer, link) = behind_a_relay(&testbed, "n1", &[], true).await;
    // Its own port stays blocked, so that all traffic takes one link.
    let (reader, _blocked) = behind_a_relay(&testbed, "n2", &[&writer], false).await;
    converged(&[&writer, &reader], SOON).await;
    link.set(slow_link());
    commit(&writer, [put("app/flag", 1, 1), put("app/image", 1, 200_000)]).await;
    carries(&link, 40_000).await;
    writer.kill();
    round_of(&page(&reader, "app").await, 2);

    let mut mirror = Mirror::of(&reader, "app").await;
    link.set_open(true);
    let _writer = writer.restart().await;
    mirror.until(|view| round_of(view, 2) == Some(1)).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn a_shop_that_catches_up_shows_the_old_prices_or_the_new_even_across_a_restart() {
    let hub = Testbed::clustered().node("n1", &[]).await;
    let prices = |round| (0..BACKLOG).map(move |n| put(&format!("prices/{n}"), round, 100));
    let keys = prices(0).count();
    commit(&hub, prices(1)).await;
    let (shop, link) = shop_of(&hub, &[]).await;
    let shop = cut_off(shop, &link).await;
    commit(&hub, prices(2)).await;

    let mut mirror = Mirror::of(&shop, "prices").await;
    link.set(slow_link());
    tokio::select! {
        biased;
        () = mirror.until(|view| round_of(view, keys) == Some(2)) => {}
        () = carries(&link, 60_000) => {}
    }
    let shop = cut_off(shop, &link).await;
    assert!(round_of(&page(&shop, "prices").await, keys).is_some());

    let mut mirror = Mirror::of(&shop, "prices").await;
    link.set(slow_link());
    mirror.until(|view| round_of(view, keys) == Some(2)).await;
}

async fn sell(shop: &Node, number: u64, bytes: usize) {
    let sale = put(&format!("shop/sales/{number}"), number, bytes);
    commit(shop, [put("shop/count", number, 0), sale]).await;
}

/// Returns the number of sales, which must be the first ones.
#[track_caller]
fn sales_in(view: &View) -> u64 {
    let sales = view.iter().filter(|(key, _)| key.starts_with("shop/sales/"));
    let (count, last) = sales.fold((0, 0), |(count, last), (_, n)| (count + 1, last.max(*n)));
    assert_eq!(count, last, "the number of sales, and the latest");
    count
}

/// Like [`sales_in`], for sales that come with a running count.
#[track_caller]
fn counted_sales_in(view: &View) -> u64 {
    let count = view.get("shop/count").copied().unwrap_or(0);
    assert_eq!(sales_in(view), count, "the sales, and their count");
    count
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn the_sales_of_an_offline_shop_always_match_their_count() {
    let hub = Testbed::clustered().node("n1", &[]).await;
    let (shop, link) = shop_of(&hub, &[]).await;
    let shop = cut_off(shop, &link).await;
    for number in 1..=BACKLOG {
        sell(&shop, number, 100).await;
    }
    let mut mirror = Mirror::of(&hub, "shop").await;
    link.set(slow_link());
    mirror.until(|view| counted_sales_in(view) == BACKLOG).await;
    site::settled(&shop).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_full_quota_holds_back_all_of_a_transaction() {
    let hub = Testbed::clustered().node("n1", &[]).await;
    let (shop, _link) = shop_of(&hub, &["--quota", "16KiB"]).await;
    sell(&shop, 1, 10_000).await;
    site::settled(&shop).await;
    sell(&shop, 2, 10_000).await;
    eventually(SOON, "the hub refuses the sale", async || {
        let site = hub.client.get("/sites/shop").await.json();
        ensure(site["error"].as_str().is_some_and(|it| it.contains("quota")), || site.to_string())
    })
    .await;
    assert_eq!(counted_sales_in(&page(&hub, "shop").await), 1);

    let mut mirror = Mirror::of(&hub, "shop").await;
    on(&hub, &["site", "set", "shop", "--quota", "1MiB"]).expect(0);
    mirror.until(|view| counted_sales_in(view) == 2).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn a_write_after_an_outage_waits_for_the_backlog() {
    let hub = Testbed::clustered().node("n1", &[]).await;
    let (till, link) = shop_of(&hub, &[]).await;
    let till = cut_off(till, &link).await;
    for number in 1..=BACKLOG {
        commit(&till, [put(&format!("shop/sales/{number}"), number, 100)]).await;
    }
    let mut mirror = Mirror::of(&hub, "shop").await;
    link.set(slow_link());
    mirror.until(|view| sales_in(view) > 0).await;
    commit(&till, [put("shop/closed", 0, 0)]).await;
    mirror.until(|view| sales_in(view) > 0 && view.contains_key("shop/closed")).await;
    assert_eq!(sales_in(&mirror.view), BACKLOG);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_site_lists_its_parts_of_a_strong_group_at_one_moment() {
    let hub = Testbed::clustered().node("n1", &[]).await;
    on(&hub, &["quorum", "init", "n1", "--force"]).expect(0);
    let (shop, _link) = shop_of(&hub, &["--read", "strong/@g/a", "--read", "strong/@g/z"]).await;
    let write = async {
        for round in 0..50 {
            let keys = ["a", "hidden", "z/z"];
            commit(&hub, keys.map(|key| put(&format!("strong/@g/{key}"), round, 1))).await;
        }
    };
    let read = eventually(SOON, "the last round is listed", async || {
        let round = round_of(&page(&shop, "strong").await, 2);
        ensure(round == Some(49), || format!("{round:?}"))
    });
    tokio::join!(write, read);
}
