// SPDX-License-Identifier: Apache-2.0
//! Architecture rules as tests: allowed dependencies between crates, import cycles, the size of types, feature
//! unification, `unsafe` and licence headers.

#![expect(clippy::unwrap_used, reason = "a test's helpers may end the test")]

mod impl_blocks;
mod import_cycles;

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::process::Command;

use serde_json::Value;

/// Each workspace crate, and the workspace crates that it may depend on.
const ALLOWED_DEPENDENCIES: &[(&str, &str)] = &[
    (
        "ztunnel",
        "spire linkerd-bridge proxy-core capture nftables hbone l7-rules mesh xds http-client identity ops spiffe proto admin-api network-policy",
    ),
    (
        "waypoint",
        "spire attributes linkerd-bridge l7-proxy l7-rules wasm wasm-fetch http-client proxy-core capture hbone mesh xds identity ops spiffe proto admin-api network-policy",
    ),
    (
        "istiod-lite",
        "spire linkerd-api linkerd-inject linkerd-policy multicluster model ca cluster kinds wasm-fetch http-client identity ops spiffe proto admin-api",
    ),
    (
        "redirect",
        "cni-plugin netlink-dump nftables cluster kinds capture http-client ops proto admin-api",
    ),
    (
        "ipam",
        "ipam-core ipam-bgp ipam-cloud http-client cni-plugin netlink-dump nftables cluster kinds capture ops admin-api network-policy",
    ),
    ("ipam-bgp", "ipam-core kinds capture admin-api"),
    ("ipam-cloud", "ipam-core http-client"),
    ("ipam-core", "kinds"),
    (
        "ambient",
        "attributes ca chart ipam-core linkerd-inject linkerd-policy multicluster model mesh cluster kinds http-client ops spiffe admin-api network-policy",
    ),
    (
        "l7-proxy",
        "attributes linkerd-bridge l7-rules wasm proxy-core hbone capture mesh xds identity ops spiffe proto admin-api network-policy",
    ),
    ("l7-rules", "attributes mesh identity spiffe proto"),
    (
        "proxy-core",
        "hbone mesh xds identity ops spiffe proto admin-api network-policy",
    ),
    ("multicluster", "model cluster kinds ops spiffe admin-api"),
    (
        "model",
        "attributes linkerd-policy kinds spiffe proto network-policy",
    ),
    (
        "linkerd-api",
        "linkerd-policy model ca kinds identity ops spiffe proto admin-api",
    ),
    ("linkerd-bridge", "hbone mesh identity spiffe"),
    ("linkerd-inject", "linkerd-policy kinds"),
    ("linkerd-policy", "kinds spiffe"),
    ("ca", "cluster kinds identity ops spiffe proto admin-api"),
    ("spire", "capture identity spiffe proto"),
    ("cluster", "kinds"),
    ("hbone", "capture identity spiffe"),
    ("mesh", "spiffe proto admin-api network-policy"),
    ("xds", "proto"),
    ("attributes", "proto"),
    ("identity", "spiffe proto"),
    ("wasm", "ops"),
    ("image-push", "wasm-fetch http-client ops"),
    ("wasm-fetch", "http-client proto"),
    ("http-client", "ops"),
    ("netlink-dump", ""),
    ("nftables", "capture"),
    ("chart", ""),
    ("cni-plugin", ""),
    ("admin-api", ""),
    ("kinds", "network-policy"),
    ("network-policy", ""),
    ("capture", ""),
    ("ops", ""),
    ("spiffe", ""),
    ("proto", ""),
    ("build-info", ""),
    ("workspace-hack", ""),
];

/// Further dependencies that only the tests of a crate may have. Those of `model` read directories of manifests, and
/// evaluate translated policies as the proxies do. Those of `waypoint` serve what the model derives from manifests.
/// Those of `ztunnel` apply the node agent's capture rules. `ambient` only enables a feature, to share the workspace's build.
const ALLOWED_IN_TESTS: &[(&str, &str)] = &[
    ("ambient", "identity"),
    ("model", "cluster"),
    ("model", "identity"),
    ("model", "l7-rules"),
    ("model", "mesh"),
    ("waypoint", "kinds"),
    ("waypoint", "model"),
    ("ztunnel", "redirect"),
];

