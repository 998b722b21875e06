//! Which decision a job takes.

use super::group::Group;
use super::job::{Answer, Decided, Job};
use super::{decide, import, merge, range};
use crate::store::{Imported, ImportedRecord, Shared, WriteError, expiry};

/// Decides one job now. One that ends a wait has no answer of its own.
pub(super) fn decide_now(group: &mut Group<'_>, shared: &Shared, job: Job) -> Option<Decided> {
    group.audit_job(&job);
    Some(match job {
        Job::EndWait { .. } => return None,
        Job::Write { write, id, comparisons, reply, .. } => {
            let result = group.run(|view| decide::write(view, &write, id.as_ref(), &comparisons));
            let answer = Answer { reply, result };
            if write.conditions.is_empty() { Decided::Write(answer) } else { Decided::Swap(answer) }
        }
        Job::Txn { txn, id, comparisons, reply, .. } => {
            let result = group.run(|view| decide::txn(view, &txn, id.as_ref(), &comparisons));
            Decided::Txn(Answer { reply, result })
        }
        Job::DeleteRange { delete, reply, .. } => {
            let result = group.run(|view| range::decide(view, &delete));
            Decided::DeleteRange(Answer { reply, result })
        }
        Job::Sweep { reply } => Decided::Sweep(Answer { reply, result: expiry::sweep(group) }),
        Job::Apply { batch, reply } => {
            let result = shared.admit_merge().and_then(|()| merge::merge_all(group, batch));
            Decided::Apply(Answer { reply, result })
        }
        Job::Import { records, reply, .. } => {
            Decided::Import(Answer { reply, result: import_all(group, records) })
        }
        Job::Chore { chore, reply } => {
            chore.0(group);
            Decided::Chore(Answer { reply, result: Ok(()) })
        }
    })
}

/// Imports records of an export, each on its own.
fn import_all(group: &mut Group<'_>, records: Vec<ImportedRecord>) -> Result<Imported, WriteError> {
    let mut imported = Imported::default();
    for record in records {
        imported.count(group.run(|view| import::decide(view, record))?);
    }
    Ok(imported)
}
