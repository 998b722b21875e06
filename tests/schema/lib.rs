//! Describes what is sent, stored or hashed, and compares that with every release.
//!
//! A description is a set of lines. A release has its own in `tests/fixtures/VERSION/schema`, and
//! every later build must still produce all of them. So a variant can be appended to an enum, and a
//! field added to a JSON object, but nothing can be moved, changed or removed.
//!
//! The one exception is a retired variant. A unit variant with the name `Reserved` and its position,
//! such as `Reserved1`, takes its place, so that the later variants keep their numbers.

#![allow(clippy::expect_used, reason = "only tests use this crate")]

use std::any::type_name;
use std::collections::BTreeSet;
use std::fmt::{Debug, Write as _};
use std::fs;
use std::path::Path;

use serde::de::DeserializeOwned;
use serde_reflection::{ContainerFormat, Format, Named, Tracer, TracerConfig, VariantFormat};

/// Valid as a uuid and as JSON.
const SAMPLE_BYTES: &[u8] = b"1234567890123456";
/// Valid as a key, a content type and a hub's address.
const SAMPLE_TEXT: &str = "a";

/// The description of some formats.
#[derive(Debug, Default)]
pub struct Schema(BTreeSet<String>);

impl Schema {
    /// Adds a type that is encoded with bincode, and the structs in it. Each enum in it needs a call
    /// of its own.
    pub fn bincode<T: DeserializeOwned>(&mut self) -> &mut Self {
        self.trace::<T>(SAMPLE_TEXT, false);
        self
    }

    /// Like [`Self::bincode`], for a tuple or a list, which has no name of its own.
    pub fn named<T: DeserializeOwned>(&mut self, name: &str) -> &mut Self {
        let format = self.trace::<T>(SAMPLE_TEXT, false);
        self.0.insert(format!("({name}) {}", describe(&format)));
        self
    }

    /// Adds a type that is encoded as JSON.
    pub fn json<T: DeserializeOwned>(&mut self) -> &mut Self {
        self.json_with::<T>(SAMPLE_TEXT)
    }

    /// Like [`Self::json`], for a type that needs this `text` in its strings.
    pub fn json_with<T: DeserializeOwned>(&mut self, text: &'static str) -> &mut Self {
        self.trace::<T>(text, true);
        self
    }

    /// Adds a constant, or the hash of a fixed input.
    pub fn value(&mut self, name: &str, value: impl Debug) -> &mut Self {
        self.0.insert(format!("({name}) = {value:02x?}"));
        self
    }

    fn trace<T: DeserializeOwned>(&mut self, text: &'static str, has_names: bool) -> Format {
        let config = TracerConfig::default()
            .default_u16_value(1)
            .default_u32_value(1)
            .default_u64_value(1)
            .default_borrowed_str_value(text)
            .default_string_value(text.to_owned())
            .default_borrowed_bytes_value(SAMPLE_BYTES)
            .default_byte_buf_value(SAMPLE_BYTES.to_vec());
        let mut tracer = Tracer::new(config);
        let found = tracer.trace_simple_type::<T>().map_err(|why| (type_name::<T>(), why));
        let (root, _) = found.expect("the samples are valid");
        for (name, container) in tracer.registry_unchecked() {
            let shape = match container {
                ContainerFormat::Enum(variants) => {
                    // Of any other enum, the tracer has only seen a part.
                    if root == Format::TypeName(name.clone()) {
                        self.0.extend(variants.iter().map(
                            |(index, Named { name: variant, value })| {
                                format!("{name} {index:02} {variant}{}", describe_variant(value))
                            },
                        ));
                    }
                    continue;
                }
                ContainerFormat::Struct(all) if has_names => {
                    self.0.extend(all.chunks(1).map(|one| format!("{name} {}", fields(one))));
                    continue;
                }
                ContainerFormat::Struct(all) => format!("{{ {} }}", fields(&all)),
                ContainerFormat::TupleStruct(all) => tuple(&all),
                ContainerFormat::NewTypeStruct(inner) => tuple(&[*inner]),
                ContainerFormat::UnitStruct => tuple(&[]),
            };
            self.0.insert(format!("{name} {shape}"));
        }
        root
    }

    /// Panics unless it has every line that a release has in its file `part`. With `KVS_TEST_RECORD`,
    /// it first writes that file for the release in that directory.
    pub fn check(&self, part: &str) {
        let file = |release: &Path| release.join(format!("schema/{part}.txt"));
        if let Some(release) = std::env::var_os("KVS_TEST_RECORD") {
            let mut text = String::new();
            self.0.iter().try_for_each(|line| writeln!(text, "{line}")).expect("it is a string");
            fs::create_dir_all(Path::new(&release).join("schema")).expect("a directory");
            fs::write(file(release.as_ref()), text).expect("a file");
        }
        // A crate's tests run in its directory.
        let releases = fs::read_dir("../../tests/fixtures").expect("the fixtures").flatten();
        let recorded: String =
            releases.flat_map(|it| fs::read_to_string(file(&it.path()))).collect();
        assert!(!recorded.is_empty(), "no release has the schema `{part}`");
        let lost: Vec<_> = recorded.lines().filter(|line| !self.keeps(line)).collect();
        assert!(
            lost.is_empty(),
            "a released format has changed; see \"Upgrades\" in src/design/deployment.md. It was: {lost:#?}"
        );
    }

    /// Whether it has a release's `line`, or has retired the variant in that line.
    fn keeps(&self, line: &str) -> bool {
        let retired = || {
            let mut words = line.split(' ');
            let (name, index) = (words.next()?, words.next()?.parse::<u32>().ok()?);
            Some(format!("{name} {index:02} Reserved{index}"))
        };
        self.0.contains(line) || retired().is_some_and(|it| self.0.contains(&it))
    }
}

fn describe(format: &Format) -> String {
    match format {
        Format::TypeName(name) => format!("@{name}"),
        Format::Option(inner) => format!("{}?", describe(inner)),
        Format::Seq(inner) => format!("[{}]", describe(inner)),
        Format::Map { key, value } => format!("[{} => {}]", describe(key), describe(value)),
        Format::Tuple(all) => tuple(all),
        Format::TupleArray { content, size } => format!("[{}; {size}]", describe(content)),
        plain => format!("{plain:?}").to_lowercase(),
    }
}

fn describe_variant(variant: &VariantFormat) -> String {
    match variant {
        VariantFormat::NewType(inner) => format!("({})", describe(inner)),
        VariantFormat::Tuple(all) => tuple(all),
        VariantFormat::Struct(all) => format!(" {{ {} }}", fields(all)),
        VariantFormat::Unit | VariantFormat::Variable(_) => String::new(),
    }
}

fn tuple(all: &[Format]) -> String {
    format!("({})", all.iter().map(describe).collect::<Vec<_>>().join(", "))
}

fn fields(all: &[Named<Format>]) -> String {
    let field = |Named { name, value }: &Named<Format>| format!("{name}: {}", describe(value));
    all.iter().map(field).collect::<Vec<_>>().join(", ")
}

#[test]
fn only_a_unit_variant_in_the_same_place_retires_a_variant() {
    for (now, is_kept) in [
        ("Kind 01 Old(u8)", true),
        ("Kind 01 Reserved1", true),
        ("Kind 01 Reserved1(u8)", false),
        ("Kind 02 Reserved2", false),
        ("Kind 01 Next", false),
        ("Other 01 Reserved1", false),
    ] {
        assert_eq!(Schema([now.to_owned()].into()).keeps("Kind 01 Old(u8)"), is_kept, "{now}");
    }
}
