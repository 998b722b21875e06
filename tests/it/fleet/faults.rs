//! Applies under cuts, slow links, `kill -9` and power loss. `tests/long.sh rollouts` scales them up.

use std::fs;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use kvs_runtime::clock::Clock;
use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};
use tokio::time::sleep;

use crate::crash::ext4::Ext4;
use crate::support::client::{noise, text};
use crate::support::command::on;
use crate::support::fleet::{Files, Follower, Source, read_files};
use crate::support::relay::{Link, Relay};
use crate::support::{Node, SOON, Testbed, ensure, eventually, scale, site, skip};

/// Changes, adds and removes files. The last one is too large for a push.
fn change(source: &Source, round: usize, rng: &mut StdRng) {
    source.write("version", round.to_string());
    for number in 0..=60 {
        let name = format!("{}/{number}", number % 3);
        match rng.random_range(0..6) {
            0 => drop(fs::remove_file(source.path(&name))),
            1 | 2 => {
                source.write(&name, noise(if number == 60 { 20_000 } else { 300 }, rng.random()))
            }
            _ => {}
        }
    }
}

/// The check refuses versions that end in 3, and the reload those that end in 7.
fn follow(site: &Node) -> Follower {
    let reload = "sleep 0.05; ! grep 7$ version && touch ../../ran-$(cat version)";
    Follower::start(
        site,
        site.place.dir.join("files"),
        &["--check", "! grep 3$ version", "--reload", reload],
    )
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn no_shop_has_a_mixture_or_is_counted_too_early() {
    let seed = std::env::var("KVS_CHAOS_SEED").map_or(1, |it| it.parse().unwrap());
    let mut rng = StdRng::seed_from_u64(seed);
    let mut cluster = Testbed::clustered().cluster(2).await;
    let (mut shops, mut links) = (Vec::new(), Vec::new());
    for number in 0..3 {
        let hub = &cluster.nodes[number % 2];
        links.push(Relay::to(hub.peer.unwrap()).await);
        let (name, address) = (number.to_string(), links[number].address.to_string());
        let site =
            site::start(hub, &name, &["--read", "app", "--write", &name, "--hub", &address]).await;
        shops.push((follow(&site), site));
    }
    let dirs: Vec<_> = shops.iter().map(|(_, site)| site.place.dir.join("files")).collect();
    let allowed = Arc::new(Mutex::new(Vec::<Files>::new()));
    let (known, watched) = (Arc::downgrade(&allowed), dirs.clone());
    let auditor = std::thread::spawn(move || {
        let mut looks = 0;
        while let Some(known) = known.upgrade() {
            for files in watched.iter().filter_map(|dir| read_files(&dir.join("current"))) {
                assert!(known.lock().unwrap().contains(&files), "seed {seed}: {:?}", files.keys());
                looks += 1;
            }
            std::thread::sleep(Duration::from_millis(20));
        }
        looks
    });

    let source = Source::new(&[]);
    let mut counted = 0;
    for round in 1..=10 * scale() {
        change(&source, round, &mut rng);
        if round % 10 != 3 {
            allowed.lock().unwrap().push(source.files());
        }
        source.apply(&cluster.nodes[0], &["--label", &round.to_string()]).expect(0);
        sleep(Duration::from_millis(rng.random_range(0..300))).await;
        let at = rng.random_range(0..3);
        match rng.random_range(0..10) {
            0 => links[at].set_open(false),
            1 | 2 => links[at].set(Link {
                bytes_per_second: Some(32_000),
                loss: 0.05,
                ..Link::default()
            }),
            3 => cluster.replace(at % 2, Node::kill_and_restart).await,
            kind @ 4..=7 => {
                let (follower, mut site) = shops.remove(at);
                if kind == 4 {
                    site = site.kill_and_restart().await;
                }
                drop(follower);
                shops.insert(at, (follow(&site), site));
            }
            _ => links.iter().for_each(|link| link.set_open(true)),
        }
        for look in 0..rng.random_range(1..10) {
            let rollout = cluster.nodes[look % 2].client.get("/rollout/app").await.json();
            for site in rollout["sites"]
                .as_array()
                .into_iter()
                .flatten()
                .filter(|it| it["state"] == "running")
            {
                let dir = &dirs[text(&site["name"]).parse::<usize>().unwrap()];
                let proof = dir.join(format!("ran-{}", text(&rollout["manifest"]["label"])));
                assert!(proof.exists(), "seed {seed}: {rollout}");
                counted += 1;
            }
            // Until the end, a shop's only fault is a version that it refuses.
            let sites = cluster.nodes[look % 2].client.get("/sites").await.json();
            for site in sites["sites"].as_array().into_iter().flatten() {
                let mut problems = site["problems"].as_array().into_iter().flatten();
                assert!(problems.all(|it| text(it).contains("has failed")), "seed {seed}: {site}");
            }
            sleep(Duration::from_millis(100)).await;
        }
        if round % 10 == 0 {
            for link in &links {
                link.set_open(true);
            }
            on(&cluster.nodes[0], &["rollout", "app", "--wait", "3m"]).expect(0);
            assert!(
                dirs.iter().all(|dir| read_files(&dir.join("current")) == Some(source.files()))
            );
        }
    }
    drop(allowed);
    let looks = auditor.join().unwrap();
    println!("seed {seed}: {looks} directories were whole, and {counted} counts were true");

    // These faults last: one follower dies, and another shop loses a file.
    let dead = rng.random_range(0..3);
    let (follower, _site) = shops.remove(dead);
    drop(follower);
    let spoilt = dirs[(dead + 1) % 3].join("current");
    fs::remove_file(spoilt.join("version")).unwrap();
    for node in &cluster.nodes {
        eventually(
            SOON,
            "the office sees the dead follower, the edit, and nothing else",
            async || {
                let sites = node.client.get("/sites").await.json();
                let unwell =
                    sites["sites"].as_array().unwrap().iter().filter(|it| it["health"] != "good");
                let found: Vec<_> =
                    unwell.map(|it| text(&it["name"]) + " " + &text(&it["health"])).collect();
                let expected = [format!("{dead} failing"), format!("{} warning", (dead + 1) % 3)];
                ensure(found == expected, || sites.to_string())
            },
        )
        .await;
    }
    let edited = ((dead + 1) % 3).to_string();
    source.apply(&cluster.nodes[0], &["--restore", "--wait", "3m", "--site", &edited]).expect(0);
    assert!(read_files(&spoilt) == Some(source.files()));
}

#[tokio::test]
#[ignore = "slow"]
async fn a_power_cut_leaves_a_whole_version() {
    let node = Testbed::alone().node("n1", &[]).await;
    let disk = match Ext4::new(&node.place.dir) {
        Ok(disk) => disk,
        Err(reason) => return skip(&format!("cannot mount an ext4: {reason}")),
    };
    let mut rng = Clock::system().rng();
    let source = Source::new(&[]);
    let dir = disk.root.join("out");
    let mut old = None;
    for round in 0..2 * scale() {
        change(&source, round, &mut rng);
        source.apply(&node, &[]).expect(0);
        let follower = Follower::start(&node, &dir, &["--reload", "sleep 0.05"]);
        if round % 2 == 0 {
            sleep(Duration::from_millis(rng.random_range(0..200))).await;
        } else {
            follower.has(&source.files()).await;
        }
        drop(follower);
        disk.lose_power().await;
        let found = read_files(&dir.join("current"));
        assert!(found == old || found == Some(source.files()), "round {round}");

        on(&node, &["follow", "app", dir.to_str().unwrap(), "--once"]).expect(0);
        disk.lose_power().await;
        old = read_files(&dir.join("current"));
        assert!(old == Some(source.files()), "round {round}: a reported version is gone");
    }
}
