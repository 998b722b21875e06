//! Peer authentication: the proof of the cluster secret, followed by the hello.
//!
//! The proof is a MAC over the connection's TLS exporter, so it cannot be replayed on another
//! connection. The hello is a bincode-encoded [`Member`] of at most 4 KiB.

use quinn::{Connection, RecvStream, SendStream};

use super::framing::HELLO_BYTES_MAX;
use super::rejection::{ConnectError, Reason, Rejection};
use kvs_core::model::Member;
use kvs_core::model::member::Connected;
use kvs_core::proto::secret::{PeerKey, Side};
use kvs_runtime::certificate;

const PROOF_BYTES: usize = 32;
/// See RFC 8446, section 7.5.
const EXPORTER_LABEL: &[u8] = b"EXPORTER-kvs-peer-proof";

/// Decodes a hello. Its name must be one of the `certified` DNS names, and its id must differ from
/// this node's.
pub(super) fn read(hello: &[u8], own: &Member, certified: &[String]) -> Result<Member, Rejection> {
    let member = decode_member(hello)
        .map_err(|e| Rejection::new(Reason::Malformed, format!("invalid hello: {e}")))?;
    let name = &member.name;
    if !certificate::contains_name(certified, name) {
        let detail = format!(
            "the peer claims to be {name:?}, but its certificate is for {certified:?}; correct \
             its node.name, or issue a new certificate (`kvs cert node {}`)",
            name.escape_debug(),
        );
        return Err(Rejection::new(Reason::Name, detail));
    }
    if member.id == own.id {
        let detail = format!("both ends have the id {}; change node.name on one of them", own.id);
        return Err(Rejection::new(Reason::Name, detail));
    }
    Ok(member)
}

/// Rejects a peer that claims the id of a connected member with a different name. Certificates don't
/// cover the id.
pub(super) fn check_id(peer: &Member, connected: &Connected) -> Result<(), Rejection> {
    let Member { id, name, .. } = peer;
    match connected.get(id) {
        Some(owner) if owner.name != *name => {
            let detail = format!("{name:?} claims the id of {:?} ({id})", owner.name);
            Err(Rejection::new(Reason::Name, detail))
        }
        _ => Ok(()),
    }
}

/// Checks that `peer` is the member that was dialed.
pub(super) fn check_dialed(peer: &Member, to: &Member) -> Result<(), Rejection> {
    let Member { id, name, .. } = peer;
    if *id == to.id && *name == to.name {
        return Ok(());
    }
    let detail = format!(
        "{name:?} ({id}) answered at the address of {:?} ({}); check peer.advertise on both nodes",
        to.name, to.id,
    );
    Err(Rejection::new(Reason::Name, detail))
}

fn encoding() -> impl bincode::config::Config {
    bincode::config::standard().with_limit::<HELLO_BYTES_MAX>()
}

/// Encodes a hello.
///
/// # Errors
/// Fails if a peer would reject it.
pub fn encode_member(member: &Member) -> Result<Vec<u8>, String> {
    let bytes = bincode::serde::encode_to_vec(member, encoding()).map_err(|e| e.to_string())?;
    decode_member(&bytes)?;
    Ok(bytes)
}

/// Decodes a hello. Only the syntax of the name and software version is validated.
///
/// # Errors
/// Fails if the bytes are not exactly one valid member.
pub fn decode_member(bytes: &[u8]) -> Result<Member, String> {
    let (member, read) = bincode::serde::decode_from_slice::<Member, _>(bytes, encoding())
        .map_err(|e| format!("it cannot be decoded: {e}"))?;
    if read != bytes.len() {
        return Err("it has trailing bytes".to_owned());
    }
    member.check().map_err(|e| format!("invalid member: {e}"))?;
    Ok(member)
}

fn proof(key: &PeerKey, side: Side, connection: &Connection) -> Result<blake3::Hash, ConnectError> {
    let mut exported = [0; 32];
    let done = connection.export_keying_material(&mut exported, EXPORTER_LABEL, b"");
    done.map_err(|_| ConnectError::Lost("cannot export TLS keying material".to_owned()))?;
    Ok(key.proof(side, &exported))
}

