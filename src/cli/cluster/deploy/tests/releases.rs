//! What earlier releases have left behind: their ledgers, and nodes that still run them.

use std::fs;
use std::process::Command;

use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use serde_json::{Value, json};
use uuid::Uuid;

use super::world::World;
use crate::cluster::deploy::checks::Host;
use crate::cluster::deploy::facts::{Facts, NodeFacts};
use crate::cluster::deploy::ledger::{Credential, Difference};
use crate::cluster::deploy::{Keys, RECORD};
use crate::cluster::inventory::Node;

const GO_THROUGH: &str = "first upgrade all members to 0.6.0";

/// Returns the recorded keys, and a function that reads any file of the fixture.
fn unpack() -> (Keys, impl Fn(&str) -> String) {
    let dir = tempfile::tempdir().unwrap();
    // A crate's tests run in its directory.
    let archive = "../../tests/fixtures/0.5.0/deployment.tar.gz";
    let mut tar = Command::new("tar");
    tar.args(["--no-same-owner", "-xzf", archive, "-C"]).arg(dir.path());
    assert!(tar.status().unwrap().success());
    let mut keys = Keys::read(&dir.path().join("keys")).unwrap();
    // The fixture has no secrets. The ledger does not depend on the private keys.
    let sevens = BASE64_STANDARD.encode([7; 32]);
    let secret = format!("format = 1\ngossip_key = \"{sevens}\"\nsecret = \"{sevens}\"\n");
    keys.files.insert("gossip.key".into(), secret);
    keys.files.extend((1..=4).map(|at| (format!("edge-{at}-key.pem"), String::new())));
    (keys, move |name: &str| fs::read_to_string(dir.path().join(name)).unwrap())
}

#[test]
fn the_ledger_of_0_5_0_opens_whole_and_still_matches_its_credentials() {
    let (mut keys, recorded) = unpack();
    keys.update_ledger("a test").unwrap();
    let parse = |text: &str| serde_json::from_str::<Value>(text).unwrap();
    assert_eq!(parse(&keys.files["ledger.json"]), parse(&recorded("keys/ledger.json")));
    assert_eq!((keys.stolen(), keys.ledger.voters), (vec!["edge-5"], Some(5)));
    assert!(keys.ledger.bans("edge-5"));

    keys.files.insert("leaked.pub.pem".into(), recorded("retired.pub.pem"));
    let refusal = keys.update_ledger("a test").unwrap_err().to_string();
    assert!(refusal.contains("has the token key ops.pub.pem again"), "{refusal}");
}

#[test]
fn a_rotation_continues_the_ledger_of_0_5_0_and_its_copy_on_a_host() {
    let (old, recorded) = unpack();
    let mut facts = Facts { files: old.certificates_for("edge-1"), ..Facts::default() };
    facts.files.extend(old.secret_file());
    facts.files.insert(RECORD.into(), recorded(RECORD));
    let node = Node::parse("edge-1=10.0.0.1").unwrap();
    let mut host = Host::new(&node, &facts, &old);
    assert_eq!(host.record.ledger.entries, old.ledger.entries);
    assert_eq!(host.record.installed, host.credentials());

    let mut new = old.clone();
    new.replace_token_key().unwrap();
    new.update_ledger("a test").unwrap();
    assert_eq!(new.ledger.revision, old.ledger.revision + 1);
    assert_eq!(host.record.differences(&host.credentials(), &new.ledger), []);

    // Once the host has the new ledger, the recorded keys are a stale copy.
    host.record.ledger = new.ledger;
    let retired = Difference::Retired(Credential::TokenKey { file: "ops.pub.pem".into() });
    assert!(host.record.differences(&host.credentials(), &old.ledger).contains(&retired));
}

fn about_to_upgrade() -> World {
    let mut world = World::new(1);
    world.operators[0].program = "new".to_owned();
    world
}

#[test]
fn a_rolling_upgrade_from_before_0_6_0_is_refused() {
    for (version, is_refused) in
        [("0.1.0", true), ("0.5.0", true), ("0.6.0", false), ("0.10.0", false), ("0.50.0", false)]
    {
        let (mut installed, mut running) = (about_to_upgrade(), about_to_upgrade());
        installed.machine("n2").facts.version = format!("kvs {version}");
        // An update has replaced its binary, and was interrupted before the restart.
        running.machine("n2").facts.node =
            Some(NodeFacts { version: version.to_owned(), ..NodeFacts::default() });
        for mut world in [installed, running] {
            if is_refused {
                world.refuses(0, "upgrade", GO_THROUGH);
            } else {
                world.must(0, "upgrade");
            }
            let programs = world.machines.values().filter_map(|it| it.facts.program.as_deref());
            assert_eq!(programs.filter(|it| *it == "new").count(), if is_refused { 0 } else { 4 });
        }
    }
}

#[test]
fn an_upgrade_does_not_skip_a_member_that_it_would_cut_off() {
    let mut world = about_to_upgrade();
    world.machine("n4").refusal = Some("Connection timed out");
    world.machine("n1").facts.node =
        Some(NodeFacts { too_old: vec!["n4".to_owned()], ..NodeFacts::default() });
    world.refuses(0, "upgrade", "n4 runs a release before 0.6.0");
}

#[test]
fn an_upgrade_names_the_sites_that_it_cuts_off_before_it_changes_anything() {
    let site = |(name, software): (&str, Option<&str>)| {
        json!({
            "name": name, "software": software, "id": Uuid::nil(), "public_key": "",
            "version": Uuid::nil(), "failed_statuses": [],
            "read": [], "write": [],
            "hubs": [], "default_hubs": true, "quota_bytes": 0, "used_bytes": 0, "dead_bytes": 0,
            "history_bytes": 0, "state": "away", "up_to_date": false, "lost_writes": 0,
            "health": "unknown", "problems": [],
        })
    };
    let sites = [("a", Some("0.5.0")), ("b", Some("0.6.0")), ("c", None), ("d", Some("0.1.0"))];
    let answer = BASE64_STANDARD.encode(json!({ "sites": sites.map(site) }).to_string());
    let mut world = about_to_upgrade();
    world.machine("n3").facts.sites =
        Facts::parse(&format!("={answer} sites\n= end")).unwrap().sites;

    let mut run = World::begin(0, "upgrade");
    while run.next_change().is_none() {
        assert_eq!(world.advance(&mut run, None), None, "{}", run.said);
    }
    let warning = "refuse: a, d. Each is then offline until you upgrade it";
    assert!(run.said.contains(warning), "{}", run.said);
    world.finish(run).unwrap();
    assert!(!world.must(0, "up").contains("these sites"));
}
