//! Sends the transactions that are too large for the ordered queue. Each is a unit of its own.

use super::connection::{Connection, Requests};
use super::unit::{SentUnit, send_staged};
use crate::lanes::Lane;
use crate::site::LinkError;
use kvs_core::proto::site::Slot;

/// Sends the transactions of one lane.
pub(super) async fn run_sender(connection: &Connection, lane: Lane) -> Result<!, LinkError> {
    let site = connection.site.store().site();
    let mut requests = Requests::new(connection);
    let slot = match lane {
        Lane::Medium => Slot::Medium,
        Lane::Large => Slot::Large,
    };
    loop {
        connection.wait_until(|work| !work.large_txns[lane].is_empty()).await;
        let next =
            connection.work().large_txns[lane].first_key_value().map(|(at, it)| (*at, it.clone()));
        let Some((first, writes)) = next else { continue };
        let is_due = site.is_unsent(first) || !connection.work().seen.contains(first);
        if is_due && let Some(unit) = site.read_txn(writes).await? {
            let sent = SentUnit::of(&unit);
            let response = send_staged(&mut requests, slot, unit, false).await?;
            if let Err(why) = connection.on_answer(sent, response).await? {
                connection.work().on_not_stored(&why.into());
            }
        } else if is_due {
            connection.work().pacer.write_moved();
        }
        connection.update_work(|work| work.large_txns[lane].remove(&first));
    }
}
