//! Notifications to the service manager.

use std::os::unix::net::UnixDatagram;

use crate::support::node::{Place, Surroundings};
use crate::support::relay::free_port;
use crate::support::{SOON, Testbed, ensure, eventually};

/// The socket on which systemd would listen, and all that has arrived there.
struct Manager {
    socket: UnixDatagram,
    heard: String,
}

impl Manager {
    fn of(place: &mut Place) -> Self {
        let path = place.dir.join("notify").display().to_string();
        let socket = UnixDatagram::bind(&path).expect("a socket");
        socket.set_nonblocking(true).expect("an option");
        let environment = [("NOTIFY_SOCKET", path.as_str()), ("WATCHDOG_USEC", "200000")];
        let environment = environment.map(|(name, it)| (name.to_owned(), it.to_owned())).to_vec();
        place.surround(Surroundings { environment, stays_behind: true, ..Surroundings::default() });
        Self { socket, heard: String::new() }
    }

    async fn hears(&mut self, words: &str, times: usize) {
        eventually(SOON, words, async || {
            let mut message = [0; 4096];
            while let Ok(length) = self.socket.recv(&mut message) {
                self.heard += &String::from_utf8_lossy(&message[..length]);
                self.heard.push('\n');
            }
            ensure(self.heard.matches(words).count() >= times, || self.heard.clone())
        })
        .await;
    }
}

#[tokio::test]
#[ignore = "slow"]
async fn the_service_manager_learns_what_the_node_does() {
    let mut place = Testbed::alone().place("n1", &[]);
    let mut manager = Manager::of(&mut place);
    let mut node = place.start().await;
    manager.hears("READY=1", 1).await;
    manager.hears("STATUS=serving", 1).await;
    manager.hears("WATCHDOG=1", 4).await;
    node.signal("HUP");
    manager.hears("RELOADING=1", 1).await;
    manager.hears("READY=1", 2).await;
    tokio::join!(node.stop(), manager.hears("STOPPING=1", 1));
}

#[tokio::test]
#[ignore = "slow"]
async fn a_restarted_member_is_ready_only_once_it_has_caught_up() {
    let cluster = Testbed::clustered().cluster(2).await;
    let [mut n1, mut n2] = <[_; 2]>::try_from(cluster.nodes).ok().expect("two nodes");
    n1.stop().await;
    n2.client.put("/kv/a", "new").await.expect(201);
    n2.stop().await;
    // It waits six minutes for n2.
    n1.place.set("sync.catch_up_wait", "1h");
    let mut manager = Manager::of(&mut n1.place);
    let n1 = n1.restart().await;
    // A reload usually ends with the same message.
    n1.signal("HUP");
    n1.logs(&["SIGHUP"]).await;
    manager.hears("STATUS=catching up", 15).await;
    assert!(!manager.heard.contains("READY=1"), "{}", manager.heard);
    let (_n2, ()) = tokio::join!(n2.restart(), manager.hears("READY=1", 1));
    assert_eq!(n1.client.get("/kv/a").await.expect(200).text(), "new");
}

/// The initial sync has no time limit, so it would block the boot and `systemctl start`.
#[tokio::test]
#[ignore = "slow"]
async fn the_initial_sync_does_not_delay_the_start() {
    let mut place = Testbed::clustered().place("n1", &[]);
    place.set("gossip.seeds", vec![free_port().to_string()]);
    let mut manager = Manager::of(&mut place);
    let _node = place.start().await;
    manager.hears("READY=1", 1).await;
    manager.hears("STATUS=waiting for the initial sync", 1).await;
}
