//! Rateless invertible Bloom lookup tables (IBLTs), which find the difference between two large
//! sets.
//!
//! A sketch is an array of symbols, each combining the ids of some elements. Subtracting two
//! sketches cancels the common ids. A symbol left with a single id reveals it, and removing that id
//! from the other symbols reveals more. Decoding needs about 1.4 symbols per differing element,
//! regardless of the set size.
//!
//! Symbol i covers an element with probability 1 / (1 + i / 2), so any prefix is a valid sketch.
//! See Yang, Gilad and Alizadeh, "Practical Rateless Set Reconciliation" (SIGCOMM 2024).
//!
//! Decoding takes bounded time on any input, and only succeeds if it accounts for every symbol.

use std::collections::BTreeSet;

use bytes::Bytes;

use super::merkle::ShortId;

/// The maximum number of symbols in a sketch.
pub const SYMBOLS_MAX: usize = 1 << 16;
/// The approximate encoded size of a symbol.
pub const SYMBOL_BYTES: usize = 13;
/// An upper bound on set sizes that keeps [`estimate_difference`] from overflowing.
const COUNT_MAX: i64 = 1 << 34;

/// One cell of a sketch. In a difference, elements of the second set count as -1.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
struct Symbol {
    /// The XOR of the ids.
    ids: u64,
    /// The XOR of their checksums, used to detect when a single id remains.
    checks: u32,
    count: i64,
}

impl Symbol {
    fn change(&mut self, id: u64, check: u32, count: i64) {
        self.ids ^= id;
        self.checks ^= check;
        self.count += count;
    }
}

/// A sketch of a set of ids.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Sketch(Vec<Symbol>);

/// The symmetric difference of two sets.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct SetDifference {
    /// Elements that are only in the first set.
    pub first: BTreeSet<ShortId>,
    /// Elements that are only in the second set.
    pub second: BTreeSet<ShortId>,
}

impl Sketch {
    /// Creates an empty sketch. `symbols` is clamped to between 1 and [`SYMBOLS_MAX`].
    pub fn new(symbols: usize) -> Self {
        Self(vec![Symbol::default(); symbols.clamp(1, SYMBOLS_MAX)])
    }

    /// Returns the size that almost always decodes a difference of `elements`, or `None` if that
    /// exceeds the limit.
    pub fn symbols_for(elements: u64) -> Option<usize> {
        let elements = elements.min(SYMBOLS_MAX as u64);
        let symbols = elements + elements * 9 / 25 + 3 * elements.isqrt() + 2;
        usize::try_from(symbols).ok().filter(|symbols| *symbols <= SYMBOLS_MAX)
    }

    /// Returns the number of symbols.
    pub fn symbols(&self) -> usize {
        self.0.len()
    }

    /// Adds an element, which must not be in the set yet.
    pub fn add(&mut self, id: ShortId) {
        self.change(u64::from_le_bytes(id), 1, &mut |_| {});
    }

    /// Updates the symbols that cover `id` and calls `changed` with each index.
    fn change(&mut self, id: u64, count: i64, changed: &mut dyn FnMut(usize)) {
        let check = checksum(id);
        let mut place = 0;
        let mut state = id;
        while let Some(symbol) = self.0.get_mut(place) {
            symbol.change(id, check, count);
            changed(place);
            place = next_place(place, &mut state);
        }
    }

    /// Decodes the difference between this sketch and another of the same size.
    ///
    /// # Errors
    /// If decoding fails, returns an estimate of the number of differing elements.
    pub fn difference(mut self, second: &Self) -> Result<SetDifference, u64> {
        for (mine, theirs) in self.0.iter_mut().zip(&second.0) {
            mine.change(theirs.ids, theirs.checks, -theirs.count);
        }
        let estimated = estimate_difference(&self.0);
        let mut difference = SetDifference::default();
        let mut places: Vec<_> = (0..self.0.len()).collect();
        // Each decoded element permanently empties a symbol, which bounds the loop.
        let mut left = self.0.len();
        while let Some(place) = places.pop() {
            let Some(Symbol { ids, checks, count }) = self.0.get(place).copied() else { continue };
            if count.abs() != 1 || checksum(ids) != checks {
                continue;
            }
            let side = if count == 1 { &mut difference.first } else { &mut difference.second };
            if left == 0 || !side.insert(ids.to_le_bytes()) {
                return Err(estimated);
            }
            left -= 1;
            self.change(ids, -count, &mut |place| places.push(place));
        }
        let is_told = self.0.iter().all(|symbol| *symbol == Symbol::default())
            && self.0.len() == second.0.len()
            && difference.first.is_disjoint(&difference.second);
        if is_told { Ok(difference) } else { Err(estimated) }
    }

