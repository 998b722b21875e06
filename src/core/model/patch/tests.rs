//! Tests patches against the RFC examples and checks that untouched text is preserved.

use bytes::Bytes;

use super::*;

fn text(json: &str) -> Text {
    Text::new(Bytes::copy_from_slice(json.as_bytes())).unwrap()
}

fn plenty() -> Allowance {
    Allowance { value_bytes_max: usize::MAX, work_bytes: usize::MAX }
}

/// Parses a JSON Patch document.
fn operations(json: &str) -> Patch {
    let all: Vec<serde_json::Map<String, serde_json::Value>> = serde_json::from_str(json).unwrap();
    let operation = |one: &serde_json::Map<String, serde_json::Value>| {
        let at = |name: &str| Pointer::parse(one[name].as_str().unwrap()).unwrap();
        let value = |name: &str| text(&one[name].to_string());
        match one["op"].as_str().unwrap() {
            "add" => PatchOperation::Add(at("path"), value("value")),
            "remove" => PatchOperation::Remove(at("path")),
            "replace" => PatchOperation::Replace(at("path"), value("value")),
            "move" => PatchOperation::Move(at("from"), at("path")),
            "copy" => PatchOperation::Copy(at("from"), at("path")),
            "test" => PatchOperation::Test(at("path"), value("value")),
            "increment" => PatchOperation::Increment(at("path"), value("by")),
            other => panic!("{other}"),
        }
    };
    Patch::Operations(all.iter().map(operation).collect())
}

