//! Schedules that random faults seldom find.

use axum::http::Request;
use rand::SeedableRng;
use rand::rngs::StdRng;

use super::checker::{Checker, is_entry};
use super::clients::Client;
use super::{Chain, PREFIX};
use crate::plan::Plan;
use crate::regressions;
use crate::sites::SECOND;
use crate::sites::fleet::Fleet;
use crate::world::in_virtual_time;

const HUB: usize = 0;
const SITE: usize = 1;

#[test]
fn an_entry_is_not_reported_if_it_was_consumed_before_its_site_heard_that_it_had_arrived() {
    in_virtual_time(1, async {
        let mut rng = StdRng::seed_from_u64(1);
        let plan = Plan { founders: 1, ..regressions::plan(4, []) };
        let mut chain = Chain::open(plan, &mut rng).await;
        chain.find_apis();
        chain.fleet.pass(5 * SECOND).await;
        let is_on_hub = |fleet: &Fleet| {
            fleet.audit.held(HUB).any(|(key, held)| is_entry(key) && held.is_some())
        };
        chain.fleet.network().cut([(HUB, SITE)].into());
        let head = Request::post(format!("/log/{PREFIX}")).header("content-type", "text/plain");
        chain.office.send(SITE, head, "sold".to_owned()).await.expect("it is up");
        chain.fleet.until("the entry has arrived", is_on_hub).await;
        assert_eq!(chain.fleet.sites[&SITE].up.store.site().unsent(), 1);
        chain.fleet.kill(SITE);
        chain.clients.spawn(Client { office: chain.office.clone(), rng }.consume(SECOND, "1s"));
        chain.fleet.pass(30 * chain.fleet.plan.tombstones_kept).await;
        chain.close().await;
        let counts = Checker::new(1, false).check(&chain.office.history.take());
        assert_eq!(counts.expect("no promise is broken")["entries consumed"], 1);
    });
}
