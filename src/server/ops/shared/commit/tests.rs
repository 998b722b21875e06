//! Hands each kind of write to [`Ops::commit`] directly, as if every earlier check were missing.

use super::*;
use crate::http::tests::rig;
use crate::ops::shared::access::Bounds;
use kvs_core::model::{Condition, Expected, SiteNumber, SiteScope};
use kvs_store::testing::{expecting, key, put};
use kvs_store::{Change, Operation, Txn};

async fn passes<T: Send + 'static>(ops: &Arc<Ops>, caller: &Caller, write: impl Commit<T>) -> bool {
    let before = ops.store().fingerprint();
    let Err(error) = ops.commit(caller, write, WriteOptions::default()).await else { return true };
    assert!(error.code.is_denial() && ops.store().fingerprint() == before, "{error:?}");
    false
}

/// Returns the kinds of write to `app/a` and `strong/app/a` that `caller` gets through.
async fn passing(caller: &Caller) -> Vec<&'static str> {
    let ops = &rig::hub();
    ops.store().write(put("app/a", b"kept")).await.unwrap();
    let swap = |at| expecting(put(at, b"new"), Expected::Absent);
    let delete = || vec![Operation::Write(key("app/a"), Change::Delete)];
    let compare = vec![(key("app/a"), Condition::Expect(Expected::Absent))];
    let empty =
        Txn { compare, success: Vec::new(), failure: Vec::new(), uuid: None, content_bytes_max: 0 };
    let txn_swap = Txn { success: delete(), ..empty.clone() };
    let txn_blind = Txn { compare: Vec::new(), ..txn_swap.clone() };
    let prefix = Prefix::parse("app").unwrap();
    let guard = Arc::clone(&ops.atomic_delete).lock_owned().await;
    let atomic = DeleteAtomically { prefix: prefix.clone(), tags: Tags::Any, keys_max: 9, guard };
    let (uuid, places) = (uuid::Uuid::nil(), Vec::new());
    let site = SetSite { hub: ops.node.hub.clone().unwrap(), name: "a".to_owned(), change: None };
    let local = |write| LocalWrite { write, queue: false };
    let tried = [
        ("swap", passes(ops, caller, local(swap("app/a"))).await),
        ("strong swap", passes(ops, caller, StrongWrite(swap("strong/app/a"))).await),
        ("txn swap", passes(ops, caller, txn_swap.clone()).await),
        (
            "answered txn swap",
            passes(ops, caller, AnsweredTxn(txn_swap, crate::ops::Seen::default())).await,
        ),
        ("put", passes(ops, caller, local(put("app/a", b"new"))).await),
        ("strong put", passes(ops, caller, StrongWrite(put("strong/app/a", b"new"))).await),
        ("txn", passes(ops, caller, txn_blind).await),
        ("failure branch", passes(ops, caller, Txn { failure: delete(), ..empty }).await),
        ("delete one", passes(ops, caller, DeleteInSteps(Scope::Key(key("app/a")))).await),
        ("delete below", passes(ops, caller, DeleteInSteps(Scope::Below(prefix))).await),
        ("delete app/", passes(ops, caller, DeleteInSteps(Scope::Starting("app/".into()))).await),
        ("delete atomically", passes(ops, caller, atomic).await),
        (
            "dismiss",
            passes(ops, caller, Dismissal { key: key("app/a"), uuid, includes_own: true, places })
                .await,
        ),
        ("delete app*", passes(ops, caller, DeleteInSteps(Scope::Starting("app".into()))).await),
        ("site", passes(ops, caller, site).await),
    ];
    tried.into_iter().filter_map(|(kind, has_passed)| has_passed.then_some(kind)).collect()
}

#[tokio::test]
async fn every_kind_of_write_is_checked_here() {
    let all = passing(&Caller::with_scope("admin")).await;
    assert_eq!(all.len(), 15);
    for (scope, count) in [
        ("read: write:apple write:strong/apple", 0),
        ("cas:app cas:strong/app", 4),
        ("write:app write:strong/app", 13),
        ("write:", 14),
    ] {
        assert_eq!(passing(&Caller::with_scope(scope)).await, all[..count], "{scope}");
    }
    let mut on_site = Caller::with_scope("read: write:");
    let scope = SiteScope::new(vec![Prefix::all()], Vec::new()).unwrap().into();
    let number = SiteNumber::new(1).unwrap();
    on_site.bounds = Some(Bounds::Own { number, scope, syncing: None }.into());
    assert_eq!(passing(&on_site).await, all[..0]);
}
