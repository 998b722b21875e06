//! The hello's bytes, its limits, and how a peer is checked.

use proptest::prelude::{any, proptest};

use super::*;
use crate::model::{NodeId, Timestamp};
use crate::peer::encode_member;

fn member() -> Member {
    Member {
        id: NodeId::from_u128(0x0102),
        name: "n1".into(),
        joined_at: Timestamp::saturating(1000),
        started_at: Timestamp::ZERO,
        gossip: "127.0.0.1:7946".parse().unwrap(),
        peer: "127.0.0.1:7947".parse().unwrap(),
        http: "[::1]:8080".parse().unwrap(),
        software: "0.1.0".into(),
    }
}

#[test]
fn golden_bytes_of_a_hello() {
    let mut golden = Vec::new();
    golden.extend(0x0102_u128.to_be_bytes());
    golden.extend([2, b'n', b'1', 251, 0xe8, 0x03, 0]);
    golden.extend([0, 127, 0, 0, 1, 251, 0x0a, 0x1f]);
    golden.extend([0, 127, 0, 0, 1, 251, 0x0b, 0x1f]);
    golden.push(1);
    golden.extend(1_u128.to_be_bytes());
    golden.extend([251, 0x90, 0x1f, 5]);
    golden.extend(b"0.1.0");
    assert_eq!(encode_member(&member()).unwrap(), golden);
    assert_eq!(decode_member(&golden).unwrap(), member());
}

#[test]
fn malformed_hellos_are_refused() {
    let own = Member { id: NodeId::from_u128(9), ..member() };
    let good = encode_member(&member()).unwrap();
    let with = |change: fn(&mut Member)| {
        let mut member = member();
        change(&mut member);
        bincode::serde::encode_to_vec(&member, bincode::config::standard()).unwrap()
    };
    for (bytes, said) in [
        (vec![], "cannot be decoded"),
        ([&good[..], &[0]].concat(), "after its end"),
        (good[..good.len() - 1].to_vec(), "cannot be decoded"),
        (with(|m| m.name.clear()), "name"),
        (with(|m| m.name = "n".repeat(64)), "name"),
        (with(|m| m.name = "n\n1".into()), "name"),
        (with(|m| m.software = "v".repeat(33)), "software"),
        (with(|m| m.software = "v".repeat(5000)), "cannot be decoded"),
    ] {
        let refusal = read(&bytes, &own, &["n1".to_owned()]).unwrap_err();
        assert_eq!(refusal.reason, Reason::Malformed);
        assert!(refusal.detail.contains(said), "{} has no {said}", refusal.detail);
    }
    assert!(encode_member(&Member { name: "n".repeat(64), ..member() }).is_err());
}

#[test]
fn a_peer_is_checked_by_name_then_by_id() {
    let own = member();
    let other =
        |name: &str, id: u128| Member { name: name.into(), id: NodeId::from_u128(id), ..member() };
    let certified = ["n2".to_owned(), "*.example".to_owned()];
    let judge = |peer: &Member| {
        let judged = read(&encode_member(peer).unwrap(), &own, &certified);
        judged.map(drop).map_err(|refusal| refusal.reason)
    };
    assert_eq!(judge(&other("n2", 7)), Ok(()));
    assert_eq!(judge(&other("N2", 7)), Ok(()));
    assert_eq!(judge(&other("n3", 7)), Err(Reason::Name));
    assert_eq!(judge(&other("a.example", 7)), Err(Reason::Name));
    assert_eq!(judge(&other("n2", 0x0102)), Err(Reason::Name));

    let dialed = other("n2", 7);
    assert!(check_dialed(&dialed, &dialed).is_ok());
    assert!(check_dialed(&other("n2", 8), &dialed).is_err());
    assert!(check_dialed(&other("n3", 7), &dialed).is_err());
}

proptest! {
    #[test]
    fn any_bytes_decode_to_what_encodes_again_or_to_an_error(bytes in any::<Vec<u8>>()) {
        if let Ok(member) = decode_member(&bytes) {
            assert_eq!(decode_member(&encode_member(&member).unwrap()).unwrap(), member);
        }
    }
}
