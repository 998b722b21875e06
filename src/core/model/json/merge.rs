//! The three-way merge of JSON documents.
//!
//! It copies pieces of text, so numbers, order and layout survive. Objects are entered without
//! being compared first, because a comparison at every level would read deep values many times.

use std::collections::BTreeSet;
use std::ops::Range;

use super::{Cursor, Members, decoded, equal, long_containers, pointer_segment};

/// The most fields that a [`Conflict`] names.
const FIELDS_MAX: usize = 100;
/// A field with a longer pointer is named by an object that contains it.
const POINTER_BYTES_MAX: usize = 1024;
/// Added fields do not copy more spacing than this, or the result could grow quadratically.
const SPACING_BYTES_MAX: usize = 64;

/// Both sides changed the same fields in different ways.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("both sides changed the same fields in different ways")]
pub struct Conflict {
    /// Up to 100 JSON pointers, sorted. `""` is the whole document. A field whose pointer would
    /// exceed 1,024 bytes is named by the nearest object around it whose pointer fits.
    pub fields: Vec<String>,
}

/// Returns `ours` with the changes that `theirs` made to `base`. All must have passed
/// [`check_document`](super::check_document).
///
/// Objects merge field by field, and one that both sides created counts as empty before. Any other
/// value is one field, and so is an object that repeats a name. Values are compared as in
/// [`Text::equals`](super::Text::equals), so a change of layout is no change.
///
/// # Errors
/// Names the fields that both sides changed differently. Removing a field is a change too.
pub fn merge_three_way(base: Option<&str>, ours: &str, theirs: &str) -> Result<String, Conflict> {
    let (base, ours, theirs) =
        (base.map(Document::new), Document::new(ours), Document::new(theirs));
    let root = ours.root();
    let mut merge = Merge::default();
    merge.text.push_str(ours.slice(0..root.start));
    let base = base.as_ref().map(Document::root);
    if let Some(merged) = merge.decide(base, Some(root), Some(theirs.root())) {
        merge.write(merged);
    }
    merge.text.push_str(ours.slice(root.end..ours.text.len()));
    if merge.conflicts.is_empty() {
        return Ok(merge.text);
    }
    Err(Conflict { fields: merge.conflicts.into_iter().collect() })
}

struct Document<'a> {
    text: &'a str,
    long: Vec<Range<u32>>,
}

impl<'a> Document<'a> {
    fn new(text: &'a str) -> Self {
        Self { text, long: long_containers(text) }
    }

    fn slice(&self, range: Range<usize>) -> &'a str {
        self.text.get(range).unwrap_or_default()
    }

    fn root(&self) -> Value<'_> {
        self.value(&mut Cursor::new(self.text))
    }

    /// Consumes the next value.
    fn value(&self, cursor: &mut Cursor<'_>) -> Value<'_> {
        cursor.peek();
        let start = cursor.at;
        cursor.skip(&self.long);
        Value { document: self, start, end: cursor.at }
    }
}

#[derive(Clone, Copy)]
struct Value<'a> {
    document: &'a Document<'a>,
    start: usize,
    end: usize,
}

impl<'a> Value<'a> {
    fn text(self) -> &'a str {
        self.document.slice(self.start..self.end)
    }

    fn cursor(self) -> Cursor<'a> {
        Cursor { text: self.document.text, at: self.start }
    }

    /// Returns `None` for a value that counts as one field.
    fn object(self) -> Option<Object<'a>> {
        let Document { text, long } = self.document;
        let members = self.text().starts_with('{').then(|| Members::of(text, long, self.start))?;
        (!members.repeats_a_name()).then_some(Object { value: self, members })
    }

    /// Iterates over the fields of an object, in the order of its text.
    fn fields(self) -> impl Iterator<Item = Field<'a>> {
        let (document, mut cursor) = (self.document, self.cursor());
        cursor.take(b'{');
        std::iter::from_fn(move || {
            let from = cursor.at;
            if !cursor.more(b'}') {
                return None;
            }
            let name_at = cursor.at;
            let name = cursor.name();
            let value = document.value(&mut cursor);
            let before = document.slice(from..name_at);
            let colon = document.slice(name_at + name.len()..value.start);
            Some(Field { before, name, colon, value })
        })
    }
}

impl PartialEq for Value<'_> {
    fn eq(&self, other: &Self) -> bool {
        let long = (&*self.document.long, &*other.document.long);
        self.text() == other.text() || equal(&mut self.cursor(), &mut other.cursor(), long)
    }
}

