//! Tests the planner against a model of the hosts, which checks the rules at every step.

mod advice;
mod releases;
mod world;

use std::collections::BTreeMap;
use std::time::Duration;

use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use self::world::{Fault, Lines, Machine, Run, World};
use super::step::Action;
use super::{Keys, RECORD};
use crate::offline::token::make_keys;
use kvs_core::proto::secret::Secret;
use kvs_core::proto::system::GossipKey;
use kvs_runtime::certificate;

const NAMES: [&str; 5] = ["n1", "n2", "n3", "n4", "n5"];
const ROUTINE: [&str; 5] =
    ["up", "renew-certs", "rotate-certs", "rotate-gossip-key", "rotate-token-key"];
const OVERWRITE_ALL: &str = "--overwrite n1 --overwrite n2 --overwrite n3 --overwrite n4 up";
/// The default for `KVS_SIM_SEEDS`. Fewer may miss one of the ways in which a command can end.
const SEEDS: u64 = 20;

fn pick<'a>(rng: &mut StdRng, from: &[&'a str]) -> &'a str {
    from[rng.random_range(..from.len())]
}

fn draw_command(rng: &mut StdRng) -> String {
    match rng.random_range(0..18) {
        0 => format!("remove {}", pick(rng, &NAMES)),
        1 => format!("--force remove {}", pick(rng, &NAMES[2..4])),
        2 => "--force rotate-certs".to_owned(),
        3..5 => format!("--overwrite {} up", NAMES[0]),
        5..7 => "up".to_owned(),
        7 => format!("remove {} --dead", pick(rng, &NAMES[1..])),
        8 => format!("remove {} --stolen", pick(rng, &NAMES[2..4])),
        9 => "renew-certs --drop-old-names".to_owned(),
        10 => OVERWRITE_ALL.to_owned(),
        _ => pick(rng, &ROUTINE).to_owned(),
    }
}

/// Lets something happen between two commands.
fn draw_event(rng: &mut StdRng, world: &mut World) {
    let (name, at) = (pick(rng, &NAMES), rng.random_range(..2_usize));
    let latest = world.latest;
    match rng.random_range(0..27) {
        0..2 => world.machine(name).is_off = true,
        2..7 => world
            .machines
            .values_mut()
            .for_each(|it| (it.is_off, it.is_read_only) = (it.is_dead, false)),
        7..14 => world.operators[1 - latest] = world.operators[latest].clone(),
        14..17 => world.operators[1 - latest].keys = world.operators[latest].keys.clone(),
        17 => *world.machine(name) = Machine::default(),
        18 => world.machine(name).facts.is_active = false,
        19 => world.machine(NAMES[0]).edit("keys/ops.pub.pem", None),
        20 => world.operators[at].program.push('+'),
        21 => drop(world.operators[at].keys.insert("more.pub.pem".into(), make_keys().unwrap().1)),
        22 => world.machine(name).is_read_only = true,
        23 => world.operators[at].keys.clear(),
        24 => world.machine(name).reinstall(),
        25 => world.machine("n2").die(),
        _ => {}
    }
}

/// Edits an inventory, or replaces it with one of the `older` ones.
fn draw_edit(rng: &mut StdRng, inventory: &mut Lines, older: &mut Vec<Lines>) {
    older.push(inventory.clone());
    let (nodes, new) = (&mut inventory.nodes, pick(rng, &["n3", "n5", "n5", "n6"]).to_owned());
    let at = rng.random_range(..nodes.len());
    match rng.random_range(0..16) {
        0..2 if !nodes.contains(&new) => nodes.push(new),
        2 if !nodes.contains(&new) && at > 0 => nodes[at] = new,
        3 => inventory.network = rng.random_range(0..3),
        4..6 => *inventory = older[rng.random_range(..older.len())].clone(),
        _ => {}
    }
}

/// A rotation that has succeeded must have reached every member that is connected to the cluster.
fn check_revocation(world: &World, operator: usize) {
    let key = &world.operators[operator].keys["ops.pub.pem"];
    let has_key = |name: &String| world.machines[name].trusted().contains(key);
    let is_stolen = |name: &String| {
        let keys = Keys::new(String::new(), world.operators[operator].keys.clone());
        keys.unwrap().ledger.was_stolen(name)
    };
    for name in world.machines.keys().filter(|name| has_key(name) && world.is_running(name)) {
        for peer in world.reached_by(name) {
            assert!(has_key(&peer) || is_stolen(&peer), "the old key still works on {peer}");
        }
    }
}

