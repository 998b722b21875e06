//! The promises that must hold once everything has healed.

use kvs_exemptions::{self as exemptions, Exemption};

use crate::Setting;
use crate::clocks::DRIFT;
use crate::world::{Content, KEYS, World, has};

pub type Verdict = Result<(), &'static str>;

pub fn judge(world: &World) -> Verdict {
    (0..KEYS).try_for_each(|key| judge_key(world, key))?;
    let breach = "a node has shown a write that it knew to be gone";
    let lost_disk = [(Exemption::LostDelete, world.setting == Setting::Disks)];
    exemptions::judge(breach, !world.has_gone_back, lost_disk).map(drop)
}

fn judge_key(world: &World, key: usize) -> Verdict {
    let left = world.nodes[0].held[key];
    if world.nodes.iter().any(|node| node.held[key] != left) {
        return Err("copies differ");
    }
    let writes = world.writes.iter().filter(|it| it.key == key);
    let replaced = writes.clone().fold(0, |dots, it| dots | it.saw);
    let last = writes.map(|it| it.record).filter(|it| !has(replaced, it.dot));
    let soon = world.time + DRIFT;
    if let Some(greatest) = last.clone().max_by_key(|it| it.version())
        && greatest.is_live(soon)
    {
        let destroyed = [(Exemption::UnreplicatedWrite, has(world.destroyed, greatest.dot))];
        exemptions::judge("the greatest write is lost", left == Some(greatest), destroyed)?;
    }

    let has_lost_disks = world.setting == Setting::Disks;
    let is_back = left.is_some_and(|it| it.content != Content::Tombstone && has(replaced, it.dot));
    let lost_disk = [(Exemption::LostDelete, has_lost_disks)];
    exemptions::judge("a replaced or deleted value is back", !is_back, lost_disk)?;
    // Clocks that are wrong together keep their timestamps, and may take a losing value for
    // expired.
    let may_share_error = world.setting == Setting::ManyClocks;
    for write in last.filter(|it| it.is_live(soon)) {
        let is_safe = left == Some(write) || has(world.reported, write.dot);
        let reasons = [
            (Exemption::LostReport, has_lost_disks),
            (Exemption::ExpiredByWrongClock, may_share_error && !write.is_live(i64::MAX)),
        ];
        exemptions::judge("a write is lost in silence", is_safe, reasons)?;
    }
    let Some(left) = left else { return Ok(()) };
    let is_timely = left.timestamp <= world.writes[left.dot].made_at + 2 * DRIFT;
    let reasons = [
        (Exemption::RestartWithFastClock, has(world.undatable, left.dot)),
        (Exemption::SharedClockError, may_share_error),
    ];
    exemptions::judge("a write keeps a date that beats later writes", is_timely, reasons).map(drop)
}
