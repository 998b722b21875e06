//! Sites in the product's sense: nodes that start from a join string.

use super::command::on;
use super::node::{Node, Place};
use super::wait::{SOON, ensure, eventually};

/// Runs `kvs site add NAME OPTIONS` on `member`, and returns the join string.
pub fn add(member: &Node, name: &str, options: &[&str]) -> String {
    on(member, &[&["site", "add", name], options].concat()).expect(0).text().trim().to_owned()
}

/// Runs `kvs site rekey NAME` on `member`, and configures `site` with the new join string.
pub fn rekey(member: &Node, name: &str, site: &mut Place) {
    site.join = Some(on(member, &["site", "rekey", name]).expect(0).text().trim().to_owned());
}

/// Configures a site with an empty directory. Starting it does not wait for its first session.
pub fn place(name: &str, join: &str) -> Place {
    let mut place = super::Testbed::alone().place(name, &[]);
    place.join = Some(join.to_owned());
    place
}

/// Adds a site, starts it and waits until it serves.
pub async fn start(member: &Node, name: &str, options: &[&str]) -> Node {
    let site = place(name, &add(member, name, options)).start().await;
    site.serves().await;
    site
}

/// Waits until a site is connected and up to date, and has nothing left to send.
pub async fn settled(site: &Node) {
    eventually(SOON, &format!("{} is up to date", site.place.name), async || {
        let cluster = site.client.cluster().await;
        ensure(cluster["converged"] == true, || cluster.to_string())
    })
    .await;
}

/// Waits until a site knows that it has no hub.
pub async fn away(site: &Node) {
    eventually(SOON, &format!("{} is away", site.place.name), async || {
        let cluster = site.client.cluster().await;
        ensure(cluster["site"]["connected"] == false, || cluster.to_string())
    })
    .await;
}
