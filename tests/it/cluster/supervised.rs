//! Notifications to the service manager.

use std::os::unix::net::UnixDatagram;

use crate::support::node::Surroundings;
use crate::support::{SOON, Testbed, ensure, eventually};

#[tokio::test]
#[ignore = "slow"]
async fn the_service_manager_learns_what_the_node_does() {
    let testbed = Testbed::alone();
    let (path, mut place) = (testbed.file("notify"), testbed.place("n1", &[]));
    std::fs::create_dir_all(testbed.file("")).expect("a directory");
    let socket = UnixDatagram::bind(&path).expect("a socket");
    socket.set_nonblocking(true).expect("an option");
    let environment = [("NOTIFY_SOCKET", path.as_str()), ("WATCHDOG_USEC", "200000")];
    let environment = environment.map(|(name, value)| (name.to_owned(), value.to_owned())).to_vec();
    place.surround(Surroundings { environment, ..Surroundings::default() });
    let mut node = place.start().await;
    let mut heard = String::new();
    let mut hears = async |words: &str, times: usize| {
        eventually(SOON, words, async || {
            let mut message = [0; 4096];
            while let Ok(length) = socket.recv(&mut message) {
                heard += &String::from_utf8_lossy(&message[..length]);
                heard.push('\n');
            }
            ensure(heard.matches(words).count() >= times, || heard.clone())
        })
        .await;
    };
    hears("READY=1", 1).await;
    hears("STATUS=serving", 1).await;
    hears("WATCHDOG=1", 4).await;
    node.signal("HUP");
    hears("RELOADING=1", 1).await;
    hears("READY=1", 2).await;
    node.stop().await;
    hears("STOPPING=1", 1).await;
}