/// A field and its layout.
#[derive(Clone, Copy)]
struct Field<'a> {
    /// All that is between the previous field, or the opening brace, and the name.
    before: &'a str,
    /// With its quotes.
    name: &'a str,
    /// With the space around it.
    colon: &'a str,
    value: Value<'a>,
}

struct Object<'a> {
    value: Value<'a>,
    members: Members<'a>,
}

impl<'a> Object<'a> {
    /// Finds a field by its quoted name, unless it has been taken before.
    fn take(&mut self, name: &str) -> Option<Value<'a>> {
        let Range { start, end } = self.members.take(name)?;
        Some(Value { start, end, ..self.value })
    }
}

/// What a value of the result is made from.
enum Source<'a> {
    OneSide(Value<'a>),
    BothSides(Box<Objects<'a>>),
}

struct Objects<'a> {
    base: Option<Object<'a>>,
    ours: Value<'a>,
    theirs: Object<'a>,
}

impl<'a> Objects<'a> {
    fn of(base: Option<Value<'a>>, ours: Value<'a>, theirs: Value<'a>) -> Option<Self> {
        let base = match base {
            Some(base) => Some(base.object()?),
            None => None,
        };
        Some(Self { base, ours: ours.object()?.value, theirs: theirs.object()? })
    }
}

#[derive(Default)]
struct Merge {
    text: String,
    /// The JSON pointer of the current field.
    pointer: String,
    conflicts: BTreeSet<String>,
}

