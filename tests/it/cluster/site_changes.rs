//! Two members change one site while they are apart.

use serde_json::{Value, json};

use crate::support::command::on;
use crate::support::{Node, SOON, Testbed, ensure, eventually, site};

const SCOPE: [&str; 4] = ["--read", "app", "--read", "secret"];

/// Starts two members that know the site `van`, and returns its join string too.
async fn members() -> ([Node; 2], String) {
    let testbed = Testbed::clustered();
    let first = testbed.node("n1", &[]).await;
    let second = testbed.node("n2", &[&first]).await;
    second.serves().await;
    let join = site::add(&first, "van", &SCOPE);
    shows(&second, &json!({ "name": "van" })).await;
    ([first, second], join)
}

/// Runs `kvs site` on each member in turn, while the other is down. Returns the last output of each.
async fn apart(members: [Node; 2], commands: [&[&str]; 2]) -> ([Node; 2], [String; 2]) {
    let run = |node: &Node, lines: &[&str]| {
        let run = |line: &&str| on(node, &format!("site {line}").split(' ').collect::<Vec<_>>());
        let mut outputs: Vec<_> = lines.iter().map(|it| run(it).expect(0).text()).collect();
        outputs.pop().unwrap()
    };
    let [mut first, mut second] = members;
    second.stop().await;
    let earlier = run(&first, commands[0]);
    first.stop().await;
    let second = second.restart().await;
    let later = run(&second, commands[1]);
    ([first.restart().await, second], [earlier, later])
}

/// Waits until the site has these `fields`.
async fn shows(member: &Node, fields: &Value) {
    eventually(SOON, &format!("{} shows {fields}", member.place.name), async || {
        let site = member.client.get("/sites/van").await.json();
        let mut fields = fields.as_object().unwrap().iter();
        ensure(fields.all(|(name, value)| site[name] == *value), || site.to_string())
    })
    .await;
}

async fn start_van(hub: &Node, join: &str) -> Node {
    hub.client.put("/kv/secret/password", "rotated").await.expect(201);
    hub.client.put("/kv/app/a", "1").await.expect(201);
    let van = site::place("van", join.trim()).start().await;
    van.reads("/kv/app/a", "1").await;
    van
}

#[tokio::test]
#[ignore = "slow"]
async fn a_change_touches_only_what_it_names() {
    let (members, _) = members().await;
    let earlier = ["set van --read app", "rekey van"];
    let later = ["set van --quota 1GiB", "set van --read app --read secret --read prices"];
    let (members, [join, _]) = apart(members, [&earlier, &later]).await;
    let merged = json!({ "read": ["app", "prices"], "quota_bytes": 1 << 30, "error": null });
    for member in &members {
        shows(member, &merged).await;
    }
    let van = start_van(&members[0], &join).await;
    van.client.get("/kv/secret/password").await.refused(403, "out_of_scope");

    on(&members[1], &[&["site", "set", "van"][..], &SCOPE].concat()).expect(0);
    van.reads("/kv/secret/password", "rotated").await;
}

#[tokio::test]
#[ignore = "slow"]
async fn of_two_changes_to_one_setting_the_earlier_is_reported() {
    let (members, _) = members().await;
    let (members, _) = apart(members, [&["set van --quota 1000"], &["set van --quota 2000"]]).await;
    let error = "two members changed this site while they were apart, and these settings were \
                 undone: a quota of 1000 bytes; repeat them or confirm the current ones, with `kvs \
                 site set` or `kvs site rekey`";
    for member in &members {
        shows(member, &json!({ "quota_bytes": 2000, "error": error })).await;
    }
    on(&members[1], &["site", "set", "van", "--quota", "2000"]).expect(0);
    shows(&members[0], &json!({ "error": null })).await;
}

#[tokio::test]
#[ignore = "slow"]
async fn a_site_that_is_added_again_outlasts_any_change_to_the_former_one() {
    for later in ["set van --quota 1GiB", "remove van"] {
        let (members, _) = members().await;
        let earlier = ["remove van", "add van --read app"];
        let (members, [join, _]) = apart(members, [&earlier, &[later]]).await;
        for member in members.iter().rev() {
            shows(member, &json!({ "read": ["app"], "quota_bytes": 256 << 20 })).await;
        }
        start_van(&members[1], &join).await;
    }
}

#[tokio::test]
#[ignore = "slow"]
async fn a_removal_covers_both_sites_that_were_added_under_one_name() {
    let (members, _) = members().await;
    let add = |it| ["remove van", it];
    let (members, _) = apart(members, [&add("add van --read a"), &add("add van --read b")]).await;
    shows(&members[0], &json!({ "read": ["b"], "health": "failing" })).await;
    on(&members[0], &["site", "remove", "van"]).expect(0);
    members[0].client.get("/sites/van").await.expect(404);
}
