//! The hello: the frame in which each side of a connection says who it is, once it has proven the
//! cluster's secret. Checks it against the certificate and against the members that gossip shows.

use super::identity::decode_member;
use super::refusal::{Reason, Refusal};
use crate::certificate;
use crate::model::{Member, MemberState};

/// Decodes a hello, and checks it against `own`, this node, and `certified`, the DNS names in the
/// peer's certificate: a certified name, and another node id.
pub(super) fn read(hello: &[u8], own: &Member, certified: &[String]) -> Result<Member, Refusal> {
    let member = decode_member(hello)
        .map_err(|e| Refusal::new(Reason::Malformed, format!("the hello is wrong: {e}")))?;
    let name = &member.name;
    if !certificate::carries(certified, name) {
        let detail = format!(
            "the peer calls itself {name:?}, but its certificate carries {certified:?}; correct its \
             node.name, or make a certificate for it (`kvs cert node {}`)",
            name.escape_debug(),
        );
        return Err(Refusal::new(Reason::Name, detail));
    }
    if member.id == own.id {
        let detail = format!("both ends have the id {}; give one another node.name", own.id);
        return Err(Refusal::new(Reason::Name, detail));
    }
    Ok(member)
}

/// Checks that `peer` does not claim the id of a running member with another name. Its certificate
/// proves only its name.
pub(super) fn check_id(peer: &Member, members: &[(Member, MemberState)]) -> Result<(), Refusal> {
    let Member { id, name, .. } = peer;
    match members.iter().find(|(member, state)| member.id == *id && state.is_up()) {
        Some((owner, _)) if owner.name != *name => {
            let detail = format!("{name:?} comes under the id of {:?}, {id}", owner.name);
            Err(Refusal::new(Reason::Name, detail))
        }
        _ => Ok(()),
    }
}

/// Checks that `peer`, which answered, is the member that was dialed.
pub(super) fn check_dialed(peer: &Member, to: &Member) -> Result<(), Refusal> {
    let Member { id, name, .. } = peer;
    if *id == to.id && *name == to.name {
        return Ok(());
    }
    let detail = format!(
        "{name:?} ({id}) answers at the address of {:?} ({}); check peer.advertise of both",
        to.name, to.id,
    );
    Err(Refusal::new(Reason::Name, detail))
}

#[cfg(test)]
#[path = "hello_tests.rs"]
mod tests;
