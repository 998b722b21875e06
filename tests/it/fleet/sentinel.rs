//! A real Redis Sentinel, which rewrites its own settings. `tests/long.sh sentinel` runs this.

use std::fs;
use std::net::TcpListener;
use std::time::Duration;

use super::health::shows;
use crate::support::command::{clean, finish};
use crate::support::fleet::{Follower, Source};
use crate::support::{Testbed, scale, site, skip};

const ROUND: Duration = Duration::from_secs(30);

/// The port of a Redis process, which is shut down when this is dropped.
struct Redis(String);

impl Redis {
    fn on_free_port() -> Self {
        Self(TcpListener::bind("127.0.0.1:0").unwrap().local_addr().unwrap().port().to_string())
    }

    fn ask(&self, words: &str) -> String {
        let mut command = clean("redis-cli");
        command.args(["-p", &self.0]).args(words.split(' '));
        finish(command, b"").text()
    }

    fn info(&self, name: &str) -> String {
        self.ask("info").lines().find(|line| line.starts_with(name)).unwrap().to_owned()
    }
}

impl Drop for Redis {
    fn drop(&mut self) {
        self.ask("shutdown nosave");
    }
}

fn from_guide(name: &str) -> String {
    let guide = fs::read_to_string("deploy/docs/FLEET.md").unwrap();
    let (_, rest) = guide.split_once(&format!("```text sentinel/{name}\n")).unwrap();
    rest.split_once("```").unwrap().0.to_owned()
}

async fn is_never_restarted(script: &str, health: &str) {
    if clean("redis-server").arg("--version").output().is_err() {
        return skip("Redis is not installed");
    }
    let hub = Testbed::clustered().node("n1", &[]).await;
    let site = site::start(&hub, "shop", &["--read", "app", "--write", "shop"]).await;
    let (source, shop) = (Source::new(&[]), Source::new(&[]));
    let (master, sentinel) = (Redis::on_free_port(), Redis::on_free_port());
    let mut command = clean("redis-server");
    command.args(["--bind", "127.0.0.1", "--port", &master.0, "--daemonize", "yes"]);
    command.args(["--pidfile", "redis.pid"]).current_dir(shop.path(""));
    finish(command, b"").expect(0);
    let localise = |text: &str| {
        text.replace(" 26379", &format!(" {}", sentinel.0))
            .replace(" 6379 ", &format!(" {} ", master.0))
            .replace("/var/lib/sentinel", &shop.path("copy"))
    };
    let settings = localise(&from_guide("sentinel.conf"));
    source.write("sentinel.conf", &settings);
    source.write("reload.sh", localise(script));
    let follow = || Follower::start(&site, shop.path("out"), &["--reload", "sh reload.sh"]);
    let mut follower = follow();
    source.apply(&hub, &["--wait", "5m"]).expect(0);

    let process = sentinel.info("run_id");
    for round in 1..=2 * scale() {
        assert_eq!(sentinel.ask(&format!("sentinel set tills parallel-syncs {round}")), "OK\n");
        if round % 2 == 0 {
            drop(follower);
            follower = follow();
        }
        tokio::time::sleep(ROUND).await;
        assert_eq!(sentinel.info("run_id"), process, "{}", follower.log());
        source.apply(&hub, &["--wait", "5m"]).expect(0);
        shows(&hub, "shop", health, "").await;
    }
    let facts = ["redis_version", "uptime_in_seconds", "master0"].map(|name| sentinel.info(name));
    println!("no restart, and the health is {health}: {}", facts.join(" "));

    source.write("sentinel.conf", settings.replace("tills", "orders"));
    source.apply(&hub, &["--wait", "5m"]).expect(0);
    assert!(sentinel.info("master0").contains("name=orders"));
}

#[tokio::test]
#[ignore = "slow"]
async fn on_a_copy_as_in_the_guide() {
    is_never_restarted(&from_guide("reload.sh"), "good").await;
}

#[tokio::test]
#[ignore = "slow"]
async fn on_the_followers_own_file() {
    let script =
        from_guide("reload.sh").replace("redis-server /var/lib/sentinel/", "redis-server ");
    is_never_restarted(&script, "warning").await;
}