impl Merge {
    /// Decides the current field. `None` stands for a field that is absent.
    fn decide<'a>(
        &mut self,
        base: Option<Value<'a>>,
        ours: Option<Value<'a>>,
        theirs: Option<Value<'a>>,
    ) -> Option<Source<'a>> {
        if let Some(objects) = ours.zip(theirs).and_then(|(a, b)| Objects::of(base, a, b)) {
            return Some(Source::BothSides(Box::new(objects)));
        }
        if base == theirs || ours == theirs {
            return ours.map(Source::OneSide);
        }
        if base == ours {
            return theirs.map(Source::OneSide);
        }
        self.note_conflict();
        None
    }

    fn note_conflict(&mut self) {
        let mut pointer = self.pointer.as_str();
        if pointer.len() > POINTER_BYTES_MAX {
            let (start, _) = pointer.split_at(pointer.floor_char_boundary(POINTER_BYTES_MAX + 1));
            pointer = start.rsplit_once('/').unwrap_or_default().0;
        }
        if self.conflicts.len() < FIELDS_MAX {
            self.conflicts.insert(pointer.to_owned());
        }
    }

    fn write(&mut self, source: Source<'_>) {
        match source {
            Source::OneSide(value) => self.text.push_str(value.text()),
            Source::BothSides(objects) => self.write_object(*objects),
        }
    }

    /// Writes our fields in their order, and then those that only the other side has.
    fn write_object(&mut self, Objects { mut base, ours, mut theirs }: Objects<'_>) {
        // The space after the brace stays, whichever field comes first now.
        let mut opening = Some(ours.fields().next().map_or("", |first| first.before));
        let last = ours.fields().last();
        let (before, colon) = last
            .map(|last| (last.before, last.colon))
            .filter(|(before, colon)| before.len() + colon.len() <= SPACING_BYTES_MAX)
            .unwrap_or(("", ":"));
        let our_fields = ours.fields().map(|field| (field, Some(field.value)));
        let their_fields = theirs.value.fields().map(|it| (Field { before, colon, ..it }, None));
        self.text.push('{');
        for (field, our_value) in our_fields.chain(their_fields) {
            let their_value = theirs.take(field.name);
            if our_value.is_none() && their_value.is_none() {
                // Both sides have this field, so it has had its turn.
                continue;
            }
            let base_value = base.as_mut().and_then(|base| base.take(field.name));
            let parent = self.pointer.len();
            self.pointer.extend(["/", &pointer_segment(&decoded(field.name))]);
            if let Some(source) = self.decide(base_value, our_value, their_value) {
                match opening.take() {
                    Some(opening) => self.text.push_str(opening),
                    None if field.before.contains(',') => self.text.push_str(field.before),
                    None => self.text.extend([",", field.before]),
                }
                self.text.extend([field.name, field.colon]);
                self.write(source);
            }
            self.pointer.truncate(parent);
        }
        let closing = last.map_or(ours.start + 1, |last| last.value.end);
        self.text.push_str(ours.document.slice(closing..ours.end));
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use serde_json::{Map, Value as Tree, json};

    use super::super::{READ, SKIPPED, check_document};
    use super::*;

    fn merged(base: &str, ours: &str, theirs: &str) -> Result<String, Vec<String>> {
        for text in [base, ours, theirs] {
            check_document(text.as_bytes()).unwrap();
        }
        merge_three_way(Some(base), ours, theirs).map_err(|conflict| conflict.fields)
    }

    fn object(fields: impl Iterator<Item = String>) -> String {
        format!("{{{}}}", fields.collect::<Vec<_>>().join(","))
    }

    #[test]
    fn numbers_order_and_our_layout_survive() {
        let base = r#"{"gone":0,"id":9007199254740992,"price":1.5,"stock":{"a":1,"b":1}}"#;
        let ours = "{\n  \"gone\": 0,\n  \"stock\": { \"b\": 2, \"a\": 1 },\n\n  \
                    \"id\": 9007199254740992,\n  \"price\": 1.50\n}\n";
        let theirs =
            r#"{"new":1E400,"\u0069d":9007199254740993,"price":1.5,"stock":{"a":0,"b":1}}"#;
        let expected = "{\n  \"stock\": { \"b\": 2, \"a\": 0 },\n\n  \
                        \"id\": 9007199254740993,\n  \"price\": 1.50,\n  \"new\": 1E400\n}\n";
        assert_eq!(merged(base, ours, theirs).unwrap(), expected);
    }

    #[test]
    fn an_object_that_repeats_a_name_is_one_field() {
        let text = |x, y, z| format!(r##"{{"a":{{"#":"","x":{x},"\u0023":"","y":{y}}},"z":{z}}}"##);
        assert_eq!(merged(&text(0, 0, 0), &text(0, 0, 1), &text(0, 1, 0)), Ok(text(0, 1, 1)));
        assert_eq!(merged(&text(0, 0, 0), &text(1, 0, 0), &text(0, 1, 0)).unwrap_err(), ["/a"]);
        // The order of a repeated name's values matters, and the place of another name does not.
        let twice = |n: usize| format!(r#""{}":{n}"#, n * 7 % 25);
        let other = || std::iter::once(r#""other":0"#.to_owned());
        let base = object(other().chain((0..50).map(twice)));
        let moved = object((0..50).map(twice).chain(other()));
        let reversed = object((0..50).rev().map(twice).chain(other()));
        assert_eq!(merged(&base, &moved, "1").unwrap(), "1");
        assert_eq!(merged(&base, &reversed, "1").unwrap_err(), [""]);
    }

    #[test]
    fn a_conflict_has_a_bounded_size() {
        let wide = |value| object((0..1000).map(|n| format!(r#""{n}":{value}"#)));
        assert_eq!(merged(&wide(0), &wide(1), &wide(2)).unwrap_err().len(), FIELDS_MAX);
        let fits = "ü".repeat((POINTER_BYTES_MAX - "/a/x".len()) / 2) + "x";
        let long = |n| format!(r#"{{"a":{{"{fits}":{{"b":{n},"c":{n}}},"{fits}ü":{n}}}}}"#);
        let fields = merged(&long(0), &long(1), &long(2)).unwrap_err();
        assert_eq!(fields, ["/a".to_owned(), format!("/a/{fits}")]);
    }

    #[test]
    fn the_work_and_the_result_grow_with_the_input_alone() {
        const FIELDS: usize = 20_000;
        let field = |n: usize, changed| format!(r#""{n}":{}"#, u8::from(n == changed));
        let wide = |changed| object((0..FIELDS).map(|n| field(n, changed)));
        let reversed = object((0..FIELDS).rev().map(|n| field(n, 2)));
        let deep = |inner: &str| format!("{}{inner}{}", r#"{"a":"#.repeat(127), "}".repeat(127));
        let spacious = format!(r#"{{{}"a":0}}"#, " ".repeat(10_000));
        for (base, ours, theirs) in [
            (deep(&wide(0)), deep(&wide(1)), deep(&reversed)),
            ("{}".to_owned(), spacious, wide(0)),
        ] {
            let input = base.len() + ours.len() + theirs.len();
            SKIPPED.set(0);
            READ.set(0);
            let text = merge_three_way(Some(&base), &ours, &theirs).unwrap();
            assert!(text.len() <= input && text.contains(":1"));
            let (skipped, read) = (SKIPPED.get(), READ.get());
            assert!(skipped < input && read < 20 * input, "{skipped} and {read} for {input}");
        }
    }

    /// The same rules, on trees.
    fn model(
        sides: [Option<&Tree>; 3],
        pointer: &str,
        conflicts: &mut Vec<String>,
    ) -> Option<Tree> {
        match sides {
            [base, ours, theirs] if base == theirs || ours == theirs => ours.cloned(),
            [base, ours, theirs] if base == ours => theirs.cloned(),
            [
                None | Some(Tree::Object(_)),
                Some(Tree::Object(ours)),
                Some(Tree::Object(theirs)),
            ] => {
                let names: BTreeSet<_> = ours.keys().chain(theirs.keys()).collect();
                let fields = names.into_iter().filter_map(|name| {
                    let step = name.replace('~', "~0").replace('/', "~1");
                    let values = sides.map(|side| side?.get(name));
                    Some((name.clone(), model(values, &format!("{pointer}/{step}"), conflicts)?))
                });
                Some(Tree::Object(fields.collect()))
            }
            _ => {
                conflicts.push(pointer.to_owned());
                None
            }
        }
    }

    /// Generates a base and two sides. Most fields are changed by at most one of them.
    fn sides() -> impl Strategy<Value = [Option<Tree>; 3]> {
        let long = json!({ "a": "}".repeat(300) });
        let values = [json!(null), json!(1), json!("\",:"), json!([1]), json!([1, {}]), long];
        let value = proptest::option::weighted(0.7, proptest::sample::select(values.to_vec()));
        let choice = prop_oneof![
            3 => Just([0, 0, 1]), 3 => Just([0, 1, 0]), 1 => Just([0, 1, 1]), 1 => Just([0, 1, 2])
        ];
        let leaf = (proptest::array::uniform3(value), choice)
            .prop_map(|(values, choice)| choice.map(|at: usize| values[at].clone()));
        let objects = |inner: BoxedStrategy<[Option<Tree>; 3]>| {
            let fields = proptest::collection::btree_map("[a~/\"ü]{0,2}", inner, 0..5);
            (fields, 0..20_usize, any::<bool>()).prop_map(|(fields, odd_side, is_absent)| {
                std::array::from_fn(|side| {
                    let fields = fields
                        .iter()
                        .filter_map(|(name, values)| Some((name.clone(), values[side].clone()?)));
                    let object = Tree::Object(fields.collect::<Map<_, _>>());
                    if side == odd_side { (!is_absent).then_some(json!(0)) } else { Some(object) }
                })
            })
        };
        objects(leaf.prop_recursive(3, 24, 3, objects).boxed())
    }

    /// Serializes a tree in one of four layouts. The last also reverses the fields.
    fn write(tree: &Tree, layout: usize) -> String {
        match (layout, tree) {
            (0, _) => tree.to_string(),
            (1, _) => format!("{tree:#}\n"),
            (_, Tree::Object(fields)) => {
                let field = |(name, value): (&String, &Tree)| {
                    let name = json!(name).to_string().replace('a', r"\u0061");
                    format!(" {name}\t:{} ", write(value, layout))
                };
                let fields = fields.iter().map(field);
                if layout == 2 { object(fields) } else { object(fields.rev()) }
            }
            _ => format!(" {tree}"),
        }
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(1000))]

        #[test]
        fn texts_merge_like_their_trees(
            [base, ours, theirs] in sides(),
            layouts in [0..4_usize, 0..4_usize, 0..4_usize],
        ) {
            let (ours, theirs) = (ours.unwrap_or_default(), theirs.unwrap_or_default());
            let mut fields = Vec::new();
            let expected = model([base.as_ref(), Some(&ours), Some(&theirs)], "", &mut fields);
            fields.sort();
            let base_text = base.as_ref().map(|base| write(base, layouts[0]));
            let (our_text, their_text) = (write(&ours, layouts[1]), write(&theirs, layouts[2]));
            match merge_three_way(base_text.as_deref(), &our_text, &their_text) {
                Err(conflict) => prop_assert_eq!(conflict.fields, fields),
                Ok(text) => {
                    prop_assert!(fields.is_empty(), "{} hides {:?}", text, fields);
                    prop_assert!(super::super::check(text.as_bytes()).is_ok(), "{}", text);
                    prop_assert!(expected.as_ref() != Some(&ours) || text == our_text, "{}", text);
                    prop_assert_eq!(serde_json::from_str(&text).ok(), expected);
                }
            }
        }
    }
}
