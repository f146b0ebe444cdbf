// SPDX-License-Identifier: Apache-2.0
//! The schemas still have every message, field, enum value and method of the last release, with the same number and type,
//! so that its programs and the current ones understand each other during an upgrade. `golden.rs` checks the encoding of
//! selected messages; this checks that nothing was left out.
//!
//! Delete a line of `released.txt` only if an upgrade needs neither a writer nor a reader of it, and reserve its number.
//! `BLESS=DIR` records the release that is checked out in `DIR`.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

const PACKAGE: &str = env!("CARGO_MANIFEST_DIR");

#[test]
fn released_declarations_are_unchanged() {
    let baseline = Path::new(PACKAGE).join("tests/released.txt");
    if let Some((_, checkout)) = std::env::vars_os().find(|(name, _)| name == "BLESS") {
        let recorded = declarations_below(&PathBuf::from(checkout).join("proto"));
        let text: String = recorded.iter().flat_map(|line| [line, "\n"]).collect();
        std::fs::write(&baseline, text).expect("a writable baseline");
    }

    let released = std::fs::read_to_string(baseline).expect("a baseline");
    let current = declarations_below(Path::new(PACKAGE));
    let missing = Vec::from_iter(released.lines().filter(|line| !current.contains(*line)));
    assert!(missing.is_empty(), "removed or changed: {missing:#?}");
}

#[test]
fn released_type_urls_are_unchanged() {
    for (url, message) in [
        (proto::ADDRESS_TYPE_URL, "istio.workload.Address"),
        (
            proto::AUTHORIZATION_TYPE_URL,
            "istio.security.Authorization",
        ),
        (proto::WAYPOINT_SERVICE_TYPE_URL, "culvert.waypoint.Service"),
        (proto::WAYPOINT_TYPE_URL, "culvert.waypoint.Waypoint"),
        (proto::GATEWAY_TYPE_URL, "culvert.waypoint.Gateway"),
        (
            proto::GATEWAY_ROUTE_TYPE_URL,
            "culvert.waypoint.GatewayRoute",
        ),
        (
            proto::GATEWAY_SECRET_TYPE_URL,
            "culvert.waypoint.GatewaySecret",
        ),
        (proto::PLUGIN_TYPE_URL, "culvert.waypoint.Plugin"),
        (proto::CLUSTERS_TYPE_URL, "culvert.waypoint.Clusters"),
        (
            proto::CALLER_CLUSTERS_TYPE_URL,
            "culvert.waypoint.CallerClusters",
        ),
        (
            proto::CONNECTION_LOGS_TYPE_URL,
            "culvert.telemetry.ConnectionLogs",
        ),
    ] {
        assert_eq!(url, format!("type.googleapis.com/{message}"));
    }
}

fn declarations_below(directory: &Path) -> BTreeSet<String> {
    let mut all = BTreeSet::new();
    for entry in std::fs::read_dir(directory).expect("a directory of schemas") {
        let path = entry.expect("a directory entry").path();
        if path.is_dir() {
            all.extend(declarations_below(&path));
        } else if path
            .extension()
            .is_some_and(|extension| extension == "proto")
        {
            all.extend(declarations(
                &std::fs::read_to_string(path).expect("a schema"),
            ));
        }
    }
    all
}

/// One line for each declaration, after its scope: `istio.workload.Port: uint32 service_port = 1`.
fn declarations(schema: &str) -> Vec<String> {
    let code = schema.lines().filter_map(|line| line.split("//").next());
    let code = code.collect::<Vec<_>>().join(" ");
    let (mut scope, mut lines) = (Vec::new(), Vec::new());
    for statement in code.split_inclusive(['{', '}', ';']) {
        let words = statement.trim_end_matches(['{', '}', ';']);
        let words: Vec<&str> = words.split_whitespace().collect();
        match words[..] {
            ["package", name] => scope.push(name),
            [] | ["syntax" | "import" | "option", ..] => {}
            _ => lines.push(format!("{}: {}", scope.join("."), words.join(" "))),
        }
        if statement.ends_with('{') {
            scope.push(words[1]);
        } else if statement.ends_with('}') {
            scope.pop();
        }
    }
    lines
}