#[test]
fn merge_patches_do_what_rfc_7396_shows() {
    for (value, patch, merged) in [
        (r#"{"a":"b"}"#, r#"{"a":"c"}"#, r#"{"a":"c"}"#),
        (r#"{"a":"b"}"#, r#"{"b":"c"}"#, r#"{"a":"b","b":"c"}"#),
        (r#"{"a":"b"}"#, r#"{"a":null}"#, "{}"),
        (r#"{"a":"b","b":"c"}"#, r#"{"a":null}"#, r#"{"b":"c"}"#),
        (r#"{"a":["b"]}"#, r#"{"a":"c"}"#, r#"{"a":"c"}"#),
        (r#"{"a":"c"}"#, r#"{"a":["b"]}"#, r#"{"a":["b"]}"#),
        (r#"{"a":{"b":"c"}}"#, r#"{"a":{"b":"d","c":null}}"#, r#"{"a":{"b":"d"}}"#),
        (r#"{"a":[{"b":"c"}]}"#, r#"{"a":[1]}"#, r#"{"a":[1]}"#),
        (r#"["a","b"]"#, r#"["c","d"]"#, r#"["c","d"]"#),
        (r#"{"a":"b"}"#, r#"["c"]"#, r#"["c"]"#),
        (r#"{"a":"foo"}"#, "null", "null"),
        (r#"{"a":"foo"}"#, r#""bar""#, r#""bar""#),
        (r#"{"e":null}"#, r#"{"a":1}"#, r#"{"e":null,"a":1}"#),
        ("[1,2]", r#"{"a":"b","c":null}"#, r#"{"a":"b"}"#),
        ("{}", r#"{"a":{"bb":{"ccc":null}}}"#, r#"{"a":{"bb":{}}}"#),
        (
            r#"{"title":"Goodbye!","author":{"givenName":"John","familyName":"Doe"},
                "tags":["example","sample"],"content":"Unchanged"}"#,
            r#"{"title":"Hello!","phoneNumber":"+01-123-456-7890","author":{"familyName":null},
                "tags":["example"]}"#,
            r#"{"title":"Hello!","author":{"givenName":"John"},
                "tags":["example"],"content":"Unchanged","phoneNumber":"+01-123-456-7890"}"#,
        ),
    ] {
        let patched =
            Patch::Merge(text(patch)).apply(Some(value.as_bytes()), &mut plenty()).unwrap();
        assert_eq!(patched, merged, "{value} + {patch}");
    }
}

#[test]
fn json_patches_do_what_rfc_6902_shows() {
    for (value, patch, patched) in [
        (
            r#"{"foo":"bar"}"#,
            r#"[{"op":"add","path":"/baz","value":"qux"}]"#,
            r#"{"foo":"bar","baz":"qux"}"#,
        ),
        (
            r#"{"foo":["bar","baz"]}"#,
            r#"[{"op":"add","path":"/foo/1","value":"qux"}]"#,
            r#"{"foo":["bar","qux","baz"]}"#,
        ),
        (r#"{"baz":"qux","foo":"bar"}"#, r#"[{"op":"remove","path":"/baz"}]"#, r#"{"foo":"bar"}"#),
        (
            r#"{"foo":["bar","qux","baz"]}"#,
            r#"[{"op":"remove","path":"/foo/1"}]"#,
            r#"{"foo":["bar","baz"]}"#,
        ),
        (
            r#"{"baz":"qux","foo":"bar"}"#,
            r#"[{"op":"replace","path":"/baz","value":"boo"}]"#,
            r#"{"baz":"boo","foo":"bar"}"#,
        ),
        (
            r#"{"foo":{"bar":"baz","waldo":"fred"},"qux":{"corge":"grault"}}"#,
            r#"[{"op":"move","from":"/foo/waldo","path":"/qux/thud"}]"#,
            r#"{"foo":{"bar":"baz"},"qux":{"corge":"grault","thud":"fred"}}"#,
        ),
        (
            r#"{"foo":["all","grass","cows","eat"]}"#,
            r#"[{"op":"move","from":"/foo/1","path":"/foo/3"}]"#,
            r#"{"foo":["all","cows","eat","grass"]}"#,
        ),
        (
            r#"{"foo":"bar"}"#,
            r#"[{"op":"add","path":"/child","value":{"grandchild":{}}}]"#,
            r#"{"foo":"bar","child":{"grandchild":{}}}"#,
        ),
        (r#"{"/":9,"~1":10}"#, r#"[{"op":"test","path":"/~01","value":10}]"#, r#"{"/":9,"~1":10}"#),
        (
            r#"{"foo":["bar"]}"#,
            r#"[{"op":"add","path":"/foo/-","value":["abc","def"]}]"#,
            r#"{"foo":["bar",["abc","def"]]}"#,
        ),
        (r#"{"a":1}"#, r#"[{"op":"add","path":"","value":[]}]"#, "[]"),
        (
            "[]",
            r#"[{"op":"add","path":"/0","value":1},{"op":"add","path":"/0","value":0}]"#,
            "[0,1]",
        ),
        (r#"{"a":1}"#, r#"[{"op":"copy","from":"","path":"/b"}]"#, r#"{"a":1,"b":{"a":1}}"#),
        (r#"{"a":1}"#, r#"[{"op":"move","from":"/a","path":"/a"}]"#, r#"{"a":1}"#),
        (r#"{"":1}"#, r#"[{"op":"replace","path":"/","value":2}]"#, r#"{"":2}"#),
    ] {
        assert_eq!(
            operations(patch).apply(Some(value.as_bytes()), &mut plenty()).unwrap(),
            patched,
            "{value} + {patch}"
        );
    }
}

#[test]
fn a_failed_patch_reports_the_failing_operation() {
    let test = |json: &str| {
        operations(json).apply(Some(br#"{"a":[1],"b":"x"}"#), &mut plenty()).unwrap_err()
    };
    assert_eq!(test(r#"[{"op":"test","path":"/b","value":"y"}]"#), PatchError::Test(0));
    assert_eq!(test(r#"[{"op":"test","path":"/none","value":1}]"#), PatchError::Test(0));
    for bad in [
        r#"{"op":"remove","path":"/c"}"#,
        r#"{"op":"remove","path":""}"#,
        r#"{"op":"replace","path":"/c","value":1}"#,
        r#"{"op":"add","path":"/c/d","value":1}"#,
        r#"{"op":"add","path":"/a/2","value":1}"#,
        r#"{"op":"add","path":"/a/01","value":1}"#,
        r#"{"op":"add","path":"/a/x","value":1}"#,
        r#"{"op":"add","path":"/b/x","value":1}"#,
        r#"{"op":"remove","path":"/a/-"}"#,
        r#"{"op":"copy","from":"/c","path":"/d"}"#,
        r#"{"op":"move","from":"/a","path":"/a/0"}"#,
        r#"{"op":"increment","path":"/b","by":1}"#,
        r#"{"op":"increment","path":"/a/0","by":1.5}"#,
    ] {
        let json = format!(r#"[{{"op":"test","path":"/b","value":"x"}},{bad}]"#);
        assert!(matches!(test(&json), PatchError::Misfit(1, _)), "{bad}");
    }
    let deep = format!("{}1{}", "[".repeat(100), "]".repeat(100));
    let nest = format!(r#"[{{"op":"add","path":"{}","value":{deep}}}]"#, "/0".repeat(100));
    assert!(operations(&nest).apply(Some(deep.as_bytes()), &mut plenty()).is_err());
    assert_eq!(operations("[]").apply(Some(b"{"), &mut plenty()), Err(PatchError::NotJson));
    for bad in ["a", "/~", "/~2", "/a~"] {
        assert!(Pointer::parse(bad).is_err(), "{bad}");
    }
}

#[test]
fn integers_of_any_size_are_added_exactly() {
    let add = |value: Option<&str>, by: &str| {
        let at = Pointer::parse("").unwrap();
        Patch::Operations(vec![PatchOperation::Increment(at, text(by))])
            .apply(value.map(str::as_bytes), &mut plenty())
    };
    assert_eq!(add(Some("9007199254740993"), "1").unwrap(), "9007199254740994");
    assert_eq!(add(Some("-1"), "1").unwrap(), "0");
    assert_eq!(add(Some(&"9".repeat(999)), "1").unwrap(), format!("1{}", "0".repeat(999)));
    assert!(add(Some(&"9".repeat(1000)), "1").is_err());
    assert_eq!(add(None, "-7").unwrap(), "-7");
    for bad in ["1.0", "1e3", "\"1\"", "{}", "null"] {
        assert!(add(Some(bad), "1").is_err(), "{bad}");
    }
    let member = operations(r#"[{"op":"increment","path":"/n","by":2}]"#);
    assert_eq!(member.apply(None, &mut plenty()).unwrap(), r#"{"n":2}"#);
}

#[test]
fn a_patch_preserves_the_text_of_untouched_values() {
    let value = "{ \"a\" : 1.0e0 ,\n  \"\\u0062\": [ 1 , 2 ] , \"big\": 12345678901234567890 }";
    let patched = |json| operations(json).apply(Some(value.as_bytes()), &mut plenty()).unwrap();
    assert_eq!(
        patched(r#"[{"op":"remove","path":"/b/0"},{"op":"add","path":"/c","value":0}]"#),
        "{ \"a\" : 1.0e0 ,\n  \"\\u0062\": [ 2 ] , \"big\": 12345678901234567890,\"c\":0 }"
    );
    assert_eq!(
        Patch::Merge(text(r#"{"a":null,"b":3}"#))
            .apply(Some(value.as_bytes()), &mut plenty())
            .unwrap(),
        "{ \"\\u0062\": 3 , \"big\": 12345678901234567890 }"
    );
}

#[test]
fn a_small_patch_has_bounded_output_and_cost() {
    let doubled = r#"{"op":"copy","from":"/a","path":"/a/-"}"#;
    // The final result is small. Only the intermediate values exceed the limit.
    let removed = r#"{"op":"remove","path":"/a"}"#;
    let copies = operations(&format!("[{},{removed}]", [doubled; 22].join(",")));
    let mut allowance = Allowance { value_bytes_max: 1 << 10, work_bytes: 1 << 30 };
    assert_eq!(copies.apply(Some(br#"{"a":[0]}"#), &mut allowance), Err(PatchError::TooLarge));
    let added = r#"{"op":"increment","path":"/n","by":1}"#;
    let steps = operations(&format!("[{}]", [added; 1000].join(",")));
    let value = format!(r#"{{"a":"{}","n":0}}"#, "x".repeat(1000));
    let mut allowance = Allowance { value_bytes_max: 1 << 20, work_bytes: 100_000 };
    let refused = steps.apply(Some(value.as_bytes()), &mut allowance);
    assert!(matches!(refused, Err(PatchError::TooMuchWork(90..100))), "{refused:?}");
}

#[test]
fn a_merge_removes_replaces_and_adds_members_wherever_they_are() {
    for (value, patch, merged) in [
        (r#"{ "a":1, "b":2, "c":3 }"#, r#"{"a":null,"b":null}"#, r#"{ "c":3 }"#),
        (r#"{ "a":1, "b":2, "c":3 }"#, r#"{"b":null,"c":null}"#, r#"{ "a":1 }"#),
        (r#"{ "a":1, "b":2, "c":3 }"#, r#"{"a":null,"b":null,"c":null}"#, "{  }"),
        (r#"{ "a":1, "b":2 }"#, r#"{"x":7,"b":null,"y":8}"#, r#"{ "a":1,"x":7,"y":8 }"#),
        (r#"{"a":1,"b":2}"#, r#"{"x":7,"b":null,"a":null}"#, r#"{"x":7}"#),
        (
            r#"{"a":1,"b":{"c":1,"d":2}}"#,
            r#"{"b":{"c":null,"e":{"f":null}}}"#,
            r#"{"a":1,"b":{"d":2,"e":{}}}"#,
        ),
        (r#"{"\u0061":1}"#, r#"{"a":2,"\"":0}"#, r#"{"\u0061":2,"\"":0}"#),
        ("7", r#"{"a":null}"#, "{}"),
    ] {
        let patch = Patch::Merge(text(patch));
        assert_eq!(patch.apply(Some(value.as_bytes()), &mut plenty()).unwrap(), merged, "{value}");
    }
    let members: Vec<_> = (0..50_000).map(|n| format!(r#""{n}":{n}"#)).collect();
    let large = format!("{{{}}}", members.join(","));
    let mut allowance = Allowance { value_bytes_max: 1 << 20, work_bytes: 4 << 20 };
    let merged = Patch::Merge(text(&large)).apply(None, &mut allowance);
    assert!(merged.is_ok_and(|merged| merged == large), "the cost must be linear");
}

#[test]
fn an_operation_costs_the_same_at_any_depth() {
    let work = |op: &str, depth: usize| {
        let value =
            format!("{}[{}0]{}", "{\"a\":".repeat(depth), "0,".repeat(10_000), "}".repeat(depth));
        let path = "/a".repeat(depth);
        let list = format!(r#"[{{"op":"{op}","from":"{path}/1","path":"{path}/0","value":0}}]"#);
        json::SKIPPED.set(0);
        operations(&list).apply(Some(value.as_bytes()), &mut plenty()).unwrap();
        json::SKIPPED.get()
    };
    for op in ["add", "remove", "replace", "move", "copy", "test"] {
        assert!(work(op, 120) < 2 * work(op, 1) + 1000, "{op}");
    }
}

#[test]
fn a_pointer_is_no_deeper_than_a_value_and_an_error_shortens_it() {
    assert!(Pointer::parse(&"/a".repeat(json::DEPTH_MAX)).is_ok());
    assert!(Pointer::parse(&"/a".repeat(json::DEPTH_MAX + 1)).is_err());
    let path = format!("/{}", "a".repeat(10_000)).repeat(100);
    let removal = operations(&format!(r#"[{{"op":"remove","path":"{path}"}}]"#));
    assert!(removal.apply(None, &mut plenty()).unwrap_err().to_string().len() < 2000);
}

#[test]
fn only_the_result_of_a_merge_has_to_fit() {
    let value = |letter: &str| format!(r#"{{"a":"{}"}}"#, letter.repeat(900));
    let merge = |patch: &str| {
        let mut allowance = Allowance { value_bytes_max: 1000, ..plenty() };
        Patch::Merge(text(patch)).apply(Some(value("x").as_bytes()), &mut allowance)
    };
    assert_eq!(merge(&value("y")), Ok(value("y")));
    assert_eq!(merge(&value("y").replace('a', "b")), Err(PatchError::TooLarge));
}

#[test]
fn an_operation_reads_the_value_once_for_each_of_its_pointers() {
    let value = format!(r#"{{"a":[{}0]}}"#, "0,".repeat(10_000));
    let work = |op: &str| {
        let list = format!(r#"[{{"op":"{op}","from":"/a/9999","path":"/a/10000","value":0}}]"#);
        json::SKIPPED.set(0);
        operations(&list).apply(Some(value.as_bytes()), &mut plenty()).unwrap();
        json::SKIPPED.get()
    };
    for (op, pointers) in [("add", 1), ("remove", 1), ("move", 2), ("copy", 2)] {
        assert!(work(op) <= pointers * work("test") + 10, "{op}");
    }
}

#[test]
fn a_pointer_is_encoded_as_its_segments() {
    let pointer = Pointer::parse("/a~1b//~01").unwrap();
    let bytes = crate::proto::wire::encode(&pointer);
    assert_eq!(bytes, crate::proto::wire::encode(&vec!["a/b", "", "~1"]));
    assert_eq!(crate::proto::wire::decode::<Pointer>(&bytes).unwrap(), pointer);
}

#[test]
fn a_deep_merge_reads_no_more_than_a_shallow_one() {
    let work = |depth: usize| {
        let value =
            format!("{}[{}0]{}", "{\"a\":".repeat(depth), "0,".repeat(10_000), "}".repeat(depth));
        json::SKIPPED.set(0);
        let merged = Patch::Merge(text(&value)).apply(Some(value.as_bytes()), &mut plenty());
        assert_eq!(merged, Ok(value));
        json::SKIPPED.get()
    };
    assert!(work(120) < 2 * work(1) + 1000);
}
