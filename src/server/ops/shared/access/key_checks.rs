//! A caller's right to one key. [`Caller::right`] decides it for every read and every write.

use std::borrow::Cow;
use std::collections::BTreeSet;

use super::Caller;
use super::reserved::{CONSUL, INTERNAL, is_reserved};
use super::right::Right;
use super::scope::{TokenScope, escaped};
use crate::ops::shared::error::Error;
use kvs_client::api::code::Code;
use kvs_client::api::manifest::REPORT_FOLDER;
use kvs_core::model::log::FOLDER_BYTES_MAX;
use kvs_core::model::{Condition, Expected, Key, Prefix, SiteNumber, Tags};
use kvs_store::{Change, Operation, Txn, Write};

impl Caller {
    /// The least of what the reserved prefixes, the token and the site's scope allow.
    fn right(&self, key: &Key) -> Right {
        self.right_by_prefix(key)
            .intersection(self.right_by_token(key))
            .intersection(self.right_by_site(key))
    }

    fn right_by_prefix(&self, key: &Key) -> Right {
        if key.is_internal() && SiteNumber::of_status(key).is_none() {
            Right::NONE
        } else if is_reserved(key) && !self.is_node {
            Right::READ
        } else {
            Right::ALL
        }
    }

    fn right_by_token(&self, key: &Key) -> Right {
        let key = &*name_in_scopes(key);
        let open = [
            (self.may_do_anything, Right::ALL),
            (self.anyone_may_read, Right::READ),
            (self.anyone_may_write, Right::WRITE),
        ];
        let open = open.into_iter().filter_map(|(is_set, right)| is_set.then_some(right));
        let granted = self.scopes().iter().map(|scope| match scope {
            TokenScope::Admin => Right::ALL,
            TokenScope::Read(own) if own.names_or_covers(key) => Right::READ,
            TokenScope::Cas(own) if own.names_or_covers(key) => Right::SWAP,
            TokenScope::Write(own) if own.names_or_covers(key) => Right::WRITE,
            _ => Right::NONE,
        });
        open.chain(granted).fold(Right::NONE, Right::union)
    }

    fn right_by_site(&self, key: &Key) -> Right {
        match &self.bounds {
            Some(bounds) if !self.is_node => bounds.right(key),
            _ => Right::ALL,
        }
    }

    pub(in crate::ops) fn may_read(&self, key: &Key) -> bool {
        self.right(key).includes(Right::READ)
    }

    /// Fails unless the caller has the `needed` right to `key`.
    pub(crate) fn check(&self, key: &Key, needed: Right) -> Result<(), Error> {
        if self.right(key).includes(needed) { Ok(()) } else { Err(self.denial_error(key, needed)) }
    }

    /// Says which of the three limits is in the way.
    #[cold]
    fn denial_error(&self, key: &Key, needed: Right) -> Error {
        if !self.right_by_prefix(key).includes(needed) {
            return if key.is_internal() { INTERNAL } else { CONSUL };
        }
        let granted = self.right_by_token(key);
        if granted.includes(needed) {
            let verb = if needed == Right::READ { "read" } else { "write" };
            return self.out_of_scope(verb, key.as_str());
        }
        let kind = match needed {
            Right::READ => "read",
            Right::SWAP => "cas",
            _ => "write",
        };
        let name = name_in_scopes(key);
        let mut error = self.missing_scope_error(format!("{kind}:{}", escaped(name.as_str())));
        if needed == Right::WRITE && granted.includes(Right::SWAP) {
            error.detail += ", so each write must expect a specific version or an absent key \
                             (`If-Match`, `If-None-Match: *`, a `compare`; `--if-uuid`, \
                             `--if-absent`)";
        }
        error
    }

    /// Authorizes a put, delete or touch. The `cas` scope is enough if a condition names the version.
    pub(in crate::ops) fn check_change(
        &self,
        key: &Key,
        conditions: &[Condition],
    ) -> Result<(), Error> {
        self.check(key, right_to_write(conditions.iter().any(names_version)))?;
        conditions.iter().try_for_each(|condition| self.check_compare(key, condition))
    }

