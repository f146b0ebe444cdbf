// SPDX-License-Identifier: Apache-2.0
//! Entry points for the fuzz targets: parse untrusted manifests and status files without a directory.

use std::path::Path;

use crate::overlay::{self, StatusFileKey};
use kinds::parse::{self, Format, ParsedItem, SecurityImpact};
use kinds::{Kind, Object};

/// Parses the objects in a file's text.
pub fn manifests(text: &str, json: bool) -> Vec<Object> {
    let format = if json { Format::Json } else { Format::Yaml };
    let mut objects = Vec::new();
    // A lone carriage return breaks a line in YAML as well.
    let breaks = text.matches(['\n', '\r']).count();
    let lines = u32::try_from(breaks).unwrap_or(u32::MAX);
    for document in parse::split_documents(text, format) {
        for item in parse::parse(document.text, format) {
            match item {
                ParsedItem::Object { object, .. } => objects.push(object),
                ParsedItem::Finding(finding) => {
                    assert!(!finding.reason.is_empty());
                    let line = finding.line.map_or(0, |line| line + document.lines_before);
                    assert!(
                        line <= lines.saturating_add(1),
                        "line {line} of {lines}: {finding:?}"
                    );
                }
            }
        }
    }
    objects
}

/// What a source with no previous version publishes for this JSON: the object, or its placeholder.
pub fn object_or_placeholder(kind: Kind, json: &str) -> Option<Object> {
    match parse::object(kind, json).map_err(|finding| finding.impact) {
        Ok(object) => Some(object),
        Err(SecurityImpact::Policy(placeholder)) => Some(placeholder.unpack()),
        Err(SecurityImpact::None | SecurityImpact::Unknown) => None,
    }
}

/// Merges a status file into each object of its kind.
pub fn status(path: &Path, text: &str, objects: &[Object]) {
    let Ok(key) = StatusFileKey::from_path(path) else {
        return;
    };
    assert_eq!(key.path(), path, "status file paths round-trip");
    let Ok(mut patch) = overlay::parse(text, key.object.kind) else {
        return;
    };
    for object in objects {
        if object.key().kind == key.object.kind {
            patch.uid = object.uid().to_owned();
            let patches = [(&key.manager, &patch)];
            let _ = overlay::merge(object, patches);
        }
    }
}
