//! Keeps a cluster closed that was started from a backup, which knows of no later revocation.

use super::{Caller, Error, Ops};

impl Ops {
    /// Fails if the caller's token is older than the cluster's restore. A site checks its clients'
    /// tokens against its own revocations, which no restore undoes.
    pub(in crate::ops) fn check_issued_since_restore(&self, caller: &Caller) -> Result<(), Error> {
        let Some(claims) = caller.claims().filter(|_| caller.site().is_none()) else {
            return Ok(());
        };
        match self.store().restored_at() {
            Some(at) if claims.iat <= at.seconds() => Err(Error::invalid_token(format!(
                "the token was issued before the cluster was restored from a backup, at {}; create \
                 a new one with `kvs token new`",
                at.rfc3339()
            ))),
            _ => Ok(()),
        }
    }
}