#[test]
#[ignore = "slow"]
fn random_commands_from_two_copies_of_the_keys_keep_the_rules() {
    let number = |name, default| std::env::var(name).map_or(default, |it| it.parse().unwrap());
    let (first, seeds) = (number("KVS_SIM_FIRST", 0), number("KVS_SIM_SEEDS", SEEDS));
    let mut ends = BTreeMap::new();
    for seed in first..first + seeds {
        println!("seed {seed}");
        let (mut rng, mut world) = (StdRng::seed_from_u64(seed), World::new(seed));
        let mut older = Vec::new();
        for _ in 0..16 {
            draw_event(&mut rng, &mut world);
            let first = rng.random_range(..2_usize);
            draw_edit(&mut rng, &mut world.operators[first].inventory, &mut older);
            let operators = [first, 1 - first].into_iter().take(rng.random_range(1..=2));
            let mut runs: Vec<Run> = Vec::new();
            runs.extend(operators.map(|at| World::begin(at, &draw_command(&mut rng))));
            let (mut at, is_alone) = (0, runs.len() == 1);
            while !runs.is_empty() {
                at = (at + usize::from(rng.random_ratio(1, 8))) % runs.len();
                let faults =
                    [Fault::Before, Fault::Midway(rng.random_range(..4_usize)), Fault::After];
                let fault = faults.get(rng.random_range(..240_usize)).copied();
                let Some(has_succeeded) = world.advance(&mut runs[at], fault) else { continue };
                let Run { operator, line, said, .. } = runs.remove(at);
                println!("{operator}: {line}: {}", said.lines().last().unwrap_or_default());
                if has_succeeded && is_alone && line == "rotate-token-key" {
                    check_revocation(&world, operator);
                } else if said.contains("nothing was changed") || said.contains("was missed") {
                    let mut healed = world.clone();
                    advice::follow(&mut healed, operator, &line, &said);
                    // Otherwise the trouble piles up.
                    if runs.is_empty() && rng.random_ratio(1, 2) {
                        world = healed;
                    }
                }
                let end =
                    ["is older", "by hand", "was removed"].into_iter().find(|it| said.contains(it));
                let end = if has_succeeded { "success" } else { end.unwrap_or("other") };
                *ends.entry(end).or_insert(0) += 1;
            }
        }
    }
    println!("{ends:?}");
    assert!(seeds < SEEDS || ends.len() == 5, "too little has happened: {ends:?}");
}

#[test]
#[ignore = "slow"]
fn a_command_that_fails_at_any_step_says_so_and_a_rerun_completes_it() {
    let mut start = World::new(1);
    start.operators[0].program.push('+');
    let others = ["remove n1", "remove n1 --stolen", "--force rotate-certs", "restore backup"];
    for command in ROUTINE.into_iter().chain(others) {
        let mut clean = start.clone();
        clean.must(0, command);
        'steps: for step in 0.. {
            // A failure after one step is much like one before the next.
            for fault in [Fault::Midway(step % 3 + 1), Fault::After] {
                let (mut world, mut run) = (start.clone(), World::begin(0, command));
                let mut ends =
                    (0..).map(|at| world.advance(&mut run, (at == step).then_some(fault)));
                let (last, has_succeeded) = (0..).find_map(|at| Some((at, ends.next()??))).unwrap();
                if last <= step && has_succeeded {
                    break 'steps;
                }
                let case = format!("{command}, {fault:?} step {step}: {}", run.said);
                assert!(!has_succeeded || run.said.contains("cannot be reached"), "{case}");
                // The last step of a plain removal takes the node out of the inventory.
                if command != "remove n1" || world.operators[0].inventory.nodes.len() == 4 {
                    world.run(0, command).expect(&case);
                }
                assert_eq!(world.voters, clean.voters, "{case}");
                if command.contains("remove") {
                    world.must(0, "up");
                }
                world.run(0, "status").expect(&case);
            }
        }
    }
}