    /// Authorizes all of a write.
    pub(in crate::ops) fn check_write(&self, write: &Write) -> Result<(), Error> {
        self.check_change(&write.key, &write.conditions)?;
        // Whether a patch applies, and how large its result is, depends on the value.
        if let Change::Patch(_) = write.change {
            self.check(&write.key, Right::READ)?;
        }
        Ok(())
    }

    /// Authorizes every part of a transaction. The error names the first missing scope.
    pub(crate) fn check_txn(&self, txn: &Txn) -> Result<(), Error> {
        for (key, condition) in &txn.compare {
            self.check_compare(key, condition)?;
        }
        for operation in txn.success.iter().chain(&txn.failure) {
            if let Operation::Get(key) | Operation::Write(key, Change::Patch(_)) = operation {
                self.check(key, Right::READ)?;
            }
        }
        let swapped: BTreeSet<_> =
            txn.compare.iter().filter(|(_, it)| names_version(it)).map(|(key, _)| key).collect();
        // The failure branch runs against an unknown version, so it swaps nothing.
        for (branch, swapped) in [(&txn.success, swapped), (&txn.failure, BTreeSet::new())] {
            for operation in branch {
                match operation {
                    Operation::Write(key, _) => {
                        self.check(key, right_to_write(swapped.contains(key)))?;
                    }
                    Operation::Append(folder, _) => self.check_append(folder)?,
                    Operation::Get(_) => {}
                }
            }
        }
        Ok(())
    }

    /// Authorizes an append. A right to the key `folder` extends to the keys below it.
    pub(crate) fn check_append(&self, folder: &Key) -> Result<(), Error> {
        if folder.is_internal() {
            return Err(INTERNAL);
        }
        self.check(folder, Right::WRITE)?;
        if Prefix::strong().names_or_covers(folder) {
            let detail = "there are no logs under `strong/`; append to another prefix";
            return Err(Error::fixed(Code::StrongPrefix, detail));
        }
        if folder.as_bytes().len() > FOLDER_BYTES_MAX {
            let detail = format!("the prefix of a log can have at most {FOLDER_BYTES_MAX} bytes");
            return Err(Error::new(Code::KeyTooLong, detail));
        }
        Ok(())
    }

    /// Authorizes a comparison, since its outcome reveals something about the key.
    fn check_compare(&self, key: &Key, condition: &Condition) -> Result<(), Error> {
        let is_by_content =
            matches!(condition, Condition::Expect(Expected::Json(_) | Expected::Bytes(_)));
        if !is_by_content && self.right(key).includes(Right::SWAP) {
            return Ok(());
        }
        self.check(key, Right::READ)
    }
}

/// A token's scopes name the status of a follower of `app` as `.kvs-rollout/app`. Its real key has
/// the site's number, which nobody knows in advance.
fn name_in_scopes(key: &Key) -> Cow<'_, Key> {
    SiteNumber::of_status(key)
        .and_then(|(_, prefix)| Key::parse(&format!("{REPORT_FOLDER}/{prefix}")).ok())
        .map_or(Cow::Borrowed(key), Cow::Owned)
}

fn right_to_write(is_swap: bool) -> Right {
    if is_swap { Right::SWAP } else { Right::WRITE }
}

/// Whether the condition requires a specific version or an absent key.
pub(in crate::ops) fn names_version(condition: &Condition) -> bool {
    match condition {
        Condition::Expect(expected) => matches!(
            expected,
            Expected::Uuid(_)
                | Expected::Timestamp(_)
                | Expected::Version { .. }
                | Expected::Absent
        ),
        Condition::Match(Tags::These(tags)) => !tags.is_empty(),
        Condition::NoneMatch(Tags::Any) => true,
        Condition::Match(Tags::Any) | Condition::NoneMatch(_) | Condition::Tests(..) => false,
    }
}
