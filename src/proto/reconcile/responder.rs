//! The answering side of a session; see [`reconcile`](super).

use std::collections::BTreeSet;
use std::ops::ControlFlow;

use bytes::Bytes;

use super::replica::{
    Fallible, Listed, ListedRecords, Replica, SessionError, SessionLimits, block_ids, sketch_of,
};
use crate::model::member::Report;
use crate::model::{Key, Record};
use crate::proto::digest::{Piece, ShortId, Sum};
use crate::proto::list::LIST_ITEMS_MAX;
use crate::proto::sketch::{Difference, SYMBOLS_MAX, Sketch};
use crate::proto::wire::{
    self, Child, CutRange, Given, Mode, Outline, Range, Request, Response, Wanted, WireRecord,
};

/// How many neighbouring blocks are joined into one child at most; where that is not enough, the
/// range is cut at a higher level.
const JOINED_MAX: usize = 8;

/// What the caller does to answer a request.
#[derive(Debug)]
pub enum Reply {
    /// Send this response.
    Answer(Response),
    /// Merge these records; once they are durable, send [`Response::Taken`].
    Apply(Vec<(Key, Record)>),
    /// Merge these; once they are durable, send [`Response::Accepted`].
    ApplyOutlines(Vec<Outline>),
    /// The initiator has finished and sent this report. Unite the contexts, then send
    /// [`Response::Ended`].
    Finish(Report),
}

/// The answering side of a session.
///
/// It keeps no state between requests: make one for each request, with a fresh report, and drop it.
/// Requests may come in any order, because each one says all that its answer depends on.
/// After an error, send [`Response::Failed`] and end the stream.
///
/// The caller answers requests in the order in which they came, and reads the next request only
/// after the records of [`Reply::Apply`] are durable, so that a peer cannot fill this node's
/// memory.
#[derive(Clone, Copy, Debug)]
pub struct Responder {
    /// What this side reports about its store.
    pub report: Report,
    /// Set while this side receives many records from another peer: it then refuses to begin a
    /// session that would bring most of them twice.
    pub busy: bool,
    /// How much it answers at once.
    pub limits: SessionLimits,
}

impl Responder {
    /// Answers one request.
    ///
    /// # Errors
    /// [`SessionError::Store`] when the store cannot be read, [`SessionError::Malformed`] when the
    /// request breaks a rule. Nothing was changed.
    pub fn respond<R: Replica>(&self, request: Request, replica: &R) -> Fallible<Reply, R> {
        let (report, limits) = (self.report, &self.limits);
        let answer = match request {
            Request::Begin { root, .. } if self.busy && root != replica.root() => Response::Busy,
            Request::Begin { .. } => Response::Begun { report, root: replica.root() },
            Request::Cut(ranges) => {
                check_ranges(ranges.len())?;
                let cut = |(range, level): &(Range, u8)| cut(replica, range, *level, limits);
                Response::Pieces(ranges.iter().map(cut).collect::<Result<_, _>>()?)
            }
            Request::Want(wanted) => {
                check_ranges(wanted.len())?;
                Response::Given(give(replica, &wanted, limits)?)
            }
            Request::Sketch { level, symbols } => sketch_blocks(replica, level, symbols, limits)?,
            Request::WantSketched { ranges, sketch } => {
                self.give_sketched(replica, &ranges, &sketch)?
            }
            Request::WantKeys(keys) => self.give_keys(replica, keys, Vec::new())?,
            Request::Give(records) => {
                let records = records.into_iter().map(WireRecord::checked);
                return Ok(Reply::Apply(records.collect::<Result<_, _>>()?));
            }
            Request::Offer(outlines) => {
                wire::check_outlines(&outlines)?;
                return Ok(Reply::ApplyOutlines(outlines));
            }
            Request::End { report } => return Ok(Reply::Finish(report)),
            Request::Open(_) | Request::Sums(..) | Request::Runs(_) => {
                return Err(SessionError::unexpected());
            }
        };
        Ok(Reply::Answer(answer))
    }

