// SPDX-License-Identifier: Apache-2.0

use proptest::prelude::*;

use super::*;

fn from_yaml(text: &str) -> Result<Vec<Node<'_>>, SyntaxError> {
    let documents = super::from_yaml(text, &mut { MAX_COPIED_BYTES })?;
    documents.over_budget.map_or(Ok(documents.nodes), Err)
}

fn yaml(text: &str) -> Result<serde_json::Value, SyntaxError> {
    let documents = from_yaml(text)?;
    assert_eq!(documents.len(), 1, "{text}");
    Ok(decode(&documents[0]).unwrap())
}

#[test]
fn a_list_is_not_read_as_the_fields_of_a_struct() {
    #[derive(Debug, PartialEq, serde::Deserialize)]
    struct Port {
        number: Option<u16>,
    }
    let port = |text| decode::<Port>(&from_yaml(text).unwrap()[0]).map_err(|error| error.reason);

    assert_eq!(port("[]"), Ok(Port { number: None }));
    assert_eq!(
        port("[80]").unwrap_err(),
        "expected struct Port, found sequence"
    );
}

#[test]
fn plain_scalars_are_resolved() {
    for (text, expected) in [
        ("80", serde_json::json!(80)),
        ("-1", serde_json::json!(-1)),
        ("0x1F", serde_json::json!(31)),
        ("0o17", serde_json::json!(15)),
        ("0644", serde_json::json!(420)),
        ("-010", serde_json::json!(-8)),
        ("089", serde_json::json!(89)),
        ("0", serde_json::json!(0)),
        ("!!int '5'", serde_json::json!(5)),
        ("!!bool yes", serde_json::json!(true)),
        ("1.5", serde_json::json!(1.5)),
        ("18446744073709551615", serde_json::json!(u64::MAX)),
        ("true", serde_json::json!(true)),
        ("yes", serde_json::json!("yes")),
        ("on", serde_json::json!("on")),
        ("~", serde_json::json!(null)),
        ("10.0.0.1", serde_json::json!("10.0.0.1")),
        ("inf", serde_json::json!("inf")),
        ("1e3", serde_json::json!(1000.0)),
        ("'80'", serde_json::json!("80")),
        ("\"true\"", serde_json::json!("true")),
        ("!!str 80", serde_json::json!("80")),
        ("10Mi", serde_json::json!("10Mi")),
        (
            "2026-01-02T03:04:05Z",
            serde_json::json!("2026-01-02T03:04:05Z"),
        ),
    ] {
        assert_eq!(yaml(&format!("[{text}]")).unwrap()[0], expected, "{text}");
    }
}

#[test]
fn anchors_and_merge_keys_are_expanded_and_own_entries_win() {
    let text = "base: &b {a: 1, b: 2}\nmerged:\n  <<: *b\n  b: 3\ncopy: *b\n";
    assert_eq!(
        yaml(text).unwrap(),
        serde_json::json!({"base": {"a": 1, "b": 2}, "merged": {"b": 3, "a": 1}, "copy": {"a": 1, "b": 2}})
    );
}

/// The expected values are what kubectl prints.
#[test]
fn later_entries_win_over_earlier_ones_in_a_merge() {
    for (mapping, expected) in [
        ("{a: 2, <<: *b}", 1),
        ("{<<: *b, <<: *c}", 3),
        ("{<<: [*b, *c]}", 1),
        ("{<<: *b, a: 2}", 2),
    ] {
        let text = format!("b: &b {{&k a: 1}}\nc: &c {{a: 3}}\nkey: *k\nm: {mapping}\n");
        let read = yaml(&text).unwrap();
        assert_eq!(read["m"], serde_json::json!({"a": expected}), "{mapping}");
        assert_eq!(read["key"], "a");
    }
}

#[test]
fn alias_expansion_is_bounded() {
    let mut text = String::from("a0: &a0 [x, x, x, x, x, x, x, x, x, x]\n");
    for level in 1..10 {
        let before = format!("*a{}", level - 1);
        text.push_str(&format!(
            "a{level}: &a{level} [{}]\n",
            [before.as_str(); 10].join(", ")
        ));
    }
    let error = from_yaml(&text).unwrap_err();
    assert!(error.reason.contains("aliases expand"), "{error:?}");
}

#[test]
fn nesting_is_bounded_in_both_formats_and_through_aliases() {
    let deep = "[".repeat(MAX_DEPTH + 1) + &"]".repeat(MAX_DEPTH + 1);
    assert!(from_yaml(&deep).is_err());
    assert!(from_json(&deep).unwrap_err().reason.contains("nested"));
    let fitting = "[".repeat(MAX_DEPTH) + &"]".repeat(MAX_DEPTH);
    assert!(from_json(&fitting).is_ok());
    let half = "[".repeat(MAX_DEPTH / 2 + 1) + &"]".repeat(MAX_DEPTH / 2 + 1);
    let alias = "[".repeat(MAX_DEPTH / 2) + "*a" + &"]".repeat(MAX_DEPTH / 2);
    assert!(
        from_yaml(&format!("a: &a {half}\nb: {alias}\n"))
            .unwrap_err()
            .reason
            .contains("nested")
    );
}

#[test]
fn a_duplicate_key_is_rejected_with_its_line() {
    assert_eq!(
        from_yaml("a: 1\nb: 2\na: 3\n").unwrap_err(),
        SyntaxError {
            line: Some(3),
            reason: "key \"a\" is given twice".to_owned()
        }
    );
    assert!(
        from_json("{\"a\": 1, \"a\": 2}")
            .unwrap_err()
            .reason
            .contains("key \"a\" is given twice")
    );
}

#[test]
fn unsupported_yaml_is_rejected() {
    for text in [
        "? [a, b]\n: 1\n",
        "a: !thing 1\n",
        "a: *nowhere\n",
        "a: &a [*a]\n",
        "a: [1\n",
        "<<: 1\n",
    ] {
        assert!(from_yaml(text).is_err(), "{text}");
    }
}

#[test]
fn json_lines_are_found_by_path() {
    let text = "{\n \"items\": [\n  {\"a\": 1},\n  {\"b\":\n    \"x\"}\n ]\n}";
    let path = [
        Step::Field("items".to_owned()),
        Step::Index(1),
        Step::Field("b".to_owned()),
    ];
    assert_eq!(json_line(text, &path), Some(5));
    assert_eq!(json_line(text, &path[..2]), Some(4));
    assert_eq!(json_line(text, &[Step::Field("nothing".to_owned())]), None);
}

proptest! {
    #[test]
    fn no_text_makes_the_parsers_panic(text in any::<String>()) {
        let _yaml = from_yaml(&text);
        let _json = from_json(&text);
        let _line = json_line(&text, &[Step::Field("a".to_owned()), Step::Index(0)]);
    }

    #[test]
    fn no_yaml_like_text_makes_the_parser_panic(text in "[-a:&*!|>%{}\\[\\]\"'#?<\\n ,.0~]{0,80}") {
        let _yaml = from_yaml(&text);
    }

    #[test]
    fn json_gives_the_same_result_in_both_parsers(numbers in prop::collection::vec(any::<i64>(), 0..5), text in "[ -~]{0,20}") {
        let json = serde_json::json!({"numbers": numbers, "text": text, "none": null, "nested": {"a": [true, false]}});
        let printed = serde_json::to_string_pretty(&json).unwrap();
        let through_yaml: serde_json::Value = decode(&from_yaml(&printed).unwrap()[0]).unwrap();
        let through_json: serde_json::Value = decode(&from_json(&printed).unwrap()).unwrap();
        prop_assert_eq!(through_yaml, through_json);
    }
}