#[test]
#[ignore = "slow"]
fn half_a_step_binds_later_commands_as_a_whole_one_does() {
    for command in ROUTINE {
        let (mut world, mut run) = (World::new(1), World::begin(0, command));
        world.operators[0].keys.insert("more.pub.pem".into(), make_keys().unwrap().1);
        while world.advance(&mut run, None).is_none() {
            // n1 goes first, so no other host can tell what it has been given.
            let call = run.next_change().filter(|it| it.node == "n1" && it.action != Action::Claim);
            for files in 0..call.map_or(0, |call| call.changes.len()) {
                println!("{command}, after {files} files");
                interrupt(world.clone(), run.clone(), files);
            }
        }
    }
}

/// Cuts n1 off after some `files` of the next step, and tries each thing that may follow.
fn interrupt(mut world: World, mut run: Run, files: usize) {
    let mut rival = World::begin(0, "renew-certs");
    while rival.next_change().is_none() {
        assert_eq!(world.advance(&mut rival, None), None);
    }
    // A revocation would go on with the other hosts, but its operator is cut off too.
    assert_ne!(world.advance(&mut run, Some(Fault::Midway(files))), Some(true));
    world.clone().finish(rival).expect_err("it has looked before the step");
    let mut completed = world.clone();
    completed.must(0, "up");
    assert!(completed.machines["n1"].facts.staged.is_empty());
    // An older copy may overrule an addition. The model checks that it revives nothing.
    drop(world.clone().run(1, &format!("--force {OVERWRITE_ALL}")));
    for (name, text) in &world.machines["n1"].facts.files {
        let is_in_force = world.operators[0].keys.values().any(|it| it == text);
        if is_in_force && (name.starts_with("keys/") || name == "ca.pem") {
            let mut edited = world.clone();
            edited.machine("n1").edit(name, None);
            edited.refuses(0, "up", "by hand");
        }
    }
}

#[test]
#[ignore = "slow"]
fn a_rotation_during_an_installation_fails_if_that_host_may_start_with_the_old_key() {
    let (mut reinstalled, mut grown) = (World::new(1), World::new(1));
    *reinstalled.machine("n1") = Machine::default();
    grown.operators[0].inventory.nodes.insert(0, "n5".to_owned());
    for (mut world, name) in [(reinstalled, "n1"), (grown, "n5")] {
        let old_key = world.operators[0].keys["ops.pub.pem"].clone();
        let accepts_old_key = |world: &World| {
            world.is_running(name) && world.machines[name].trusted().contains(&old_key)
        };
        let mut up = World::begin(0, "up");
        while world.advance(&mut up, None).is_none() {
            let mut world = world.clone();
            let rotated = world.run(1, "rotate-token-key");
            drop(world.finish(up.clone()));
            match rotated {
                Err(said) if said.contains("nothing was changed") => continue,
                Err(said) => {
                    assert!(said.contains(&format!("{name} was missed")), "{said}");
                    world.must(1, "up");
                }
                Ok(_) => {}
            }
            assert!(!accepts_old_key(&world), "{name}");
        }
    }
}

#[test]
fn of_two_rotations_at_once_one_stops_before_it_changes_its_keys() {
    let mut world = World::new(1);
    let before = world.operators[0].keys.clone();
    let mut runs = [0, 1].map(|operator| (World::begin(operator, "rotate-token-key"), None));
    while runs.iter().any(|(_, end)| end.is_none()) {
        for (run, end) in &mut runs {
            *end = end.or_else(|| world.advance(run, None));
        }
    }
    assert_eq!(runs.map(|(_, end)| end), [Some(true), Some(false)]);
    assert_eq!(world.operators[1].keys, before);
}

#[test]
#[ignore = "slow"]
fn an_older_copy_is_refused_after_any_change_and_a_rotation_cannot_be_overruled() {
    for change in ["rotate-token-key", "rotate-gossip-key", "rotate-certs", "--force remove n4"] {
        let mut world = World::new(1);
        world.must(0, change);
        for command in
            ROUTINE.into_iter().chain([OVERWRITE_ALL, "remove n2", "restore backup", "uninstall"])
        {
            world.refuses(1, command, "is older");
        }
    }
    let mut world = World::new(1);
    world.must(0, "renew-certs");
    world.refuses(1, "up", "replaced the certificate of n3");
    world.must(1, OVERWRITE_ALL);
}

