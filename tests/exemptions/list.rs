//! Every exemption, beside the sentence that it stands for and the page in `deploy/docs` that has it.
//!
//! An exemption may hide 2% of a check's cases. One that is marked `provoked` may hide 10%, because
//! the runs are built to meet its fault all the time, for example by destroying most sites' disks.

macro_rules! exemptions {
    (@percent) => { 2 };
    (@percent provoked) => { 10 };
    ($($name:ident $(($mark:ident))?: $guide:literal, $sentence:literal;)*) => {
        #[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
        pub enum Exemption {
            $(#[doc = $sentence] $name,)*
        }

        impl Exemption {
            pub(crate) fn percent_max(self) -> u64 {
                match self {
                    $(Self::$name => exemptions!(@percent $($mark)?),)*
                }
            }
        }

        #[test]
        fn every_exemption_quotes_its_guide() {
            $(
                let guide = include_str!(concat!("../../deploy/docs/", $guide));
                assert!(guide.contains($sentence), "{:?} has lost its sentence", Exemption::$name);
            )*
        }
    };
}

exemptions! {
    // Disks

    UnreplicatedWrite: "PROMISES.md",
        "A new write is on only one disk until it has been replicated, and is lost if that disk is \
         destroyed first.";
    LostCopy: "PROMISES.md", "The count is also too high if a disk has since lost the write";
    LostDelete(provoked): "PROMISES.md",
        "A delete is undone if its node loses its disk before syncing, or if every node that knew \
         of it loses records";
    LostByMembers(provoked): "PROMISES.md",
        "On a site, the label means that the members have lost the value.";
    LostReport(provoked): "PROMISES.md", "While a member's disk is intact, each write that the member";
    Damage(provoked): "PROMISES.md",
        "A repair loses unreadable records, and the writes after a damaged spot in the write-ahead \
         log, unless a peer has them. It also drops unreadable history";

    // Deletes

    ForgottenMember: "PROMISES.md",
        "The writer is a member that you have removed, or that has been away for longer than \
         `gossip.forget_after`";
    ChangedScope: "PROMISES.md",
        "The writer is a site that you have removed and added again, or that has lost the prefix \
         and got it back.";
    ShortOfRoom: "PROMISES.md", "Tombstones exceed `storage.dead_bytes_max` or a site's quota";
    GoneTombstone: "PROMISES.md",
        "Once a tombstone has gone, a node can show an older value until its next sync session";
    OverwrittenOnSite: "PROMISES.md",
        "A value that a site has overwritten can also reappear then, or after the site's disk is \
         rolled back.";

    // Transactions, and the order of a site's writes

    SplitBacklog: "PROMISES.md",
        "A backlog that cannot get through in one piece is stored in several.";
    ForbiddenWrite(provoked): "PROMISES.md", "the site scope forbids some of a site's writes";
    BeatenWrite: "PROMISES.md",
        "another node has overwritten or deleted one of a site's writes, and the site's hub has \
         neither version";
    LateOlderValue: "PROMISES.md",
        "a tombstone [has gone](#deletes), and a member has not yet heard of the older value";
    TornByDisk(provoked): "PROMISES.md", "a disk is damaged, restored or rolled back";

    // Retries and swaps

    ForgottenRequest: "PROMISES.md",
        "By default, this covers about the last 650,000 such writes \
         (`limits.idempotency_bytes_max`).";
    RetryElsewhere: "PROMISES.md", "A retry on another node can write a second time.";
    UnmarkedRetry: "PROMISES.md",
        "Without it, another node can overlook the first attempt, or give a second version the \
         same uuid, so that a swap succeeds against each.";
    EqualTimestamps: "SWAP.md",
        "If one such version replaces the other, the node refuses a swap by timestamp alone";

    // The members' clocks

    ExpiredByWrongClock: "PROMISES.md",
        "There is no report if the losing value has expired, or in some cases of a wrong clock";
    RestartWithFastClock: "PROMISES.md",
        "If it restarts or reopens its storage first, it no longer knows how fast its clock was.";
    SlowClock: "PROMISES.md",
        "When you correct a slow clock, its writes keep their early timestamps, and can lose to \
         older writes.";
    SharedClockError(provoked): "PROMISES.md", "kvs cannot detect an error that the nodes share";
    SoleVoterClock: "PROMISES.md", "With only one voter, a wrong clock can also shorten it.";
    ShortLockDelay: "CONSUL.md",
        "can be cut short if the clocks of most voters jump ahead by a minute or more";

    // Voters and duplicates

    Recovery: "PROMISES.md", "They can be lost if you reset the quorum";
    OldVoters: "KNOWN-ISSUES.md",
        "If the old voters go on working after `kvs quorum recover`, and return later, one of \
         their deletes can [hide a strong key]";
    SlowVoters(provoked): "MONITORING.md", "It sends them no request, so it passes if they are merely slow.";
    DuplicateFirst: "PROMISES.md",
        "If the duplicate meets a member that has no connection to the original, both can be \
         rejected, and exit.";

    // The writes of sites

    UnsentWrite(provoked): "SITE-PROMISES.md",
        "A write is lost if the site loses its disk before a hub has the write.";
    LeftScope: "SITE-PROMISES.md",
        "A delivered write that loses a conflict is not reported if its key first leaves the site \
         scope.";
    UnheldTombstone: "SITE-PROMISES.md",
        "Nor is it if the key is deleted and its tombstone is [not held]";
    ClonedSite: "SITE-PROMISES.md",
        "Any write that has not reached every member can be discarded, and deleted values can \
         reappear. If the members lose data too, there may be no report.";
    ForgottenStart: "SITE-PROMISES.md",
        "You roll back the disk of a site that has no working clock, or that starts more than once \
         in a minute. Its offline writes may be reported instead of delivered.";
    AbsentHub: "SITE-PROMISES.md",
        "The only member that has a write stays offline for longer than `gossip.forget_after`, and \
         the site loses its own copy.";
    EarlyClaim: "KNOWN-ISSUES.md",
        "a key that the backlog overwrites can be absent on the members until its new value arrives";
    AbandonedWrite: "SITES.md", "pass `--accept-loss`, which turns them into lost-write reports";

    // Logs

    AcceptedLoss(provoked): "SITE-PROMISES.md", "The exceptions are a loss that you have accepted";
    ErasedByRollback(provoked): "SITE-PROMISES.md",
        "unsent writes that a rollback of a site's disk has erased";
    FirstRuns: "LOG.md",
        "The gap before a writer's first delivered entry may leave out whole earlier runs.";
    FirstComputer: "LOG.md",
        "The gap also comes if the old computer was retired without a loss, but not if none of its \
         entries has arrived.";
    SlowNewRun: "LOG.md",
        "If a new or rolled-back disk starts with a slow clock, its entries can overtake those of \
         the old disk.";
    RestoredEntry: "LOG.md",
        "A node that was rolled back, or [missed the tombstone](PROMISES.md#deletes), may report \
         an acknowledged entry as a lost write.";

    // A site's time

    SetWhileStopped: "SITE-PROMISES.md",
        "A value can expire early without a report if the clock is set forward while kvs is \
         stopped.";
    SwitchedOff(provoked): "SITE-PROMISES.md",
        "Values and tokens can expire late on a site that was switched off or paused.";
    SetAhead: "SITE-PROMISES.md",
        "If an offline site's clock is set ahead, values and tokens expire early";
    SetBack: "SITE-PROMISES.md",
        "Setting an offline site's clock back can revive expired tokens and values.";
    FalseReport: "SITE-PROMISES.md",
        "A value that had its full TTL can be reported as `unknown`";
    UnsureHub: "SITE-PROMISES.md",
        "A hub that is unsure of its own clock refuses sites whose clocks disagree with it";
}
