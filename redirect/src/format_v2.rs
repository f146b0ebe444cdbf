// SPDX-License-Identifier: Apache-2.0
//! Storage format version 2: the run directory, the CNI network configuration and a machine's environment as the second
//! release wrote them. See `tests/fixtures/v2/README.md`.

use std::fs;
use std::path::{Path, PathBuf};

use clap::{CommandFactory as _, Parser as _};
use tempfile::TempDir;

use crate::agent::checkpoint::{CheckpointStore, Sandbox};
use crate::cni::install::conflist::{self, ConfigFiles, DesiredConfig, InstallMode};
use crate::machine;
use crate::rules::probes::ProbeKey;

const CLIENT: &str = "189390bc-211a-4d21-9c5a-9c3c365913f6";
const LEGACY: &str = "9badfd24-c36b-4965-822c-48d6dba6dd33";
const OWNED_CONFLIST: &str = "02-istio-cni.conflist";

fn fixture(name: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR"))
        .join("tests/fixtures/v2")
        .join(name)
}

/// A copy, because the agent removes or replaces what it does not recognise.
fn run_directory() -> TempDir {
    let copy = tempfile::tempdir().unwrap();
    fs::create_dir(copy.path().join("pods")).unwrap();

    let records = [CLIENT, LEGACY].map(|uid| format!("pods/{uid}.json"));
    for file in records.iter().map(String::as_str).chain(["probe-key"]) {
        fs::copy(fixture("run").join(file), copy.path().join(file)).unwrap();
    }
    copy
}

#[test]
fn pod_records_keep_every_field() {
    let run_dir = run_directory();
    let (loaded, errors) = CheckpointStore::open(run_dir.path())
        .unwrap()
        .load()
        .unwrap();
    assert!(errors.is_empty(), "{errors:?}");

    let expected = Sandbox {
        uid: CLIENT.into(),
        namespace: "shop".into(),
        name: "client".into(),
        container_id: Some("32bb4e3e7c5b2fa4b15135f67681c8f7".into()),
        netns: "/tmp/culvert-0/fx2/netns/pod_shop_client".into(),
        dev: 7,
        ino: 4026532565,
        ips: vec!["10.77.1.15".parse().unwrap(), "fd77:1::15".parse().unwrap()],
        captured: true,
    };
    assert_eq!(loaded[CLIENT], expected);
    assert!(!loaded[LEGACY].captured);
}

#[test]
fn the_probe_key_gives_the_tag_that_running_pods_expect() {
    let run_dir = run_directory();
    let tag = ProbeKey::load_or_create(run_dir.path())
        .unwrap()
        .tag(CLIENT);
    assert_eq!((tag.acknowledgment, tag.urgent), (0x0095_e8df, 0x354a));
}

#[test]
fn the_installer_finds_nothing_to_change_in_the_installed_list() {
    let read = |name: &str| {
        (
            name.to_owned(),
            Ok(fs::read(fixture("net.d").join(name)).unwrap()),
        )
    };
    let files = ConfigFiles::from([OWNED_CONFLIST, "10-primary.conflist"].map(read));

    let run_dir = Path::new("/tmp/culvert-0/fx2/node-a/istio-cni");
    let excluded = ["kube-system", "monitoring"].map(String::from);
    let mut entry = conflist::entry(run_dir, &excluded, "istio-system");
    entry["add_timeout_ms"] = 20_000.into();
    entry["del_timeout_ms"] = 3_000.into();
    let desired = DesiredConfig {
        mode: InstallMode::Owned,
        owned_file: OWNED_CONFLIST.into(),
        entry,
    };

    let plan = conflist::plan(&files, &desired);
    assert_eq!(plan.changes, []);
    assert_eq!(plan.file.as_deref(), Ok(OWNED_CONFLIST));
}

#[test]
fn the_environment_of_a_machine_gives_its_exclusions() {
    let environment = include_str!("../../ztunnel/tests/fixtures/v2/machine/mesh.env");
    let command = machine::Arguments::command();
    let flags = command.find_subcommand("print").unwrap().get_arguments();

    // A test cannot set variables of its own process, so each is passed as the flag that reads it.
    let mut arguments = vec!["machine".to_owned(), "print".to_owned()];
    for flag in flags {
        let prefix = format!("{}=", flag.get_env().unwrap_or_default().display());
        if let Some(value) = environment
            .lines()
            .find_map(|line| line.strip_prefix(&prefix))
        {
            let value = value.trim_matches('\'');
            arguments.push(format!("--{}={value}", flag.get_long().unwrap()));
        }
    }

    let rules = machine::run(&machine::Arguments::try_parse_from(arguments).unwrap()).unwrap();
    for rule in [
        "tcp dport 22 counter accept",
        "ip saddr 192.0.2.0/24 counter accept",
        "tcp dport 2049 counter accept",
        "ip daddr 198.51.100.0/24 counter accept",
    ] {
        assert!(rules.contains(rule), "{rule} is not in {rules}");
    }
}
