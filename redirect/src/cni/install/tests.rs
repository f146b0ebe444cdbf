// SPDX-License-Identifier: Apache-2.0
//! Tests of the installer on real directories.

use std::fs::{self, Permissions};
use std::os::unix::fs::PermissionsExt;
use std::time::Duration;

use ops::health::Readiness;
use serde_json::{Value, json};

use super::conflist::{InstallMode, PLUGIN};
use super::*;

const OWNED: &str = "02-istio-cni.conflist";
const PRIMARY: &str = "10-bridge.conflist";

struct Node {
    dir: tempfile::TempDir,
    settings: Settings,
}

impl Node {
    fn new(mode: InstallMode) -> Self {
        let dir = tempfile::tempdir().unwrap();
        let path_of = |name: &str| dir.path().join(name);
        let settings = Settings {
            net_dir: path_of("net.d"),
            bin_dir: path_of("bin"),
            plugin: path_of("istio-cni-of-the-image"),
            desired: DesiredConfig {
                mode,
                owned_file: OWNED.to_owned(),
                entry: conflist::entry("/run/agent".as_ref(), &[], "mesh"),
            },
            // Never within a test: only inotify can trigger a repair.
            check_interval: Duration::from_secs(3600),
        };
        fs::create_dir(&settings.net_dir).unwrap();
        fs::create_dir(&settings.bin_dir).unwrap();
        fs::write(&settings.plugin, "program 1").unwrap();
        Self { dir, settings }
    }

    fn write_primary(&self, version: u32) {
        let list = json!({"cniVersion": "1.0.0", "name": "pods", "plugins": [{"type": "bridge", "version": version}]});
        let temp = self.dir.path().join("beside");
        fs::write(&temp, list.to_string()).unwrap();
        fs::set_permissions(&temp, Permissions::from_mode(0o644)).unwrap();
        fs::rename(temp, self.settings.net_dir.join(PRIMARY)).unwrap();
    }

    fn list(&self, name: &str) -> Option<Value> {
        serde_json::from_slice(&fs::read(self.settings.net_dir.join(name)).ok()?).ok()
    }

    fn mode(&self, path: &Path) -> u32 {
        fs::metadata(path).unwrap().permissions().mode() & 0o777
    }

    fn names(&self) -> Vec<String> {
        let dirs = [&self.settings.net_dir, &self.settings.bin_dir];
        let entries = dirs
            .into_iter()
            .flat_map(|path| fs::read_dir(path).unwrap());
        let mut names: Vec<_> = entries
            .map(|entry| entry.unwrap().file_name().into_string().unwrap())
            .collect();
        names.sort();
        names
    }
}

#[test]
fn reconcile_installs_binary_and_configuration_and_is_idempotent() {
    let node = Node::new(InstallMode::Owned);
    assert!(matches!(
        node.settings.reconcile(),
        Err(InstallError::NotInstalled(NotInstalled::NoPrimary(_)))
    ));
    node.write_primary(1);
    let status = |repaired| InstallStatus {
        file: OWNED.to_owned(),
        repaired,
    };
    assert_eq!(node.settings.reconcile().unwrap(), status(true));
    assert_eq!(node.settings.reconcile().unwrap(), status(false));
    assert_eq!(node.names(), [OWNED, PRIMARY, PLUGIN]);
    let binary = node.settings.bin_dir.join(PLUGIN);
    assert_eq!(fs::read(&binary).unwrap(), b"program 1");
    assert_eq!(node.mode(&binary), 0o755);
    assert_eq!(node.mode(&node.settings.net_dir.join(OWNED)), 0o600);

    // A new binary version, then a lost execute permission.
    fs::write(&node.settings.plugin, "program 2").unwrap();
    assert_eq!(node.settings.reconcile().unwrap(), status(true));
    assert_eq!(fs::read(&binary).unwrap(), b"program 2");
    fs::set_permissions(&binary, Permissions::from_mode(0o644)).unwrap();
    assert_eq!(node.settings.reconcile().unwrap(), status(true));
    assert_eq!(node.mode(&binary), 0o755);

    assert!(node.settings.remove().unwrap());
    assert!(!node.settings.remove().unwrap());
    assert_eq!(node.names(), [PRIMARY, PLUGIN]);
}

#[test]
fn chained_install_keeps_the_file_mode_and_removal_restores_the_file() {
    let node = Node::new(InstallMode::Chained);
    node.write_primary(1);
    let before = node.list(PRIMARY);
    assert_eq!(node.settings.reconcile().unwrap().file, PRIMARY);
    assert_eq!(node.list(PRIMARY).unwrap()["plugins"][1]["type"], PLUGIN);
    assert_eq!(node.mode(&node.settings.net_dir.join(PRIMARY)), 0o644);
    assert!(node.settings.remove().unwrap());
    assert_eq!(node.list(PRIMARY), before);
}

#[test]
fn no_configuration_is_written_if_the_binary_cannot_be_installed() {
    let node = Node::new(InstallMode::Owned);
    node.write_primary(1);
    fs::remove_dir(&node.settings.bin_dir).unwrap();
    let error = node.settings.reconcile().unwrap_err().to_string();
    assert!(error.contains("bin/istio-cni"), "{error}");
    assert_eq!(node.list(OWNED), None);
}

#[tokio::test]
async fn external_changes_are_repaired_immediately() {
    for mode in [InstallMode::Owned, InstallMode::Chained] {
        let node = Node::new(mode);
        let readiness = Readiness::default();
        let (shutdown, drain) = ops::shutdown::channel();
        let ready = readiness.register("plugin");
        let installer = tokio::spawn(run(node.settings.clone(), ready, drain));
        let until = async |step: &str, condition: &dyn Fn() -> bool| {
            let start = Instant::now();
            while !condition() {
                assert!(
                    start.elapsed() < Duration::from_secs(60),
                    "{mode:?}: {step}"
                );
                tokio::time::sleep(Duration::from_millis(5)).await;
            }
        };
        let ours = match mode {
            InstallMode::Owned => OWNED,
            _ => PRIMARY,
        };
        let has_version = |version: u32| {
            node.list(ours).is_some_and(|list| {
                list["plugins"][0]["version"] == version && list["plugins"][1]["type"] == PLUGIN
            })
        };
        let binary = node.settings.bin_dir.join(PLUGIN);
        until("binary installed", &|| binary.exists()).await;
        assert_eq!(readiness.pending(), ["plugin"]);
        node.write_primary(1);
        until("installed", &|| {
            has_version(1) && readiness.pending().is_empty()
        })
        .await;
        node.write_primary(2);
        until("rewritten", &|| has_version(2)).await;
        fs::remove_file(&binary).unwrap();
        until("binary restored", &|| binary.exists()).await;
        fs::remove_file(node.settings.net_dir.join(PRIMARY)).unwrap();
        until("no primary", &|| !readiness.pending().is_empty()).await;
        assert_eq!(node.list(OWNED).is_some(), mode == InstallMode::Owned);
        shutdown.start();
        installer.await.unwrap();
    }
}
