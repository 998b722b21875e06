//! The promises that must hold once everything has healed.

use crate::Setting;
use crate::clocks::DRIFT;
use crate::world::{Content, KEYS, World, has};

pub type Verdict = Result<(), &'static str>;

pub fn judge(world: &World) -> Verdict {
    (0..KEYS).try_for_each(|key| judge_key(world, key))?;
    if world.has_gone_back && world.setting != Setting::Disks {
        return Err("a node has shown a write that it knew to be gone");
    }
    Ok(())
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
        && !has(world.destroyed, greatest.dot)
        && left != Some(greatest)
    {
        return Err("the greatest write is lost");
    }
    if world.setting == Setting::Disks {
        return Ok(());
    }

    if left.is_some_and(|it| it.content != Content::Tombstone && has(replaced, it.dot)) {
        return Err("a replaced or deleted value is back");
    }
    // Clocks that are wrong together keep their timestamps, and may take a losing value for
    // expired.
    let may_share_error = world.setting == Setting::ManyClocks;
    let mut losers = last.filter(|it| left != Some(*it) && !has(world.reported, it.dot));
    if losers.any(|it| it.is_live(if may_share_error { i64::MAX } else { soon })) {
        return Err("a write is lost in silence");
    }
    if let Some(left) = left
        && !may_share_error
        && !has(world.undatable, left.dot)
        && left.timestamp > world.writes[left.dot].made_at + 2 * DRIFT
    {
        return Err("a write keeps a date that beats later writes");
    }
    Ok(())
}
