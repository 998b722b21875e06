//! Hands many independent writes to the writer at once, so that they share its commits.

use futures_util::future::join_all;
use tokio::task::coop::unconstrained;

use super::{Commit, Context, check_not_head};
use crate::ops::{Caller, Error};
use kvs_core::model::Receipt;
use kvs_store::{Write, WriteError};

/// Puts and deletes of local keys. Each is decided, remembered and replicated as if it came alone.
pub(in crate::ops) struct LocalWrites(pub(in crate::ops) Vec<Write>);

type Outcomes = Vec<Result<Receipt, WriteError>>;

impl LocalWrites {
    /// One write that fails this makes the commit refuse all of them, so leave it out.
    pub(in crate::ops) fn check_one(caller: &Caller, write: &Write) -> Result<(), Error> {
        caller.check_write(write)?;
        check_not_head(&write.key, &write.change)
    }
}

impl Commit<Outcomes> for LocalWrites {
    fn check(&self, caller: &Caller) -> Result<(), Error> {
        self.0.iter().try_for_each(|write| Self::check_one(caller, write))
    }

    fn apply(self, on: Context<'_>) -> impl Future<Output = Outcomes> + use<> {
        let store = on.store;
        async move {
            let store = &store;
            let one = |write| async move { store.write(write).await.map_err(without_value) };
            // Otherwise tokio would let only about a hundred at a time into the writer's queue, and
            // poll all the others in vain each time.
            unconstrained(join_all(self.0.into_iter().map(one))).await
        }
    }

    fn is_cancelled(outcomes: &Outcomes) -> bool {
        outcomes.iter().all(|it| matches!(it, Err(WriteError::ShuttingDown)))
    }
}

/// No memory is reserved for the current values of thousands of failed conditions.
fn without_value(mut error: WriteError) -> WriteError {
    if let WriteError::PreconditionFailed { current: Some(entry) } = &mut error {
        entry.body = None;
    }
    error
}
