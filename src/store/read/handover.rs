//! What an orderly stop hands to the next start: the digest, which would take reading all records.

use super::digest::{RangeSums, Tree};
use crate::proto::digest::{ElementKey, ShortId, Total as _};

/// The digest of more records is not left: a note of so many takes some 130 MB of memory.
const RECORDS_MAX: u64 = 1 << 24;

impl Tree {
    /// Writes it down; `None` where that would take too much memory.
    #[expect(clippy::expect_used, reason = "encoding plain data into memory cannot fail")]
    pub fn to_note(&self) -> Option<Vec<u8>> {
        if self.digest.root().count() > RECORDS_MAX {
            return None;
        }
        let config = bincode::config::standard();
        let mut body = Vec::new();
        let counts = (self.counts.keys, self.counts.tombstones);
        bincode::serde::encode_into_std_write(counts, &mut body, config).expect("plain data");
        for block in self.digest.blocks() {
            bincode::serde::encode_into_std_write(block, &mut body, config).expect("plain data");
        }
        // behind the rest, which may be large and need not be copied
        let seal = seal(&self.key, &body);
        body.extend_from_slice(&seal);
        Some(body)
    }

    /// Reads what [`Self::to_note`] has written; `None` if it was damaged since, or written with
    /// another key.
    pub fn of_note(note: &[u8], key: &ElementKey) -> Option<Self> {
        let (mut body, sealed) = note.split_last_chunk()?;
        if *sealed != seal(key, body) {
            return None;
        }
        let config = bincode::config::standard();
        let mut tree = Self::empty(key.clone());
        let (counts, used) = bincode::serde::borrow_decode_from_slice(body, config).ok()?;
        (tree.counts.keys, tree.counts.tombstones) = counts;
        body = body.get(used..)?;
        while !body.is_empty() {
            let ((start, sums), used): ((&[u8], RangeSums), _) =
                bincode::serde::borrow_decode_from_slice(body, config).ok()?;
            tree.digest.append_block(start, &sums);
            body = body.get(used..)?;
        }
        Some(tree)
    }
}

/// Tells whether the bytes are whole, and of this key. It is an element that no record has, as none
/// has an empty key.
fn seal(key: &ElementKey, body: &[u8]) -> ShortId {
    key.element(&[], blake3::hash(body).as_bytes()).short()
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;
    use crate::clock::Fixed;
    use crate::store::engine::Engine;
    use crate::store::engine::memory::Memory;
    use crate::store::tests::{Opened, START, delete, put, rocks};

    #[tokio::test]
    async fn an_orderly_stop_leaves_the_digest_that_a_scan_gives() {
        let dir = tempfile::tempdir().unwrap();
        let clock = Fixed::new(START, 1);
        for engine in [Arc::new(Memory::default()) as Arc<dyn Engine>, rocks(dir.path())] {
            // first without a single block, then with some
            for count in [0, 200] {
                let opened = Opened::new(engine.clone(), &clock);
                for n in 0..count {
                    opened.store.write(put(&format!("key/{n}"), b"value")).await.unwrap();
                }
                if count > 0 {
                    opened.store.write(delete("key/7")).await.unwrap();
                }
                opened.close();
                let note = engine.take_note().unwrap();
                let key = ElementKey::new(&[5; 32]);
                let built = Tree::build(engine.as_ref(), &key).unwrap();
                let left = Tree::of_note(&note, &key).unwrap();
                left.digest.check_against(&built.digest);
                assert_eq!((left.counts, built.counts.keys), (built.counts, count.max(1) - 1));

                assert!(Tree::of_note(&note, &ElementKey::new(&[6; 32])).is_none());
                assert!(Tree::of_note(&note[..note.len() - 1], &key).is_none());
                for at in 0..note.len() {
                    let mut damaged = note.clone();
                    damaged[at] ^= 1;
                    assert!(Tree::of_note(&damaged, &key).is_none(), "byte {at}");
                }
                engine.leave_note(&note).unwrap();
            }
        }
    }
}
