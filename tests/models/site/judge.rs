//! The promises that must hold once everything has healed, and their exact exceptions.

use kvs_exemptions::{self as exemptions, Exemption, Verdict};

use crate::Setting::{All, Away, Behind, Cloned, NoClock, Outages, Scopes, Thief, Withdrawn};
use crate::world::{CAP, KEYS, MEMBERS, Record, SCOPES, THIEF, VAN, World};

/// A set of indexes into [`Ledger::writes`].
pub type Writes = u64;

pub fn one(id: usize) -> Writes {
    1 << id
}

pub struct Write {
    pub key: usize,
    pub record: Record,
    /// The writes to this key that its node had seen.
    pub saw: Writes,
}

/// What has happened. No rule depends on it.
#[derive(Default)]
pub struct Ledger {
    pub writes: Vec<Write>,
    pub reported: Writes,
    /// After the loss of a disk, neither a member nor their own site had them.
    pub destroyed: Writes,
    /// A site dropped them because their key left its scope.
    pub out_of_sight: Writes,
    /// A site dropped them without a report, because a hub had acknowledged them.
    pub consumed: Writes,
    /// A site dropped them although its hub had never seen them.
    pub undone: Writes,
    /// They got a new dot because a copy of their site's disk had claimed the old one.
    pub renumbered: Writes,
    /// A member removed the key's record without a successor.
    pub vanished: [bool; KEYS],
    /// A write's acknowledgement was lost, and the site claimed it at a hub that never got it.
    pub claimed_early: [bool; KEYS],
    /// An operator has turned a write to the key into a report.
    pub given_up: [bool; KEYS],
    pub is_scope_undone: bool,
    /// The most runs that a member ever had for one site.
    pub runs_max: usize,
}

impl Ledger {
    pub fn select(&self, is_wanted: impl Fn(&Write) -> bool) -> Writes {
        self.writes.iter().filter(|it| is_wanted(it)).fold(0, |all, it| all | one(it.record.id))
    }
}

pub fn judge(world: &World) -> Verdict {
    let ledger = &world.ledger;
    let mut exception = None;
    for key in (0..KEYS).filter(|key| world.setting != Thief || !SCOPES[1].writes(*key)) {
        exception = exception.or(judge_key(world, key)?);
    }
    // Each member can fill the cap by itself, and a push has two dots.
    if ledger.runs_max > MEMBERS * (CAP + 1) {
        return Err("a site's runs exceed their bound");
    }
    if world.runs(0, VAN) > 1 {
        return Err("a site's runs do not collapse into one");
    }
    if ledger.undone & !ledger.reported != 0 {
        return Err("a site silently erased a value that the members lack");
    }
    if ledger.is_scope_undone {
        return Err("a hub that is behind took keys away");
    }
    Ok(exception)
}

fn judge_key(world: &World, key: usize) -> Verdict {
    let (ledger, setting, left) = (&world.ledger, world.setting, world.nodes[0].held[key]);
    let mut holders = (0..world.running).filter(|n| world.nodes[*n].scope.reads(key));
    if holders.any(|n| world.nodes[n].held[key] != left) {
        return Err("copies differ");
    }
    let is_forged = |it: Record| it.origin == THIEF && !SCOPES[1].writes(key);
    if left.is_some_and(is_forged) {
        return Err("a site wrote outside its scope");
    }
    let writes = ledger.writes.iter().filter(|it| it.key == key && !is_forged(it.record));
    let live =
        |record: Option<Record>| record.filter(|it| !it.is_tombstone).map_or(0, |it| one(it.id));
    let given_up = (Exemption::AbandonedWrite, ledger.given_up[key]);

    // Deleted stays deleted, as long as one member that knew of it has kept its disk.
    let replaced = writes.clone().fold(0, |all, it| all | it.saw);
    let is_calm = matches!(setting, Scopes | Thief | Behind | Withdrawn);
    let is_gone = live(left) & world.nodes[0].gone != 0;
    let is_back = is_gone || (is_calm || setting == Away) && live(left) & replaced != 0;
    let reasons = [
        given_up,
        (Exemption::ClonedSite, is_gone && !is_calm && live(left) & ledger.renumbered != 0),
        (Exemption::OverwrittenOnSite, !is_gone && setting == Away),
    ];
    let mut exception =
        exemptions::judge("a replaced or deleted value is back", !is_back, reasons)?;
    let greatest = writes.clone().map(|it| it.record).max_by_key(|it| it.version());
    if setting == Outages && live(left) & !live(greatest) != 0 {
        return Err("an older write has undone a delete");
    }

    // A floor can cover a write that neither the site nor any listed member has.
    let lost = live(greatest) & !live(left);
    let is_reported = lost & ledger.reported != 0;
    let reasons = [
        given_up,
        (Exemption::UnsentWrite, lost & ledger.destroyed != 0),
        (Exemption::AbsentHub, setting == Away && lost & ledger.out_of_sight != 0 && is_reported),
        (Exemption::ForgottenStart, setting == NoClock && is_reported),
        (Exemption::ClonedSite, setting == Cloned && is_reported || setting == All),
    ];
    exception = exception.or(exemptions::judge("the greatest write is lost", lost == 0, reasons)?);

    let explained = replaced | live(left) | ledger.reported;
    for write in writes.map(|it| live(Some(it.record))).filter(|_| is_calm || setting == Away) {
        let reasons = [given_up, (Exemption::UnheldTombstone, write & ledger.consumed != 0)];
        exemptions::judge("a write is lost in silence", write & !explained == 0, reasons)?;
    }
    if setting == Behind {
        let (breach, is_early) =
            ("a key that nobody deleted has vanished", ledger.claimed_early[key]);
        let reasons = [(Exemption::EarlyClaim, is_early)];
        exception = exception.or(exemptions::judge(breach, !ledger.vanished[key], reasons)?);
    }
    Ok(exception)
}
