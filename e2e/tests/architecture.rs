// SPDX-License-Identifier: Apache-2.0
//! The arrows between crates, as a test: who may use whom, and what stays where.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::process::Command;

use serde_json::Value;

/// Each crate of the workspace and the crates of the workspace that it may use.
const ARROWS: &[(&str, &[&str])] = &[
    (
        "ztunnel",
        &[
            "spiffe",
            "identity",
            "xds",
            "mesh",
            "hbone",
            "capture",
            "ops",
            "proto",
            "proxy-core",
        ],
    ),
    (
        "waypoint",
        &[
            "spiffe",
            "identity",
            "xds",
            "mesh",
            "hbone",
            "ops",
            "proto",
            "proxy-core",
        ],
    ),
    (
        "istiod-lite",
        &["spiffe", "identity", "cluster", "ops", "proto"],
    ),
    ("redirect", &["cluster", "capture", "ops", "proto"]),
    ("ambient", &["cluster", "istiod-lite"]),
    ("proxy-core", &["spiffe", "identity", "ops", "proto"]),
    ("hbone", &["spiffe", "identity", "capture"]),
    ("mesh", &["spiffe", "proto"]),
    ("xds", &["proto"]),
    ("identity", &["spiffe", "proto"]),
    ("cluster", &[]),
    ("capture", &[]),
    ("ops", &[]),
    ("spiffe", &[]),
    ("proto", &[]),
    ("build-info", &[]),
    ("workspace-hack", &[]),
];

/// They link no code into a program, and any crate may use them.
const BUILD_SUPPORT: &[&str] = &["build-info", "workspace-hack"];

/// They use everything, and nothing uses them.
const TESTERS: &[&str] = &["e2e", "fuzz"];

/// Crates that may name `dependency` directly; all others may not.
const CONFINED: &[(&str, &[&str])] = &[("kube", &["cluster", "workspace-hack"])];

struct Package {
    name: String,
    root: PathBuf,
    /// Dependencies that ship: neither for tests nor for build scripts.
    normal: BTreeSet<String>,
    all: BTreeSet<String>,
}

fn cargo(arguments: &[&str]) -> String {
    let output = Command::new(env!("CARGO"))
        .args(arguments)
        .args(["--offline", "--color=never"])
        .current_dir(env!("CARGO_MANIFEST_DIR"))
        .output()
        .expect("cargo runs");
    assert!(
        output.status.success(),
        "cargo {arguments:?}: {}",
        String::from_utf8_lossy(&output.stderr)
    );
    String::from_utf8(output.stdout).expect("cargo prints text")
}

fn packages() -> Vec<Package> {
    let metadata = cargo(&["metadata", "--format-version=1", "--no-deps"]);
    let metadata: Value = serde_json::from_str(&metadata).expect("cargo prints JSON");
    let packages = metadata["packages"].as_array().expect("a list of packages");
    packages.iter().map(read_package).collect()
}

fn read_package(package: &Value) -> Package {
    let manifest = Path::new(package["manifest_path"].as_str().expect("a path"));
    let mut normal = BTreeSet::new();
    let mut all = BTreeSet::new();
    for dependency in package["dependencies"].as_array().expect("a list") {
        let name = dependency["name"].as_str().expect("a name").to_owned();
        if dependency["kind"].is_null() {
            normal.insert(name.clone());
        }
        all.insert(name);
    }
    Package {
        name: package["name"].as_str().expect("a name").to_owned(),
        root: manifest
            .parent()
            .expect("a manifest stands in a folder")
            .to_owned(),
        normal,
        all,
    }
}

#[test]
fn crates_use_only_what_the_picture_allows() {
    let packages = packages();
    let members: BTreeSet<_> = packages.iter().map(|p| p.name.as_str()).collect();
    let allowed: BTreeMap<_, BTreeSet<_>> = ARROWS
        .iter()
        .map(|(name, uses)| (*name, uses.iter().copied().collect()))
        .collect();
    let mut wrong = Vec::new();
    for package in &packages {
        if TESTERS.contains(&package.name.as_str()) {
            continue;
        }
        let Some(may_use) = allowed.get(package.name.as_str()) else {
            wrong.push(format!(
                "{} stands in no picture: add its arrows",
                package.name
            ));
            continue;
        };
        // A test may use no more than the crate: what it needs beyond that belongs to the lab.
        for used in package.all.iter().filter(|d| members.contains(d.as_str())) {
            let exempt = BUILD_SUPPORT.contains(&used.as_str()) || *used == package.name;
            if !exempt && !may_use.contains(used.as_str()) {
                wrong.push(format!("{} must not use {used}", package.name));
            }
        }
    }
    assert!(wrong.is_empty(), "{}", wrong.join("\n"));
    for (name, _) in ARROWS {
        assert!(
            members.contains(name),
            "{name} is in the picture but not in the workspace"
        );
    }
}

