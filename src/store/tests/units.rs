//! The records that are stored in one commit: pushes, the last step of a session, and a site's queue.

use kvs_core::model::{Prefix, Share, SiteNumber, SiteScope};
use kvs_core::proto::context::CausalContext;

use super::*;
use crate::audit::Author;
use crate::feed::Wanted;
use crate::format::subjects::StoredSubject;

/// Writes keys of one letter in one transaction. A capital letter gets a large value.
async fn transact(store: &Store, letters: &str) {
    let write = |letter: char| {
        let size = if letter.is_uppercase() { 20_000 } else { 100 };
        let body = [&store.shared.clock.random::<8>()[..], &vec![0; size]].concat();
        let Write { key, change, .. } = put(&format!("s/{}", letter.to_lowercase()), &body);
        Operation::Write(key, change)
    };
    let (compare, success, failure) =
        (Vec::new(), letters.chars().map(write).collect(), Vec::new());
    store.txn(Txn { compare, success, failure, uuid: None, content_bytes_max: 0 }).await.unwrap();
}

fn letters<'a>(keys: impl IntoIterator<Item = &'a Key>) -> String {
    keys.into_iter().filter_map(|key| key.as_str().chars().last()).collect()
}

#[tokio::test(flavor = "multi_thread")]
async fn a_push_that_lacks_a_value_stores_its_single_writes_but_no_part_of_a_transaction() {
    on_both(|opened, _| async move {
        let store = &opened.store;
        let [mut host, mut port, single] = [1, 2, 3].map(|n| foreign(START, 1, Some(&[n])));
        host.header.flag_in_txn();
        port.header.flag_in_txn();
        let records = vec![(key("host"), host.clone()), (key("single"), single)];
        let touches = vec![(key("port"), port.header.clone())];
        let applied = store.sessions().apply_pushed(records, touches, Vec::new()).await.unwrap();
        assert!(!applied.is_complete() && store.get(&key("single")).await.unwrap().is_some());
        assert_eq!(store.get(&key("host")).await.unwrap(), None);
        assert_eq!(store.sessions().context().count(), 1, "the others must not count as seen");

        let mut feed = store.feed().read_from_now();
        let records = vec![(key("host"), host), (key("port"), port)];
        let applied = store.sessions().apply_pushed(records, Vec::new(), Vec::new()).await.unwrap();
        assert_eq!(applied.replaced, 2);
        assert_eq!(feed.next().await.unwrap().rest_of_unit.as_ref().map(|it| it.len()), Some(1));
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_record_that_cannot_be_read_keeps_out_all_of_a_pushed_transaction() {
    on_both(|opened, _| async move {
        let store = &opened.store;
        let damage = store.run(None, |batch| {
            batch.overlay.put(crate::engine::Family::Records, b"port", b"?");
            Ok(())
        });
        damage.await.unwrap();
        let records = ["host", "port"].map(|name| {
            let mut record = foreign(START, 1, Some(name.as_bytes()));
            record.header.flag_in_txn();
            (key(name), record)
        });
        store.sessions().apply_pushed(records.into(), Vec::new(), Vec::new()).await.unwrap_err();
        assert_eq!(store.get(&key("host")).await.unwrap(), None);
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn the_changes_are_sent_once_a_transaction_has_been_among_them() {
    on_both(|opened, _| async move {
        let store = &opened.store;
        transact(store, "az").await;
        let mut since = store.feed().position();
        // The last transaction has been overwritten, but the comparison may have read a part of it.
        for (writes, changed) in
            [("b", ""), ("xy", ""), ("cD", "bcd"), ("e", ""), ("fg f g", "efg")]
        {
            for txn in writes.split(' ') {
                transact(store, txn).await;
            }
            let read = store.blocking(move |store| {
                let holds = &|key: &Key| key.as_str() < "s/x";
                let wanted = Wanted { holds, has_seen: &|_| false, value_bytes_max: 1000 };
                store.feed().changes_since(since, &wanted)
            });
            let changes = read.await.unwrap().unwrap();
            assert_eq!(letters(changes.offers.iter().map(|it| &it.key)), changed);
            assert!(changes.offers.iter().all(|it| it.body.is_none() == (it.key == key("s/d"))));
            since = changes.until;
        }
    })
    .await;
}

/// Each step makes transactions, and then takes units until the queue is empty. A unit is given by its
/// keys and the number of its gaps, and what has left the queue is in brackets.
#[tokio::test(flavor = "multi_thread")]
async fn a_sites_queue_is_cut_only_where_no_write_lacks_its_successor() {
    let cases: [&[(&str, &str)]; 10] = [
        &[("ab c de", "ab c de")],
        &[("x ac bc d", "x abcd+1")],
        &[("ca b c", "abc+1")],
        &[("a B c De f", "a [b] c [de] f")],
        // Nothing is lost with a large value, so its gap waits for a claim.
        &[("A b A c", "[a] bc")],
        &[("a b A c", "bac+1")],
        &[("a A A b", "ab+2")],
        &[("Ab c b", "acb+1")],
        &[("Ab", "[ab]"), ("b", "ab+1")],
        &[("a", "a"), ("a b", "a b")],
    ];
    for steps in cases {
        let opened = open_site().await;
        let store = &opened.store;
        let mut queue = search(store, false).await;
        for (number, (writes, expected)) in steps.iter().enumerate() {
            for txn in writes.split(' ') {
                transact(store, txn).await;
            }
            if number == 0 {
                assert_eq!(
                    take_all(store, search(store, false).await).await.1,
                    *expected,
                    "after a restart"
                );
            }
            let units;
            (queue, units) = take_all(store, queue).await;
            assert_eq!(units, *expected, "{steps:?}");
        }
        opened.close();
    }
}

/// The hub has been restored, so it has lost writes that it had acknowledged.
#[tokio::test(flavor = "multi_thread")]
async fn a_unit_covers_an_acknowledged_write_that_is_gone_only_with_a_floor() {
    let opened = open_site().await;
    let store = &opened.store;
    for txn in ["abc", "b"] {
        transact(store, txn).await;
    }
    store.site().mark_sent(CausalContext::clone(&store.sessions().context())).await.unwrap();
    for (with_floor, expected) in [(false, "acb"), (true, "acb+1")] {
        assert_eq!(take_all(store, search(store, with_floor).await).await.1, expected);
    }
    opened.close();
}

#[tokio::test(flavor = "multi_thread")]
async fn a_site_keeps_the_name_of_a_writer_only_as_long_as_the_record() {
    let opened = open_site().await;
    let store = &opened.store;
    let ann = Author { sub: Some("ann".to_owned()), ..Author::default() };
    transact(&store.with_author(ann.into()), "abc").await;
    let [a, b, c] = ["s/a", "s/b", "s/c"].map(|at| (key(at), header_of(store, at)));
    let name = |(key, header): &(Key, Header)| {
        StoredSubject::read(store.shared.engine.as_ref(), key).unwrap().of(header.version.uuid)
    };
    transact(store, "a").await;
    assert!(store.site().abandon_writes(vec![(b.0.clone(), b.1.dot)]).await.unwrap());
    assert_eq!([&a, &b, &c].map(name), [None, None, Some("ann".to_owned().into())]);
    // This is what a write of 0.5.0 leaves behind.
    assert_eq!(name(&(c.0, header_of(store, "s/a"))), None);
    opened.close();
}

async fn open_site() -> Opened {
    let settings = Settings { site: Some(SiteNumber::new_id([7; 16])), ..settings() };
    let opened = Opened::with(Arc::new(Memory::default()), &Fixed::new(START, 1), &settings);
    opened.store.sessions().open(Timestamp::saturating(START)).await.unwrap().unwrap();
    opened
}

/// Queues the site's writes for a hub that has seen none of them.
async fn search(store: &Store, with_floor: bool) -> SendQueue {
    let scope = SiteScope::new(Vec::new(), vec![Prefix::parse("s").unwrap()]).unwrap();
    let share = Arc::new(Share::new(store.shared.settings.site.unwrap(), scope));
    let search = store.blocking(move |it| {
        let outbox = it.site().outbox(&share, &CausalContext::default(), with_floor);
        SendQueue::new(share, outbox.unwrap())
    });
    search.await
}

async fn take_all(store: &Store, mut queue: SendQueue) -> (SendQueue, String) {
    let mut taken = Vec::new();
    while taken.is_empty() || !queue.is_empty() {
        let cut = Cut { bytes: Some(1), runs_max: 8, holes_max: 4, ..Cut::default() };
        let (rest, Taken { unit, large_values, large_txns }) =
            store.site().take_unit(queue, cut).await.unwrap().unwrap();
        queue = rest;
        taken.extend(large_values.iter().map(|key| format!("[{}]", letters([key]))));
        let keys = |txn: &[(Dot, Key)]| letters(txn.iter().map(|(_, key)| key));
        taken.extend(large_txns.iter().map(|(_, txn)| format!("[{}]", keys(txn))));
        let keys = letters(unit.offers.iter().map(|it| &it.key));
        match unit.covered.count() - unit.offers.len() as u64 {
            0 => taken.extend((!keys.is_empty()).then_some(keys)),
            gaps => taken.push(format!("{keys}+{gaps}")),
        }
    }
    (queue, taken.join(" "))
}
