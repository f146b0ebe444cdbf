// SPDX-License-Identifier: Apache-2.0

use crate::Object;
use crate::parse::{Format, ParsedItem, parse};

fn read(fields: &str) -> Vec<ParsedItem> {
    let text = format!("{{apiVersion: v1, kind: Secret, metadata: {{name: a}}, {fields}}}");
    parse(&text, Format::Yaml)
}

#[test]
fn only_tls_keys_are_kept_and_none_is_printed() {
    let items = read(
        "data: {tls.crt: Y2hhaW4=, ca.crt: '!', password: aHVzaA==}, stringData: {tls.key: hush}",
    );
    let [ParsedItem::Object { object, .. }] = &items[..] else {
        panic!("{items:?}")
    };
    let Object::Secret(secret) = object else {
        panic!("{object:?}")
    };
    let values = ["tls.crt", "tls.key", "ca.crt", "password"].map(|key| secret.get(key));
    assert_eq!(
        values,
        [Some("chain".into()), Some("hush".into()), None, None]
    );
    let printed = format!("{object:?} {:?}", crate::PackedObject::new(object));
    for value in ["hush", "Y2hhaW4", "104, 117, 115, 104"] {
        assert!(!printed.contains(value), "{printed}");
    }
}

#[test]
fn a_secret_without_tls_keys_is_read_without_values_or_findings() {
    for fields in ["stringData: {password: hush}", "data: hush", "sops: {}"] {
        let items = read(fields);
        assert!(
            matches!(items[..], [ParsedItem::Object { .. }]),
            "{items:?}"
        );
        assert!(!format!("{items:?}").contains("password"), "{items:?}");
    }
    assert_eq!(read("immutable: hush"), []);
}