/// Crates without I/O. They depend on no runtime and open no socket.
const PURE_CRATES: &[&str] = &[
    "admin-api",
    "attributes",
    "chart",
    "ipam-core",
    "kinds",
    "l7-rules",
    "linkerd-inject",
    "linkerd-policy",
    "mesh",
    "model",
    "network-policy",
    "spiffe",
];

/// Crates that add no code to a binary. Any crate may depend on them.
const BUILD_SUPPORT: &[&str] = &["build-info", "workspace-hack"];

/// Crates that may depend on any crate. No crate may depend on them.
const TEST_CRATES: &[&str] = &["e2e", "fuzz"];

/// Libraries, each with the only crates that may depend on it directly.
const RESTRICTED_LIBRARIES: &[(&str, &[&str])] = &[
    ("kube", &["cluster", "workspace-hack"]),
    ("wasmtime", &["wasm", "workspace-hack"]),
];

struct Package {
    name: String,
    root: PathBuf,
    /// Dependencies that ship, without dev- and build-dependencies.
    normal: BTreeSet<String>,
    all: BTreeSet<String>,
    /// The features that the manifest enables in dependencies, as `dependency/feature`.
    enables: BTreeSet<String>,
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
    let mut enables = BTreeSet::new();
    for dependency in package["dependencies"].as_array().expect("a list") {
        let name = dependency["name"].as_str().expect("a name").to_owned();
        if dependency["kind"].is_null() {
            normal.insert(name.clone());
        }
        for feature in dependency["features"].as_array().expect("a list") {
            enables.insert(format!("{name}/{}", feature.as_str().expect("a name")));
        }
        all.insert(name);
    }
    Package {
        name: package["name"].as_str().expect("a name").to_owned(),
        root: manifest
            .parent()
            .expect("a manifest has a parent directory")
            .to_owned(),
        normal,
        all,
        enables,
    }
}

#[test]
fn crates_have_only_allowed_dependencies() {
    let packages = packages();
    let members: BTreeSet<_> = packages.iter().map(|p| p.name.as_str()).collect();
    let allowed: BTreeMap<_, BTreeSet<_>> = ALLOWED_DEPENDENCIES
        .iter()
        .map(|(name, uses)| (*name, uses.split_whitespace().collect()))
        .collect();
    let mut violations = Vec::new();
    for package in &packages {
        if TEST_CRATES.contains(&package.name.as_str()) {
            continue;
        }
        let Some(may_use) = allowed.get(package.name.as_str()) else {
            violations.push(format!(
                "{} is missing from ALLOWED_DEPENDENCIES",
                package.name
            ));
            continue;
        };
        // Dev-dependencies follow the same rules: a test that needs more belongs in `e2e`.
        for used in package.all.iter().filter(|d| members.contains(d.as_str())) {
            let exempt = BUILD_SUPPORT.contains(&used.as_str()) || *used == package.name;
            let test_only = !package.normal.contains(used)
                && ALLOWED_IN_TESTS.contains(&(package.name.as_str(), used.as_str()));
            if !exempt && !test_only && !may_use.contains(used.as_str()) {
                violations.push(format!("{} must not use {used}", package.name));
            }
        }
    }
    assert!(violations.is_empty(), "{}", violations.join("\n"));
    for (name, _) in ALLOWED_DEPENDENCIES {
        assert!(
            members.contains(name),
            "{name} is in ALLOWED_DEPENDENCIES but not in the workspace"
        );
    }
}

#[test]
fn pure_crates_do_not_depend_on_the_runtime() {
    let runtime = ["tokio", "hyper", "tonic", "h2", "nix", "rustix", "socket2"];
    for package in packages() {
        let name = package.name.as_str();
        if !PURE_CRATES.contains(&name) {
            continue;
        }
        for library in &package.normal {
            let family = library.split('-').next().unwrap();
            assert!(!runtime.contains(&family), "{name} depends on {library}");
        }
        if ["mesh", "spiffe"].contains(&name) {
            assert!(
                !package.normal.contains("tracing"),
                "{name} depends on tracing"
            );
        }
        for file in rust_files(&package.root.join("src")) {
            let text = std::fs::read_to_string(&file).unwrap();
            for socket in [
                "TcpStream",
                "TcpListener",
                "UdpSocket",
                "UnixStream",
                "ToSocketAddrs",
            ] {
                assert!(!text.contains(socket), "{} uses {socket}", file.display());
            }
        }
    }
}