#[test]
fn an_older_copy_that_retires_the_same_credentials_can_take_over() {
    let mut world = World::new(1);
    for command in ROUTINE {
        world.must(0, command);
    }
    let (fresh, keys) = (World::new(2).operators[0].keys.clone(), &mut world.operators[1].keys);
    for name in ["ca.pem", "ca-key.pem", "ops.key", "ops.pub.pem"] {
        keys.insert(name.to_owned(), fresh[name].clone());
    }
    let secret = Secret::parse(&keys["gossip.key"]).unwrap().with_gossip_key(GossipKey([1; 32]));
    keys.insert("gossip.key".to_owned(), secret.to_text());
    world.refuses(1, "up", "--overwrite n1");
    world.must(1, &format!("--force {OVERWRITE_ALL}"));
    world.refuses(0, OVERWRITE_ALL, "is older");
}

#[test]
#[ignore = "slow"]
fn a_change_by_hand_stands_until_the_keys_follow_it_even_on_hosts_without_a_record() {
    for has_record in [true, false] {
        let mut world = World::new(1);
        let second = make_keys().unwrap().1;
        world.operators[0].keys.insert("second.pub.pem".into(), second);
        world.must(0, "up");
        if !has_record {
            world.operators[0].keys.remove("ledger.json");
            world.machines.values_mut().for_each(|it| drop(it.facts.files.remove(RECORD)));
            world.clone().must(0, "up");
        }
        // Without a ledger, a key that only some hosts have lost cannot be told from one they gained.
        for name in &NAMES[..if has_record { 1 } else { 4 }] {
            world.machine(name).edit("keys/ops.pub.pem", None);
        }
        for command in ROUTINE {
            world.refuses(0, command, "removed the token key ops.pub.pem");
        }
        let is_accident = world.clone().run(0, OVERWRITE_ALL).is_ok();
        assert_eq!(is_accident, has_record, "only a key that some host still has may return");
        let leaked = world.operators[0].keys.remove("ops.pub.pem").unwrap();
        world.must(0, "up");
        assert!(world.machines.values().all(|machine| !machine.trusted().contains(&leaked)));
        if has_record {
            world.operators[0].keys.insert("other.pub.pem".into(), leaked);
            world.refuses(0, "up", "again, which revision");
        }
    }
}

#[test]
fn a_stolen_host_has_no_say_and_gets_nothing_more() {
    let mut world = World::new(1);
    world.machine("n3").edit("keys/thief.pub.pem", Some(make_keys().unwrap().1));
    let forged = world.machines["n3"].facts.files[RECORD].replace("\"added\": 1", "\"retired\": 9");
    world.machine("n3").edit(RECORD, Some(forged));
    world.refuses(0, "rotate-certs", "copy nothing from it");
    let stolen = world.machines["n3"].clone();
    world.must(0, "--force remove n3");
    world.refuses(0, "rotate-gossip-key", "rotate-certs");
    assert!(!world.must(0, "rotate-certs").contains("can return"), "the old CA must not vouch");
    world.must(0, "rotate-gossip-key");
    world.operators[1].keys = world.operators[0].keys.clone();
    for command in ["up", "up --overwrite n3", "renew-certs --overwrite n3"] {
        world.refuses(1, command, "n3 was removed as stolen");
    }
    world.operators[1].inventory.nodes[2] = "N3".to_owned();
    world.refuses(1, "up", "N3 was removed as stolen");
    assert!(world.machines["n3"].facts.files == stolen.facts.files);
    assert!(!world.machines["n1"].accepts(&stolen));
    assert_eq!(world.voters, ["n1", "n2", "n4"]);
}

#[test]
fn a_dead_quorum_fails_up_but_blocks_nothing() {
    let mut world = World::new(1);
    world.machine("n1").is_off = true;
    world.machine("n2").is_off = true;
    world.run(0, "up").unwrap_err();
    for command in ["renew-certs", "--force remove n1"] {
        assert!(world.must(0, command).contains("except for"));
    }
    for command in ["rotate-token-key", "rotate-certs", "rotate-gossip-key"] {
        let before = world.machines["n3"].trusted();
        assert!(world.run(0, command).unwrap_err().contains("n2 was missed"));
        assert!(!before.is_subset(&world.machines["n3"].trusted()));
    }
    *world.machine("n2") = Machine::default();
    world.must(0, "up");
    assert_eq!(world.voters, ["n2", "n3", "n4"]);
}

