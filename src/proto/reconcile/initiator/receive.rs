//! What an initiator does with the records that it gets. Must not know requests.

use std::collections::BTreeSet;

use bytes::Bytes;

use super::{Fallible, Initiator};
use crate::model::Key;
use crate::proto::digest::ShortId;
use crate::proto::reconcile::replica::{Replica, SessionError};
use crate::proto::reconcile::task::{Task, rest_of};
use crate::proto::wire::{self, Mode, Outlined, Range, Wanted};

impl Initiator {
    /// Takes what the responder gives for the tasks `asked`, as far as the frame held it.
    pub(super) fn receive_all<R: Replica>(
        &mut self,
        replica: &R,
        asked: Vec<Task>,
        given: Vec<Outlined>,
    ) -> Fallible<(), R> {
        if given.is_empty() || given.len() > asked.len() {
            return Err(SessionError::Malformed("records of other ranges".to_owned()));
        }
        let mut given = given.into_iter();
        for task in asked {
            match given.next() {
                Some(given) => self.receive(replica, task, given)?,
                // The frame was full: ask again.
                None => self.tasks.push(task),
            }
        }
        Ok(())
    }

    /// Takes the records given for a wanted range, and makes the tasks that remain of it.
    fn receive<R: Replica>(
        &mut self,
        replica: &R,
        task: Task,
        outlined: Outlined,
    ) -> Fallible<(), R> {
        let Task::Want { wanted, mine } = task else {
            return Err(SessionError::Malformed("records of something else".to_owned()));
        };
        let (unknown, resume) = (outlined.given.unknown.clone(), outlined.given.resume.clone());
        let theirs = self.take(replica, outlined)?;
        if wanted.mode == Mode::Only && (resume.is_some() || !unknown.is_empty()) {
            // A wanted record may have been replaced anywhere in the range. Asking by ids again
            // could miss a key that changes all the time.
            self.tasks.push(Task::WantOthers(wanted.range));
            return Ok(());
        }
        // what the responder has of the later keys is known when the rest has come
        let is_told = |key: &&Key| resume.as_ref().is_none_or(|from| key.as_bytes() < from);
        let missing = unknown.iter().filter_map(|at| mine.get(usize::try_from(*at).ok()?));
        let keys: Vec<Key> = missing.filter(is_told).cloned().collect();
        if let Some(from) = resume {
            if from <= wanted.range.from {
                return Err(SessionError::Malformed("an answer without progress".to_owned()));
            }
            self.tasks.push(rest_of(&wanted, &mine, from));
        }
        if !keys.is_empty() {
            self.tasks.push(Task::Give { keys, theirs, whole: false });
        }
        Ok(())
    }

    /// Takes records to merge them. Returns their short ids.
    pub(super) fn take<R: Replica>(
        &mut self,
        replica: &R,
        outlined: Outlined,
    ) -> Fallible<BTreeSet<ShortId>, R> {
        let Outlined { given, outlines } = outlined;
        wire::check_outlines(&outlines)?;
        let mut ids: BTreeSet<ShortId> = outlines
            .iter()
            .filter_map(|(key, header)| Some(replica.id(key, header.as_ref()?)))
            .collect();
        self.tally.records_received += (given.records.len() + ids.len()) as u64;
        let outlined = outlines.iter().filter_map(|(key, header)| Some((key, header.as_ref()?)));
        let (mut keys, mut theirs) = (Vec::new(), BTreeSet::new());
        for (key, header) in given.records.iter().map(|r| (&r.key, &r.header)).chain(outlined) {
            if self.doubted.remove(&header.dot) {
                self.twins.insert(header.dot);
                keys.push(key.clone());
                theirs.insert(replica.id(key, header));
            }
        }
        if !keys.is_empty() {
            self.tasks.push(Task::Give { keys, theirs, whole: true });
        }
        self.outlines.extend(outlines);
        for record in given.records {
            let (key, record) = record.checked()?;
            ids.insert(replica.id(&key, &record.header));
            self.to_apply.push((key, record));
        }
        Ok(ids)
    }

    /// Notes that this side holds nothing for these keys although the responder sent a record: it
    /// had let that go, and the responder has to learn it.
    pub fn tell_absent(&mut self, keys: &[Key]) {
        for keys in keys.chunks(self.limits.ids_max) {
            self.tasks.push(Task::Give {
                keys: keys.to_vec(),
                theirs: BTreeSet::new(),
                whole: false,
            });
        }
    }

    /// Notes that this side lacks the values of these records, which came as outlines, and needs
    /// them whole.
    pub fn lack(&mut self, keys: Vec<Key>) {
        self.tally.records_received = self.tally.records_received.saturating_sub(keys.len() as u64);
        for key in keys {
            let from = Bytes::copy_from_slice(key.as_bytes());
            let to = Some([key.as_bytes(), &[0]].concat().into());
            let wanted = Wanted { range: Range { from, to }, ids: Vec::new(), mode: Mode::AllBut };
            self.tasks.push(Task::Want { wanted, mine: Vec::new() });
        }
    }
}