/// Sends this node's proof, acting as `side`.
pub(super) async fn send_proof(
    key: &PeerKey,
    side: Side,
    connection: &Connection,
    to: &mut SendStream,
) -> Result<(), ConnectError> {
    let proof = proof(key, side, connection)?;
    to.write_all(proof.as_bytes()).await.map_err(|e| ConnectError::Lost(e.to_string()))
}

/// Reads and verifies the proof of the peer, which acts as `side`. `who` identifies it in the log.
pub(super) async fn check_proof(
    key: &PeerKey,
    side: Side,
    connection: &Connection,
    from: &mut RecvStream,
    who: &str,
) -> Result<(), ConnectError> {
    let mut given = [0; PROOF_BYTES];
    let rejected = |problem: &str| {
        let detail = format!(
            "{who} has a certificate from this cluster's CA, but {problem} the cluster's secret; \
             if it belongs to this cluster, copy gossip.key_file to it; if it belongs to another, \
             correct the address it uses; if you don't recognize it, assume that the certificate \
             was stolen and replace the CA",
        );
        ConnectError::Rejected(Rejection::new(Reason::Secret, detail))
    };
    match from.read_exact(&mut given).await {
        Ok(()) => {}
        Err(quinn::ReadExactError::FinishedEarly(_)) => {
            return Err(rejected("did not prove that it knows"));
        }
        Err(quinn::ReadExactError::ReadError(e)) => return Err(ConnectError::Lost(e.to_string())),
    }
    // `blake3::Hash` compares in constant time.
    if proof(key, side, connection)? == given { Ok(()) } else { Err(rejected("does not know")) }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::{any, proptest};

    use super::*;
    use kvs_core::model::{NodeId, Timestamp};

    fn member() -> Member {
        Member {
            id: NodeId::from_u128(0x0102),
            name: "n1".into(),
            joined_at: Timestamp::saturating(1000),
            started_at: Timestamp::ZERO,
            gossip: "127.0.0.1:7946".parse().unwrap(),
            peer: "127.0.0.1:7947".parse().unwrap(),
            http: "[::1]:8080".parse().unwrap(),
            software: "0.6.0".into(),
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
        golden.extend(b"0.6.0");
        assert_eq!(encode_member(&member()).unwrap(), golden);
        assert_eq!(decode_member(&golden).unwrap(), member());
    }

    #[test]
    fn malformed_hellos_are_rejected() {
        let own = Member { id: NodeId::from_u128(9), ..member() };
        let good = encode_member(&member()).unwrap();
        let with = |change: fn(&mut Member)| {
            let mut member = member();
            change(&mut member);
            bincode::serde::encode_to_vec(&member, bincode::config::standard()).unwrap()
        };
        for (bytes, said) in [
            (vec![], "cannot be decoded"),
            ([&good[..], &[0]].concat(), "trailing bytes"),
            (good[..good.len() - 1].to_vec(), "cannot be decoded"),
            (with(|m| m.name.clear()), "name"),
            (with(|m| m.name = "n".repeat(64)), "name"),
            (with(|m| m.name = "n\n1".into()), "name"),
            (with(|m| m.software = "v".repeat(33)), "software"),
            (with(|m| m.software = "v".repeat(5000)), "cannot be decoded"),
        ] {
            let rejection = read(&bytes, &own, &["n1".to_owned()]).unwrap_err();
            assert_eq!(rejection.reason, Reason::Malformed);
            assert!(rejection.detail.contains(said), "{} has no {said}", rejection.detail);
        }
        assert!(encode_member(&Member { name: "n".repeat(64), ..member() }).is_err());
    }

    #[test]
    fn a_peer_is_checked_by_name_then_by_id() {
        let own = member();
        let other = |name: &str, id: u128| Member {
            name: name.into(),
            id: NodeId::from_u128(id),
            ..member()
        };
        let certified = ["n2".to_owned(), "*.example".to_owned()];
        let judge = |peer: &Member| {
            let judged = read(&encode_member(peer).unwrap(), &own, &certified);
            judged.map(drop).map_err(|rejection| rejection.reason)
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
}