#[test]
fn the_pure_core_does_not_know_the_runtime() {
    for package in packages() {
        if ["mesh", "spiffe"].contains(&package.name.as_str()) {
            for banned in ["tokio", "hyper", "tonic", "nix", "tracing"] {
                assert!(
                    !package.normal.contains(banned),
                    "{} depends on {banned}",
                    package.name
                );
            }
        }
    }
}

#[test]
fn confined_libraries_stay_where_they_belong() {
    for package in packages() {
        for (library, homes) in CONFINED {
            assert!(
                !package.normal.contains(*library) || homes.contains(&package.name.as_str()),
                "{} depends on {library}, which only {homes:?} may",
                package.name
            );
        }
    }
}

/// One line for each library that the selected packages link, with its enabled features.
fn resolved_features(selection: &str, edges: &str) -> BTreeSet<String> {
    let edges = format!("--edges={edges},no-proc-macro");
    let format = "--format={p} [{f}]";
    let tree = cargo(&["tree", selection, &edges, "--prefix=none", format]);
    let lines = tree.lines().filter(|line| !line.is_empty());
    lines.map(|line| line.replace(" (*)", "")).collect()
}

#[test]
fn testing_one_crate_rebuilds_no_library_of_the_workspace_build() {
    let workspace = resolved_features("--workspace", "normal,dev");
    for Package { name, .. } in packages() {
        if BUILD_SUPPORT.contains(&name.as_str()) {
            continue;
        }
        let alone = resolved_features(&format!("--package={name}"), "normal,dev");
        let different: Vec<_> = alone.difference(&workspace).collect();
        assert!(
            different.is_empty(),
            "`cargo test -p {name}` selects other features; add what is missing to crates/workspace-hack: {different:#?}"
        );
    }
}

#[test]
fn test_features_stay_out_of_the_shipped_programs() {
    let shipped = resolved_features("--workspace", "normal");
    assert!(shipped.iter().any(|line| line.starts_with("tokio v")));
    for line in shipped {
        let (_, features) = line.rsplit_once('[').expect("a list of features");
        let mut features = features.trim_end_matches(']').split(',');
        assert!(
            !features.any(|feature| ["test-util", "testing"].contains(&feature)),
            "{line}"
        );
    }
}

#[test]
fn unsafe_code_stands_in_capture_alone() {
    let mut found = Vec::new();
    for package in packages().iter().filter(|p| p.name != "capture") {
        for file in rust_files(&package.root) {
            let text = std::fs::read_to_string(&file).expect("a source file is readable");
            for (i, line) in text.lines().enumerate() {
                let code = line.split("//").next().unwrap_or_default();
                let words = code.split(|c: char| !c.is_alphanumeric() && c != '_');
                // The word itself, not the lint's name nor this very check's text.
                let quoted = code.contains("\"unsafe");
                if !quoted && words.into_iter().any(|word| word == "unsafe") {
                    found.push(format!("{}:{}", file.display(), i + 1));
                }
            }
        }
    }
    assert!(found.is_empty(), "unsafe outside capture: {found:?}");
}

#[test]
fn every_source_file_names_its_licence_first() {
    let mut missing = Vec::new();
    for package in packages() {
        for file in rust_files(&package.root) {
            let text = std::fs::read_to_string(&file).expect("a source file is readable");
            if !text.starts_with("// SPDX-License-Identifier: Apache-2.0\n") {
                missing.push(file.display().to_string());
            }
        }
    }
    assert!(missing.is_empty(), "no licence line: {missing:?}");
}

fn rust_files(folder: &Path) -> Vec<PathBuf> {
    let mut files = Vec::new();
    let mut folders = vec![folder.to_owned()];
    while let Some(folder) = folders.pop() {
        for entry in std::fs::read_dir(&folder).expect("a folder is readable") {
            let path = entry.expect("an entry is readable").path();
            if path.is_dir() && path.file_name().is_none_or(|name| name != "target") {
                folders.push(path);
            } else if path.extension().is_some_and(|ext| ext == "rs") {
                files.push(path);
            }
        }
    }
    files
}