    /// Tells how the records of ranges differ from those of a sketch.
    fn give_sketched<R: Replica>(
        &self,
        replica: &R,
        ranges: &[Range],
        sketch: &[u8],
    ) -> Fallible<Response, R> {
        let theirs = Sketch::decode(sketch);
        let theirs = theirs.ok_or_else(|| SessionError::Malformed("not a sketch".to_owned()))?;
        let mut records = 0;
        for Range { from, to } in ranges {
            records += replica.sum(from, to.as_deref()).map_err(SessionError::Store)?.count;
        }
        // This side may hold more there than the initiator.
        if records > self.limits.sketched_max.saturating_mul(4) {
            return Ok(Response::Undecoded(u64::MAX));
        }
        let mine = ListedRecords::read(replica, ranges).map_err(SessionError::Store)?;
        let difference = match mine.sketch(theirs.symbols()).difference(&theirs) {
            Ok(difference) => difference,
            Err(elements) => return Ok(Response::Undecoded(elements)),
        };
        let Difference { first, second } = difference;
        let is_short = first.len().max(second.len()) <= LIST_ITEMS_MAX;
        let Some(keys) = mine.keys(&first).filter(|_| is_short) else {
            return Ok(Response::Undecoded(u64::MAX));
        };
        self.give_keys(replica, keys, second.into_iter().collect())
    }

    /// Gives the records of `keys` until the frame is full, and tells which are `lacking` here.
    fn give_keys<R: Replica>(
        &self,
        replica: &R,
        keys: Vec<Key>,
        lacking: Vec<ShortId>,
    ) -> Fallible<Response, R> {
        let (given, rest) = read(replica, keys, &self.limits)?;
        Ok(Response::Decoded { given, rest, lacking })
    }
}

fn check_ranges<E>(ranges: usize) -> Result<(), SessionError<E>> {
    if ranges <= SessionLimits::STANDARD.ranges_max {
        Ok(())
    } else {
        Err(SessionError::Malformed(format!("{ranges} ranges in one request")))
    }
}

/// Lists the range when it holds few records, else cuts it at `level` or, where that gives too many
/// blocks, at a higher one.
fn cut<R: Replica>(
    replica: &R,
    range: &Range,
    level: u8,
    limits: &SessionLimits,
) -> Fallible<CutRange, R> {
    let (from, to) = (&*range.from, range.to.as_deref());
    let held = replica.sum(from, to).map_err(SessionError::Store)?;
    if held.count <= limits.listed_max {
        let mut ids = Vec::new();
        let collect = &mut |listed: Listed<'_>| {
            ids.push(listed.id);
            ControlFlow::Continue(())
        };
        replica.list(from, to, collect).map_err(SessionError::Store)?;
        return Ok(CutRange::Ids(ids));
    }
    let mut level = level.clamp(1, replica.height().max(1));
    let most = limits.children_max.saturating_mul(JOINED_MAX);
    let too_many = |level| replica.boundaries(level, from, to, most.saturating_add(1)) > most;
    while level < replica.height() && too_many(level) {
        level += 1;
    }
    let pieces = replica.pieces(level, from, to).map_err(SessionError::Store)?;
    // Joining comes first, because the next higher level may have no boundary inside the range.
    let joined = pieces.len().div_ceil(limits.children_max.max(1)).max(1);
    let child = |(at, pieces): (usize, &[Piece])| {
        let mut all = Sum::default();
        for (_, sum) in pieces {
            all.add_sum(sum);
        }
        let start = pieces.first().filter(|_| at > 0);
        let short = start.map_or(0, |(start, _)| replica.place(start).short);
        Child { short, count: all.count, low: all.low().to_le_bytes() }
    };
    let children = pieces.chunks(joined).enumerate().map(child).collect();
    Ok(CutRange::Children { level, children })
}

/// Sketches all blocks of `level`, unless they are too many.
fn sketch_blocks<R: Replica>(
    replica: &R,
    level: u8,
    symbols: u32,
    limits: &SessionLimits,
) -> Fallible<Response, R> {
    let level = level.max(1);
    // This side may hold more than the initiator.
    let most = limits.finer_blocks_max().saturating_mul(2);
    if replica.boundaries(level, &[], None, most) == most {
        return Ok(Response::Undecoded(u64::MAX));
    }
    let blocks = replica.pieces(level, &[], None).map_err(SessionError::Store)?;
    let symbols = usize::try_from(symbols).unwrap_or(SYMBOLS_MAX);
    Ok(Response::Sketched(sketch_of(&block_ids(&blocks), symbols).encode()))
}