#[test]
fn the_keys_belong_to_one_cluster_and_a_host_to_one_member() {
    let mut world = World::new(1);
    world.operators[1].inventory.nodes = vec!["n5".to_owned()];
    for command in ["up", "restore backup"] {
        world.refuses(1, command, "For a drill");
    }
    world.operators[1].inventory.nodes = vec!["n1".to_owned(), "n2".to_owned()];
    for command in ["up", "up --force", "renew-certs", "rotate-certs", "remove n1"] {
        world.refuses(1, command, "lacks the member n3");
    }
    for command in ["rotate-token-key", "rotate-gossip-key", "rotate-certs --stolen"] {
        assert!(world.clone().run(1, command).unwrap_err().contains("n3 was missed"));
    }
    world.operators[1].inventory.nodes = vec!["n5".to_owned()];
    world.refuses(1, "renew-certs", "n5           is not installed");
    world.operators[1].keys.clear();
    world.machine("n5").facts.has_data = true;
    world.refuses(1, "up", "other data");
    world.must(1, "restore backup");
    world.operators[0].inventory.nodes.push("n5".to_owned());
    world.refuses(0, "up", "another cluster");
    world.operators[0].inventory.nodes.pop();
    *world.machine("n4") = world.machines["n3"].clone();
    world.refuses(0, "up", "is the member n3");
}

#[test]
fn a_ca_that_ends_is_named_a_year_ahead_and_can_be_replaced_even_afterwards() {
    let days = |days: u64| Duration::from_secs(days * 86_400);
    let mut world = World::new(1);
    world.time.pass(days(3280));
    assert!(!world.must(0, "up").contains("rotate-certs"));
    world.time.pass(days(360));
    assert!(world.must(0, "renew-certs").contains("rotate-certs"));
    let keys = world.operators[0].keys.clone();
    assert!(world.must(0, "up").contains("rotate-certs"));
    assert!(keys == world.operators[0].keys, "a renewal would extend nothing");
    let mut in_time = world.clone();
    assert!(in_time.must(0, "rotate-certs").contains("can return until 2036-01-01"));
    let sent = certificate::describe_all(&in_time.machines["n1"].facts.files["node.pem"]).unwrap();
    assert_eq!(sent.len(), 3);
    world.time.pass(days(20));
    world.refuses(0, "up", "has expired; no certificate outlasts it");
    world.must(0, "rotate-certs");
    world.must(0, "up");
}

#[test]
fn what_an_interrupted_command_has_begun_binds_the_next() {
    let interrupted = |command, has_begun: fn(&World) -> bool| {
        let (mut world, mut run) = (World::new(1), World::begin(0, command));
        while !has_begun(&world) {
            assert_eq!(world.advance(&mut run, None), None);
        }
        world
    };
    let mut world = interrupted("restore backup", |it| it.machines["n4"].facts.is_cleared);
    world.refuses(0, "up", "run restore again");
    let is_rotating = |it: &World| it.operators[0].keys.contains_key("new/ca.pem");
    let mut world = interrupted("--force rotate-certs", is_rotating);
    assert!(!world.must(0, "rotate-certs").contains("can return"), "the old CA must not vouch");

    let mut world = World::new(1);
    world.must(0, "--force remove n4");
    world.operators[1].inventory.nodes.pop();
    let said = world.must(1, "--overwrite n1 --overwrite n2 --overwrite n3 up");
    assert!(said.contains("the keys of n4 still work"), "{said}");
    world.refuses(1, "rotate-gossip-key", "rotate-certs");
}

#[test]
fn a_node_that_was_never_installed_is_just_dropped_and_a_sole_voter_becomes_three() {
    let mut world = World::new(1);
    for command in ["remove n5", "--force remove n5"] {
        world.operators[0].inventory.nodes.push("n5".to_owned());
        world.must(0, command);
        assert!(world.operators[0].keys == world.operators[1].keys);
    }
    world.must(0, "remove n4");
    world.must(0, "remove n3");
    world.operators[0].inventory.nodes.push("n5".to_owned());
    world.must(0, "up");
    world.voters.sort();
    assert_eq!(world.voters, ["n1", "n2", "n5"]);
}