    /// Encodes the set size, followed by each symbol. Counts are stored relative to their expected
    /// value.
    pub fn encode(&self) -> Bytes {
        let total = self.0.first().map_or(0, |symbol| symbol.count);
        let mut bytes = Vec::with_capacity(8 + self.0.len() * (SYMBOL_BYTES + 1));
        put_number(&mut bytes, total);
        for (place, symbol) in (0..).zip(&self.0) {
            bytes.extend(symbol.ids.to_le_bytes());
            bytes.extend(symbol.checks.to_le_bytes());
            put_number(&mut bytes, symbol.count - expected_count(total, place));
        }
        bytes.into()
    }

    /// Parses the output of [`Self::encode`]. Returns `None` if it is invalid.
    pub fn decode(mut bytes: &[u8]) -> Option<Self> {
        let total = take_number(&mut bytes)?;
        let mut symbols = Vec::new();
        while !bytes.is_empty() {
            if symbols.len() == SYMBOLS_MAX {
                return None;
            }
            let (ids, rest) = bytes.split_first_chunk()?;
            let (checks, rest) = rest.split_first_chunk()?;
            bytes = rest;
            let place = i64::try_from(symbols.len()).ok()?;
            let count = take_number(&mut bytes)? + expected_count(total, place);
            let ids = u64::from_le_bytes(*ids);
            let checks = u32::from_le_bytes(*checks);
            symbols.push(Symbol { ids, checks, count });
        }
        if symbols.is_empty() { None } else { Some(Self(symbols)) }
    }
}

/// Returns the next index that covers an element. From index i, the result exceeds j with
/// probability (i + 1) (i + 2) / ((j + 1) (j + 2)).
fn next_place(place: usize, state: &mut u64) -> usize {
    *state = state.wrapping_add(0x9e37_79b9_7f4a_7c15);
    let random = (mix(*state) >> 33) + 1;
    let at = place as u64 + 1;
    let least = ((at * (at + 1)) << 31) / random + 1;
    let root = least.isqrt();
    let next = if root * (root + 1) < least { root } else { root - 1 };
    usize::try_from(next).unwrap_or(usize::MAX)
}