/// Gives the records of wanted ranges, in order, until the frame is full.
fn give<R: Replica>(
    replica: &R,
    wanted: &[Wanted],
    limits: &SessionLimits,
) -> Fallible<Vec<Given>, R> {
    let (mut answers, mut room) = (Vec::new(), limits.records_bytes_max);
    for wanted in wanted {
        let given = give_range(replica, wanted, &mut room, limits)?;
        let is_empty = given.records.is_empty() && given.outlines.is_empty();
        if given.resume.is_some() && is_empty && !answers.is_empty() {
            // Not even its first record fits: the initiator asks for this range again.
            break;
        }
        let full = given.resume.is_some();
        answers.push(given);
        if full {
            break;
        }
    }
    Ok(answers)
}

/// Lists a wanted range, and picks what is to be given while it fits into `room`, which it reduces.
fn give_range<R: Replica>(
    replica: &R,
    wanted: &Wanted,
    room: &mut usize,
    limits: &SessionLimits,
) -> Fallible<Given, R> {
    // An initiator that lists no ids has no values to reuse, so it gets every record in full.
    let outlined_bytes_min =
        if wanted.ids.is_empty() { u64::MAX } else { limits.outlined_bytes_min };
    let limits = &SessionLimits { outlined_bytes_min, ..*limits };
    let ids: BTreeSet<ShortId> = wanted.ids.iter().copied().collect();
    let (mut seen, mut keys, mut resume) = (BTreeSet::new(), Vec::new(), None);
    let range = &wanted.range;
    let walk = &mut |listed: Listed<'_>| {
        let is_listed = ids.contains(&listed.id);
        if is_listed {
            seen.insert(listed.id);
        }
        let is_wanted = is_listed == (wanted.mode == Mode::Only);
        if is_wanted && resume.is_none() {
            let stays = listed.bytes >= limits.outlined_bytes_min;
            let value_bytes = if stays { 0 } else { listed.bytes };
            let size = wire::record_bytes(listed.key.len(), value_bytes);
            // The first record of a frame always goes, so that the session makes progress.
            if size <= *room || *room == limits.records_bytes_max {
                *room = room.saturating_sub(size);
                keys.push(Key::from_bytes(listed.key));
            } else {
                resume = Some(Bytes::copy_from_slice(listed.key));
            }
        }
        if resume.is_some() { ControlFlow::Break(()) } else { ControlFlow::Continue(()) }
    };
    replica.list(&range.from, range.to.as_deref(), walk).map_err(SessionError::Store)?;
    let keys = keys.into_iter().collect::<Result<_, _>>()?;
    let (mut given, rest) = read(replica, keys, limits)?;
    if wanted.ids.is_empty() {
        given.outlines.clear();
    }
    // A record has grown since it was listed.
    let grown = rest.first().map(|key| Bytes::copy_from_slice(key.as_bytes()));
    let resume = grown.or(resume);
    let unknown = |(at, id): (usize, &ShortId)| {
        (!seen.contains(id)).then(|| u32::try_from(at).unwrap_or(u32::MAX))
    };
    let unknown = match (wanted.mode, &resume) {
        (Mode::AllBut, _) | (Mode::Only, None) => {
            wanted.ids.iter().enumerate().filter_map(unknown).collect()
        }
        // The rest of the range may hold the others.
        (Mode::Only, Some(_)) => Vec::new(),
    };
    Ok(Given { unknown, resume, ..given })
}

/// Reads the records of `keys` until a frame is full, and gives the keys of the others.
fn read<R: Replica>(
    replica: &R,
    keys: Vec<Key>,
    limits: &SessionLimits,
) -> Fallible<(Given, Vec<Key>), R> {
    let (mut records, mut outlines) = (Vec::new(), Vec::new());
    let (mut keys, mut rest, mut bytes) = (keys.into_iter(), Vec::new(), 0);
    for key in keys.by_ref() {
        if bytes > limits.records_bytes_max {
            rest.push(key);
            break;
        }
        let outline = replica.outline(&key, limits.outlined_bytes_min);
        if let Some(header) = outline.map_err(SessionError::Store)? {
            bytes += wire::record_bytes(key.as_bytes().len(), 0);
            outlines.push((key, Some(header)));
            continue;
        }
        let Some(record) = replica.record(&key).map_err(SessionError::Store)? else {
            bytes += wire::record_bytes(key.as_bytes().len(), 0);
            outlines.push((key, None));
            continue;
        };
        let record = WireRecord::new(key, record);
        bytes += record.size();
        if bytes > limits.records_bytes_max && !records.is_empty() {
            rest.push(record.key);
            break;
        }
        records.push(record);
    }
    rest.extend(keys);
    Ok((Given { records, outlines, ..Given::default() }, rest))
}
