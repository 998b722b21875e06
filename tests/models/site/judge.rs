//! The promises that must hold once everything has healed.

use crate::Setting;
use crate::world::{KEYS, MEMBERS, NODES, Record, SCOPES, THIEF, World, Write, one};

pub type Verdict = Result<(), &'static str>;

pub fn judge(world: &World) -> Verdict {
    if world.setting == Setting::Behind && world.has_vanished {
        return Err("a key that nobody deleted has vanished");
    }
    let is_judged = |key: &usize| world.setting != Setting::Thief || !SCOPES[1].writes(*key);
    (0..KEYS).filter(is_judged).try_for_each(|key| judge_key(world, key))
}

fn judge_key(world: &World, key: usize) -> Verdict {
    let left = world.nodes[0].held[key];
    let mut holders = (0..NODES).filter(|n| *n < MEMBERS || world.nodes[*n].scope.reads(key));
    if holders.any(|n| world.nodes[n].held[key] != left) {
        return Err("copies differ");
    }
    if world.setting == Setting::Restore {
        return Ok(());
    }
    let is_forged = |it: Record| it.origin == THIEF && !SCOPES[1].writes(key);
    if left.is_some_and(is_forged) {
        return Err("a site wrote outside its scope");
    }

    let void = world.cancelled & !world.arrived;
    let counts = |it: &&Write| !is_forged(it.record) && void & one(it.record.dot) == 0;
    let writes = world.writes.iter().filter(|it| it.key == key).filter(counts);
    let replaced = writes.clone().fold(0, |dots, it| dots | it.saw);
    let may_return = matches!(world.setting, Setting::Apart | Setting::SetBack);
    if !may_return && left.is_some_and(|it| !it.is_tombstone && replaced & one(it.dot) != 0) {
        return Err("a replaced or deleted value is back");
    }
    let mut last = writes.map(|it| it.record).filter(|it| replaced & one(it.dot) == 0);
    let best = last.clone().max_by_key(|it| it.version()).filter(|it| !it.is_tombstone);
    if left.map(Record::version) < best.map(Record::version) {
        return Err("the greatest write is lost");
    }

    // A write that its site has overwritten needs no report, even if the new one was refused.
    let known = world.writes.iter().fold(world.reported, |dots, it| dots | it.saw);
    let is_silent = |it: Record| !it.is_tombstone && left != Some(it) && known & one(it.dot) == 0;
    let can_report = world.setting != Setting::SetBack && world.out_of_sight & 1 << key == 0;
    if can_report && last.any(is_silent) {
        return Err("a write is lost in silence");
    }
    Ok(())
}