/// The `SplitMix64` finalizer.
fn mix(mut bits: u64) -> u64 {
    bits = (bits ^ (bits >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    bits = (bits ^ (bits >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    bits ^ (bits >> 31)
}

fn checksum(id: u64) -> u32 {
    let [a, b, c, d, ..] = mix(id ^ 0x6b76_7320_7379_6d62).to_le_bytes();
    u32::from_le_bytes([a, b, c, d])
}

/// Returns the expected count at `place` for a set of `total` elements.
fn expected_count(total: i64, place: i64) -> i64 {
    2 * total / (place + 2)
}

/// Estimates the size of a difference from the variance of its symbol counts.
fn estimate_difference(symbols: &[Symbol]) -> u64 {
    let net = symbols.first().map_or(0, |symbol| symbol.count);
    let mut sum = 0_u128;
    let mut places = 0_u128;
    for (place, symbol) in (0..).zip(symbols).skip(1) {
        let strays = i128::from(symbol.count) * (place + 2) - 2 * i128::from(net);
        sum += strays.unsigned_abs().pow(2) / (2 * place.unsigned_abs());
        places += 1;
    }
    let spread = u64::try_from(sum / places.max(1)).unwrap_or(u64::MAX);
    spread.max(net.unsigned_abs())
}

/// Appends a zigzag varint.
fn put_number(bytes: &mut Vec<u8>, number: i64) {
    let mut rest = (number << 1 ^ number >> 63).cast_unsigned();
    while rest > 0x7f {
        bytes.push(rest.to_le_bytes()[0] | 0x80);
        rest >>= 7;
    }
    bytes.push(rest.to_le_bytes()[0]);
}

/// Reads a zigzag varint. Returns `None` if it is truncated or exceeds [`COUNT_MAX`].
fn take_number(bytes: &mut &[u8]) -> Option<i64> {
    let mut number = 0;
    for shift in (0..42).step_by(7) {
        let (byte, rest) = bytes.split_first()?;
        *bytes = rest;
        number |= u64::from(byte & 0x7f) << shift;
        if byte & 0x80 == 0 {
            let number = (number >> 1).cast_signed() ^ -(number & 1).cast_signed();
            return (number.abs() <= COUNT_MAX).then_some(number);
        }
    }
    None
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    /// Returns a pseudorandom id for element `n`.
    fn id(n: u64) -> ShortId {
        mix(n.wrapping_add(1).wrapping_mul(0x9e37_79b9_7f4a_7c15)).to_le_bytes()
    }

    fn sketch(symbols: usize, elements: impl IntoIterator<Item = u64>) -> Sketch {
        let mut sketch = Sketch::new(symbols);
        elements.into_iter().for_each(|n| sketch.add(id(n)));
        sketch
    }

    #[test]
    fn the_bytes_are_pinned() {
        let bytes = sketch(4, 0..100).encode();
        let text = bytes.iter().fold(String::new(), |text, byte| text + &format!("{byte:02x}"));
        assert_eq!(text, GOLDEN, "this change breaks compatibility between releases");
    }

    const GOLDEN: &str = "c801b08313b6129719fe1ef613e4008ffd878118405bbf4404d8010b804a69fdb6ad82d9\
                          51f88cc7076dff95c52e3e6b4e582ed84c0a";

    /// The success rates printed here were used to tune `symbols_for`.
    #[test]
    fn the_usual_number_of_symbols_decodes_nearly_all_differences() {
        for (elements, runs) in [(1, 400), (2, 400), (5, 400), (20, 400), (200, 200), (3000, 20)] {
            let symbols = Sketch::symbols_for(elements).unwrap();
            let mut told = 0;
            for run in 0..runs {
                let all = (run << 32)..(run << 32) + elements;
                let (first, second) = all.clone().partition::<Vec<_>, _>(|n| n % 3 == 0);
                let difference = sketch(symbols, first).difference(&sketch(symbols, second));
                told += u64::from(difference.is_ok());
            }
            println!("{elements} elements, {symbols} symbols: {told} of {runs}");
            assert!(told * 100 >= runs * 90, "{told} of {runs}");
        }
    }

    #[test]
    fn an_undecodable_difference_is_estimated() {
        for (symbols, most) in [(16, 3), (64, 2), (256, 2)] {
            for elements in [600, 5000] {
                let mut sum = 0;
                let mut good = 0;
                for run in 0..100 {
                    let all = (run << 32)..(run << 32) + elements;
                    let (first, second) = all.partition::<Vec<_>, _>(|n| n % 5 < 2);
                    let estimated = sketch(symbols, first).difference(&sketch(symbols, second));
                    let estimated = estimated.expect_err("too few symbols");
                    good += u64::from((elements / most..=elements * most).contains(&estimated));
                    sum += estimated;
                }
                println!("{elements} by {symbols} symbols: {} on average, {good} good", sum / 100);
                assert!(
                    good >= 90 && (elements * 8 / 10..elements * 12 / 10).contains(&(sum / 100))
                );
            }
        }
    }

    #[test]
    fn sketches_of_different_lengths_do_not_decode() {
        assert!(sketch(8, 0..3).difference(&sketch(9, 0..3)).is_err());
        assert!(sketch(9, 0..3).difference(&sketch(8, 0..3)).is_err());
        assert_eq!(sketch(8, 0..3).difference(&sketch(8, 0..3)), Ok(SetDifference::default()));
    }

    /// A decoded element must be consistent with all the other symbols.
    #[test]
    fn a_partly_decoded_difference_is_not_returned() {
        let ours = sketch(16, 0..50);
        let mut theirs = sketch(16, 0..49);
        assert_eq!(ours.clone().difference(&theirs).map(|all| all.first), Ok([id(49)].into()));
        if let Some(last) = theirs.0.last_mut() {
            last.change(7, 7, 0);
        }
        assert!(ours.difference(&theirs).is_err());
    }

    proptest! {
        /// Decoding may fail at any size, so this only checks that successful results are correct.
        #[test]
        fn a_decoded_difference_is_correct(
            same in 0..300_u64, first in 0..60_u64, second in 0..60_u64, symbols in 1..200_usize,
        ) {
            let at = same + first;
            let end = same + first + second;
            let ours = sketch(symbols, 0..at);
            let theirs = sketch(symbols, (0..same).chain(at..end));
            let theirs = Sketch::decode(&theirs.encode());
            prop_assert_eq!(theirs.as_ref().map(Sketch::symbols), Some(symbols));
            if let Ok(difference) = ours.difference(&theirs.unwrap()) {
                prop_assert_eq!(difference.first, (same..at).map(id).collect());
                prop_assert_eq!(difference.second, (at..end).map(id).collect());
            }
        }

        #[test]
        fn decoding_arbitrary_bytes_as_a_sketch_terminates(
            mut bytes in proptest::collection::vec(any::<u8>(), 0..400),
            at in any::<prop::sample::Index>(), with in any::<u8>(),
        ) {
            if let Some(any) = Sketch::decode(&bytes) {
                let _ = Sketch::new(any.symbols()).difference(&any);
            }
            bytes = sketch(20, 0..30).encode().to_vec();
            let at = at.index(bytes.len());
            bytes[at] ^= with;
            if let Some(changed) = Sketch::decode(&bytes) {
                let told = sketch(changed.symbols(), 0..30).difference(&changed);
                prop_assert_eq!(told.is_ok(), with == 0);
            }
        }
    }
}
