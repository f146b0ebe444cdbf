// SPDX-License-Identifier: Apache-2.0
//! Storage format version 1: the run directory and the CNI network configuration as the first release wrote them. See
//! `tests/fixtures/v1/README.md`.

use std::fs;
use std::path::{Path, PathBuf};

use serde_json::Value;
use tempfile::TempDir;

use crate::agent::checkpoint::{CheckpointStore, Sandbox};
use crate::cni::install::conflist;
use crate::cni::install::conflist::{ConfigFiles, DesiredConfig, InstallMode};
use crate::cni::plugin;
use crate::rules::probes::ProbeKey;

const CLIENT: &str = "f75ce668-f258-46e4-a2a2-b6ddac9c9433";
const WEB: &str = "157edc81-b4a1-42f4-aa50-621be2a93f07";
/// The run directory of the agent that wrote the fixtures.
const RUN_DIR: &str = "/tmp/culvert-0/fxd/node-a/istio-cni";
const OWNED_CONFLIST: &str = "02-istio-cni.conflist";

fn fixture(name: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR"))
        .join("tests/fixtures/v1")
        .join(name)
}

/// A copy, because the agent removes or replaces what it does not recognise.
fn run_directory() -> TempDir {
    let copy = tempfile::tempdir().unwrap();
    fs::create_dir(copy.path().join("pods")).unwrap();
    let records = [CLIENT, WEB].map(|uid| format!("pods/{uid}.json"));
    for file in records.iter().map(String::as_str).chain(["probe-key"]) {
        fs::copy(fixture("run").join(file), copy.path().join(file)).unwrap();
    }
    copy
}

#[test]
fn pod_records_keep_every_field_and_can_be_removed() {
    let run_dir = run_directory();
    let checkpoints = CheckpointStore::open(run_dir.path()).unwrap();
    let (loaded, errors) = checkpoints.load().unwrap();
    assert!(errors.is_empty(), "{errors:?}");
    let expected = Sandbox {
        uid: CLIENT.into(),
        namespace: "shop".into(),
        name: "client".into(),
        container_id: Some("c69417622470ec9f899dc43a1c1137c8".into()),
        netns: "/tmp/culvert-0/fxd/netns/pod_shop_client".into(),
        dev: 7,
        ino: 4026532632,
        ips: vec!["10.77.1.16".parse().unwrap(), "fd77:1::16".parse().unwrap()],
        captured: true,
    };
    assert_eq!(loaded[CLIENT], expected);

    checkpoints.remove(CLIENT).unwrap();
    let remaining: Vec<String> = checkpoints.load().unwrap().0.into_keys().collect();
    assert_eq!(remaining, [WEB]);
}

#[test]
fn the_probe_key_gives_the_tag_that_running_pods_expect() {
    let run_dir = run_directory();
    let tag = ProbeKey::load_or_create(run_dir.path())
        .unwrap()
        .tag(CLIENT);
    assert_eq!((tag.acknowledgment, tag.urgent), (0x81b7_5075, 0xeb09));
}

#[test]
fn the_plugin_acts_on_its_installed_entry() {
    // An empty run directory, so no agent is reachable.
    let run_dir = tempfile::tempdir().unwrap();
    let run_dir = run_dir.path().to_str().unwrap();
    let list = fs::read_to_string(fixture("net.d").join(OWNED_CONFLIST)).unwrap();
    let mut list: Value = serde_json::from_str(&list.replace(RUN_DIR, run_dir)).unwrap();
    // A container runtime passes the entry with the list's version.
    let mut entry = list["plugins"][1].take();
    entry["cniVersion"] = list["cniVersion"].take();
    let add = |entry: &Value, namespace: &str, name: &str| {
        let pod = format!("K8S_POD_NAMESPACE={namespace};K8S_POD_NAME={name}");
        let environment = [
            ("CNI_COMMAND", "ADD"),
            ("CNI_CONTAINERID", "c1"),
            ("CNI_NETNS", "/run/netns/web"),
            ("CNI_IFNAME", "eth0"),
            ("CNI_ARGS", pod.as_str()),
        ];
        let environment = environment.map(|(name, value)| (name.to_owned(), value.to_owned()));
        plugin::run(&environment.into(), entry.to_string().as_bytes())
    };
    assert!(add(&entry, "monitoring", "prometheus").success);
    assert!(add(&entry, "istio-system", "istio-cni-node-x7").success);
    let failed = add(&entry, "shop", "web");
    assert!(
        !failed.success && failed.stdout.contains(run_dir),
        "{failed:?}"
    );
    // The stored value is also the default, so only the other value shows that the key is read.
    *entry.get_mut("ambient_enabled").unwrap() = false.into();
    assert!(add(&entry, "shop", "web").success);
}

#[test]
fn the_installer_finds_nothing_to_change_in_the_installed_list() {
    let read = |name: &str| {
        let content = fs::read(fixture("net.d").join(name)).unwrap();
        (name.to_owned(), Ok(content))
    };
    let files = ConfigFiles::from([OWNED_CONFLIST, "10-primary.conflist"].map(read));
    let excluded = ["kube-system", "monitoring"].map(String::from);
    let desired = DesiredConfig {
        mode: InstallMode::Owned,
        owned_file: OWNED_CONFLIST.into(),
        entry: conflist::entry(RUN_DIR.as_ref(), &excluded, "istio-system"),
    };
    let plan = conflist::plan(&files, &desired);
    assert_eq!(plan.changes, []);
    assert_eq!(plan.file.as_deref(), Ok(OWNED_CONFLIST));
}