#[test]
fn restricted_libraries_are_used_only_by_allowed_crates() {
    for package in packages() {
        for (library, users) in RESTRICTED_LIBRARIES {
            assert!(
                !package.normal.contains(*library) || users.contains(&package.name.as_str()),
                "{} depends on {library}, which only {users:?} may",
                package.name
            );
        }
    }
}

/// One line for each library that the selected packages link, with its enabled features.
fn resolved_features(selection: &[&str], edges: &str) -> BTreeSet<String> {
    let edges = format!("--edges={edges},no-proc-macro");
    let command = ["tree", &edges, "--prefix=none", "--format={p} [{f}]"];
    let tree = cargo(&[&command, selection].concat());
    let lines = tree.lines().filter(|line| !line.is_empty());
    lines.map(|line| line.replace(" (*)", "")).collect()
}

/// The name and the features in a line of [`resolved_features`].
fn name_and_features(line: &str) -> (&str, Vec<&str>) {
    let (name, _) = line.split_once(' ').expect("a name and a version");
    let (_, features) = line.rsplit_once('[').expect("a list of features");
    let features = features.trim_end_matches(']').split_terminator(',');
    (name, features.collect())
}

/// The crates that the tests of a package link directly or through other workspace crates.
fn linked_by_tests<'a>(package: &'a Package, packages: &'a [Package]) -> BTreeSet<&'a str> {
    let mut linked = BTreeSet::new();
    let mut pending: Vec<_> = package.all.iter().chain([&package.name]).collect();
    while let Some(name) = pending.pop() {
        if linked.insert(name.as_str()) {
            let member = packages.iter().filter(|member| member.name == *name);
            pending.extend(member.flat_map(|member| &member.normal));
        }
    }
    linked
}

/// `cargo install` resolves each package on its own, and compiles a library again for each set of features.
#[test]
fn installing_all_programs_compiles_each_library_once() {
    let mut resolved = BTreeSet::new();
    for package in "ambient e2e ipam istiod-lite redirect waypoint ztunnel".split(' ') {
        resolved.extend(resolved_features(
            &["--package", package, "--features=all-programs"],
            "normal",
        ));
    }

    let mut libraries = BTreeSet::new();
    for line in &resolved {
        let (library, _) = line.rsplit_once('[').expect("a list of features");
        assert!(
            libraries.insert(library),
            "{library}has several sets of features"
        );
    }
}

/// Features only add up. So if `workspace-hack` alone selects all library features of the workspace build, each crate
/// that depends on it selects exactly those. That leaves the features of the workspace's own crates.
#[test]
fn testing_one_crate_rebuilds_no_library_of_the_workspace_build() {
    let packages = packages();
    let workspace = resolved_features(&["--workspace"], "normal,dev");
    let (members, libraries): (BTreeSet<_>, _) = workspace.into_iter().partition(|line| {
        let (name, _) = name_and_features(line);
        packages.iter().any(|package| package.name == name)
    });
    let pinned = resolved_features(
        &["--package=workspace-hack", "--features=testing"],
        "normal",
    );
    let unpinned: Vec<_> = libraries.difference(&pinned).collect();
    assert!(
        unpinned.is_empty(),
        "add to crates/workspace-hack: {unpinned:#?}"
    );

    let mut missing = Vec::new();
    for package in &packages {
        if BUILD_SUPPORT.contains(&package.name.as_str()) {
            continue;
        }
        let mut linked = linked_by_tests(package, &packages);
        linked.insert("workspace-hack");
        for (member, features) in members.iter().map(|line| name_and_features(line)) {
            // `testing` includes `all-programs`.
            let implied = ["default", "all-programs"];
            for feature in features.iter().filter(|feature| !implied.contains(feature)) {
                let feature = format!("{member}/{feature}");
                if linked.contains(member) && !package.enables.contains(&feature) {
                    missing.push(format!("{}: {feature}", package.name));
                }
            }
        }
    }
    assert!(
        missing.is_empty(),
        "enable in [dev-dependencies]: {missing:#?}"
    );
}