#[test]
fn a_dead_host_is_replaced_with_two_commands_and_can_be_called_stolen_later() {
    for commands in [["remove n3 --dead", "up"], ["up", "remove n3 --dead"]] {
        let mut world = World::new(1);
        world.must(0, "remove n4");
        world.refuses(0, "remove n3 --dead", "still connected");
        world.machine("n3").die();
        world.refuses(0, "rotate-certs", "remove n3 --dead");
        world.refuses(0, "remove n3 --dead --force", "contradicts");
        world.operators[0].inventory.nodes.push("n5".to_owned());
        let said = commands.map(|command| world.must(0, command)).concat();
        assert!(said.contains("its keys stay valid"), "{said}");
        assert_eq!(world.voters, ["n1", "n2", "n5"]);
        assert!(world.must(0, "rotate-certs").contains("can return"));
        world.must(0, "remove n3 --stolen");
        assert!(!world.must(0, "rotate-certs").contains("can return"));
    }
}

#[test]
fn overwriting_hides_neither_a_member_that_is_off_nor_a_theft() {
    let mut world = World::new(1);
    world.operators[0].inventory.nodes.push("n5".to_owned());
    world.must(0, "up");
    world.machine("n5").is_off = true;
    world.refuses(1, OVERWRITE_ALL, "lacks the member n5");

    world.machine("n5").is_off = false;
    world.must(0, "remove n1 --stolen");
    world.must(0, "rotate-certs");
    assert!(world.must(1, "backup").contains("from n2"));
    world.operators[0].keys.clear();
    world.latest = 1;
    let said = world.run(1, "up").unwrap_err();
    advice::follow(&mut world, 1, "up", &said);
    world.operators[1].inventory.nodes.push("n1".to_owned());
    world.refuses(1, "up --overwrite n1", "n1 was removed as stolen");
}

/// Makes the ledger say where n3 was installed.
fn install_on(world: &mut World, ssh: &str) {
    let text = world.operators[0].keys.get_mut("ledger.json").unwrap();
    let mut ledger: serde_json::Value = serde_json::from_str(text).unwrap();
    ledger["hosts"]["n3"] = ssh.into();
    *text = ledger.to_string();
}

#[test]
fn an_older_inventory_does_not_undo_a_theft_that_names_no_node() {
    let mut world = World::new(1);
    let earlier = std::mem::take(world.machine("n3"));
    world.must(0, "up");
    world.must(0, "rotate-certs --stolen");
    install_on(&mut world, "elsewhere");
    *world.machine("n3") = earlier;
    for command in ["up", "renew-certs"] {
        world.refuses(0, command, "has had a theft");
    }
}

#[test]
fn a_host_cannot_hide_a_member_from_a_revocation_by_calling_it_stolen() {
    let mut world = World::new(1);
    let mut record: super::ledger::Record =
        serde_json::from_str(&world.machines["n3"].facts.files[RECORD]).unwrap();
    record
        .ledger
        .add_retired("lie".into(), super::ledger::Credential::Stolen { node: "n1".into() });
    world.machine("n3").edit(RECORD, serde_json::to_string(&record).ok());
    world.refuses(0, "rotate-token-key --overwrite n3", "no such theft");
}

#[test]
fn a_stolen_name_that_0_2_0_has_reused_works_only_on_its_new_host() {
    let mut world = World::new(1);
    let stolen = world.machines["n3"].clone();
    world.must(0, "remove n3 --stolen");
    world.must(0, "rotate-certs");
    world.machines.values_mut().for_each(|machine| machine.lockouts.clear());
    install_on(&mut world, "n3");
    *world.machine("n3") = Machine::default();
    world.operators[0].inventory.nodes.push("n3".to_owned());
    for command in ROUTINE {
        world.must(0, command);
    }
    let mut again = world.clone();
    again.machine("n3").die();
    again.must(0, "remove n3 --dead");
    assert!(again.must(0, "remove n3 --stolen").contains("To lock it out"));
    install_on(&mut world, "elsewhere");
    world.clone().must(0, "up");
    for machine in [stolen, Machine::default()] {
        *world.machine("n3") = machine;
        for command in ["up", "renew-certs", "up --overwrite n3"] {
            world.refuses(0, command, "may be the host that was stolen");
        }
    }
}