#[test]
fn test_features_stay_out_of_shipped_binaries() {
    let shipped = resolved_features(&["--workspace"], "normal");
    assert!(shipped.iter().any(|line| line.starts_with("tokio v")));
    for line in shipped {
        let (_, features) = name_and_features(&line);
        assert!(
            !features.contains(&"test-util") && !features.contains(&"testing"),
            "{line}"
        );
    }
}

/// An SBOM or an advisory scan reads a program's dependencies, and `workspace-hack` would add every library to them.
#[test]
fn only_the_lab_ships_with_workspace_hack() {
    let release = ["--workspace", "--features=wasm"];
    let dependents = resolved_features(
        &[&release[..], &["--invert=workspace-hack", "--depth=1"]].concat(),
        "normal",
    );

    let names = Vec::from_iter(dependents.iter().map(|line| name_and_features(line).0));
    assert_eq!(names, ["e2e", "workspace-hack"]);
}

#[test]
fn ztunnel_does_not_depend_on_a_kubernetes_client() {
    let mut libraries = resolved_features(&["--package=ztunnel"], "normal");
    assert!(libraries.iter().any(|line| line.starts_with("tokio v")));

    libraries.retain(|line| line.starts_with("kube") || line.starts_with("k8s-openapi"));
    assert!(libraries.is_empty(), "{libraries:#?}");
}

/// The README's first command builds programs with the features of the whole workspace.
#[test]
fn only_the_wasm_feature_gives_a_proxy_the_engine_and_the_fetcher() {
    let programs = "ambient e2e istiod-lite redirect waypoint ztunnel";
    for (library, always) in [("wasmtime", &[][..]), ("wasm-fetch", &["istiod-lite"])] {
        let dependents = |features: &[&str]| {
            let selection = [&["--workspace", "--invert", library], features].concat();
            let lines = resolved_features(&selection, "normal,build");
            let names: Vec<_> = lines.iter().map(|l| name_and_features(l).0).collect();
            let dependents = programs.split(' ').filter(|name| names.contains(name));
            dependents.collect::<Vec<_>>()
        };
        assert_eq!(dependents(&[]), always, "{library}");
        assert_eq!(
            dependents(&["--features=wasm"]),
            [always, &["waypoint"]].concat()
        );
    }
}

/// Cargo does not discover the lab's suites, so one that is not declared would never run.
#[test]
fn every_lab_suite_belongs_to_a_test_program() {
    let modules = include_str!("../main.rs");
    let manifest = include_str!("../../Cargo.toml");

    for entry in std::fs::read_dir(concat!(env!("CARGO_MANIFEST_DIR"), "/tests")).unwrap() {
        let path = entry.unwrap().path();
        let name = path.file_stem().unwrap().to_str().unwrap();
        if ["fixtures", "main"].contains(&name) {
            continue;
        }

        let is_module = modules.contains(&format!("\nmod {name};\n"));
        let is_program = manifest.contains(&format!("[[test]]\nname = \"{name}\"\n"));
        assert!(
            is_module || is_program,
            "add `mod {name};` to e2e/tests/main.rs"
        );
    }
}

#[test]
fn only_capture_contains_unsafe_code() {
    let mut found = Vec::new();
    for package in packages().iter().filter(|p| p.name != "capture") {
        for file in rust_files(&package.root) {
            let text = std::fs::read_to_string(&file).expect("a source file is readable");
            for (i, line) in text.lines().enumerate() {
                let code = line.split("//").next().unwrap_or_default();
                let words = code.split(|c: char| !c.is_alphanumeric() && c != '_');
                // Match only the keyword, not the lint's name or this test's own strings.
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
fn every_source_file_starts_with_the_licence_header() {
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

fn rust_files(dir: &Path) -> Vec<PathBuf> {
    let mut files = Vec::new();
    let mut dirs = vec![dir.to_owned()];
    while let Some(dir) = dirs.pop() {
        for entry in std::fs::read_dir(&dir).expect("a directory is readable") {
            let path = entry.expect("an entry is readable").path();
            if path.is_dir() && path.file_name().is_none_or(|name| name != "target") {
                dirs.push(path);
            } else if path.extension().is_some_and(|ext| ext == "rs") {
                files.push(path);
            }
        }
    }
    files
}