#[test]
fn a_lockout_can_be_completed_after_its_new_ca_was_overwritten() {
    let mut world = World::new(1);
    world.must(0, "remove n4 --stolen");
    world.operators[1] = world.operators[0].clone();
    let (mut run, before) = (World::begin(0, "rotate-certs"), world.machines["n1"].trusted());
    while world.machines["n1"].trusted() == before {
        assert_eq!(world.advance(&mut run, None), None);
    }
    world.must(1, "up --overwrite n1");
    world.must(1, "rotate-certs");
}

#[test]
fn a_member_that_returns_gets_a_revocation_although_another_is_still_broken() {
    let mut world = World::new(1);
    let leaked = world.operators[0].keys["ops.pub.pem"].clone();
    world.machine("n1").is_read_only = true;
    world.machine("n2").is_off = true;
    world.run(0, "rotate-token-key").unwrap_err();
    world.machine("n2").is_off = false;
    for command in ["up", "renew-certs"] {
        let mut world = world.clone();
        world.run(0, command).unwrap_err();
        assert!(!world.machines["n2"].trusted().contains(&leaked), "{command}");
    }
}

#[test]
fn a_login_that_fails_names_its_cause_and_no_destructive_command() {
    for (refusal, advice) in [
        ("Host key verification failed.", "store its host key"),
        ("sudo: a password is required", "use sudo there without a password"),
        ("root@n1: Permission denied (publickey).", "work without a prompt"),
        ("ssh: connect to host n1 port 22: Connection timed out", "Connection timed out"),
    ] {
        let installed = World::new(1);
        let mut bare = installed.clone();
        bare.machines.values_mut().for_each(|it| *it = Machine::default());
        bare.operators[0].keys.clear();
        let mut cases = vec![(&bare, "up"), (&bare, "status")];
        if !refusal.contains("timed out") {
            let commands = ["status", "rotate-certs", "rotate-token-key", "remove n1"];
            cases.extend(commands.map(|command| (&installed, command)));
        }
        for (world, command) in cases {
            for hosts in [1, 4] {
                let mut world = world.clone();
                for name in &NAMES[..hosts] {
                    world.machine(name).refusal = Some(refusal);
                }
                let said = world.run(0, command).unwrap_err();
                assert!(said.contains(advice), "{command}: {said}");
                assert!(!said.contains("--dead") && !said.contains("is lost"), "{command}: {said}");
            }
        }
    }
}

#[test]
fn five_voters_are_five_again_once_a_removed_one_has_been_replaced() {
    for command in ["remove n5 --dead", "remove n5", "remove n5 --stolen", "up --force"] {
        let mut world = World::new(1);
        world.operators[0].inventory.nodes.push("n5".to_owned());
        world.must(0, "up");
        world.voters = NAMES.map(str::to_owned).into();
        if command == "up --force" {
            world.operators[0].inventory.nodes.pop();
        }
        if command.ends_with("--dead") || command == "up --force" {
            world.machine("n5").die();
        }
        world.must(0, command);
        world.machine("n5").die();
        world.must(0, "up");
        assert_eq!(world.voters.len(), 3);
        world.operators[0].inventory.nodes.push("n6".to_owned());
        let said = world.must(0, "up");
        assert_eq!(world.voters.len(), 5, "{command}");
        // A dry run shows only the first plan.
        assert!(said.contains("will then change the voters from"), "{said}");
        world.voters.truncate(3);
        world.must(0, "up");
        assert_eq!(world.voters.len(), 3, "an operator may choose fewer");
    }
}

#[test]
fn a_revocation_names_the_removed_hosts_that_could_return() {
    let mut world = World::new(1);
    world.machine("n3").die();
    world.must(0, "remove n3 --dead");
    world.must(0, "remove n4");
    *world.machine("n3") = Machine::default();
    world.operators[0].inventory.nodes.push("n3".to_owned());
    world.must(0, "up");
    world.must(0, "renew-certs");
    for command in ["rotate-token-key", "rotate-gossip-key"] {
        let said = world.must(0, command);
        assert!(said.contains("certificates: n3, n4.") && said.contains("rotate-certs"), "{said}");
    }
    for command in ["rotate-certs", "rotate-token-key"] {
        assert!(!world.must(0, command).contains("removed hosts"));
    }
}
