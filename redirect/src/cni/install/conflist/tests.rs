// SPDX-License-Identifier: Apache-2.0

use super::*;

const OWNED: &str = "02-istio-cni.conflist";

fn our_entry() -> Value {
    entry("/run/agent".as_ref(), &["kube-system".to_owned()], "mesh")
}

fn desired(mode: InstallMode) -> DesiredConfig {
    DesiredConfig {
        mode,
        owned_file: OWNED.to_owned(),
        entry: our_entry(),
    }
}

fn config_files(files: &[(&str, Value)]) -> ConfigFiles {
    let file = |(name, value): &(&str, Value)| {
        let text = match value {
            Value::String(text) => text.clone(),
            other => other.to_string(),
        };
        ((*name).to_owned(), Ok(text.into_bytes()))
    };
    files.iter().map(file).collect()
}

fn primary_list() -> Value {
    json!({
        "cniVersion": "0.3.1", "name": "bridge-net", "somethingNew": {"b": 1, "a": [true, null]},
        "plugins": [
            {"type": "bridge", "zeta": 1, "ipam": {"type": "host-local", "alpha": "x"}},
            {"type": "portmap", "capabilities": {"portMappings": true}},
        ],
    })
}

fn chained(mut list: Value) -> Value {
    list["plugins"].as_array_mut().unwrap().push(our_entry());
    list
}

fn write(name: &str, list: Value) -> FileChange {
    FileChange::Write {
        name: name.to_owned(),
        list,
    }
}

fn remove(name: &str) -> FileChange {
    FileChange::Remove {
        name: name.to_owned(),
    }
}

/// Applies the changes in memory, as the installer would on disk.
fn apply(mut files: ConfigFiles, changes: &[FileChange]) -> ConfigFiles {
    for change in changes {
        match change {
            FileChange::Write { name, list } => {
                files.insert(name.clone(), Ok(list.to_string().into_bytes()))
            }
            FileChange::Remove { name } => files.remove(name),
        };
    }
    files
}

/// Asserts the planned changes, that a second plan is empty, and that the plugin is active through `file`.
fn check(files: &[(&str, Value)], mode: InstallMode, expected: &[FileChange], file: &str) {
    let (before, desired) = (config_files(files), desired(mode));
    let first = plan(&before, &desired);
    assert_eq!(first.changes, expected, "{files:?}");
    assert_eq!(first.file, Ok(file.to_owned()));
    let second = plan(&apply(before, &first.changes), &desired);
    assert_eq!((second.changes, second.file), (vec![], first.file));
}

#[test]
fn owned_mode_appends_the_plugin_to_a_copy_of_the_primary() {
    let primary = ("10-bridge.conflist", primary_list());
    let copy = write(OWNED, chained(primary_list()));
    check(
        std::slice::from_ref(&primary),
        InstallMode::Owned,
        std::slice::from_ref(&copy),
        OWNED,
    );
    // An outdated or corrupt copy is rewritten.
    let mut older = chained(primary_list());
    older["plugins"][0]["zeta"] = json!(0);
    for stale in [older, json!("{ half"), json!([])] {
        check(
            &[(OWNED, stale), primary.clone()],
            InstallMode::Owned,
            std::slice::from_ref(&copy),
            OWNED,
        );
    }
    check(
        &[(OWNED, chained(primary_list())), primary],
        InstallMode::Owned,
        &[],
        OWNED,
    );
}

#[test]
fn chained_mode_appends_the_plugin_exactly_once() {
    let name = "10-bridge.conflist";
    let change = write(name, chained(primary_list()));
    check(
        &[(name, primary_list())],
        InstallMode::Chained,
        std::slice::from_ref(&change),
        name,
    );
    let mut older = primary_list();
    let stale = json!({"type": "istio-cni", "cni_agent_run_dir": "/old"});
    older["plugins"].as_array_mut().unwrap().insert(1, stale);
    check(
        &[(name, older)],
        InstallMode::Chained,
        std::slice::from_ref(&change),
        name,
    );
    // A leftover owned file is removed.
    let owned = (OWNED, chained(primary_list()));
    check(
        &[owned, (name, primary_list())],
        InstallMode::Chained,
        &[change, remove(OWNED)],
        name,
    );
}

#[test]
fn another_installer_may_have_the_last_place() {
    let list =
        |plugins: &[&Value]| json!({"cniVersion": "1.0.0", "name": "pods", "plugins": plugins});
    let [ptp, linkerd] = ["ptp", "linkerd-cni"].map(|kind| json!({"type": kind}));
    let ours = our_entry();
    let name = "10-pods.conflist";

    let primary = (name, list(&[&ptp, &linkerd]));
    let shared = list(&[&ptp, &ours, &linkerd]);
    check(
        &[(OWNED, shared.clone()), primary],
        InstallMode::Owned,
        &[],
        OWNED,
    );
    check(&[(name, shared)], InstallMode::Chained, &[], name);

    let repaired = [write(name, list(&[&ptp, &linkerd, &ours]))];
    for wrong in [
        list(&[&ours, &ptp, &linkerd]),
        list(&[&ptp, &ours, &ours, &linkerd]),
    ] {
        check(&[(name, wrong)], InstallMode::Chained, &repaired, name);
    }
}

#[test]
fn chained_mode_replaces_a_json_primary_with_a_conflist() {
    let single = json!({"name": "pods", "type": "bridge"});
    let list = json!({"cniVersion": "0.3.1", "name": "pods", "plugins": [single, our_entry()]});
    let changes = [write("05-pods.conflist", list), remove("05-pods.json")];
    let files = [("05-pods.json", single)];
    check(&files, InstallMode::Chained, &changes, "05-pods.conflist");
}

#[test]
fn single_plugin_becomes_a_conflist_with_its_name_and_version() {
    let single = |version: &str| json!({"cniVersion": version, "name": "pods", "type": "bridge"});
    for (version, list_version) in [("1.0.0", "1.0.0"), ("0.2.0", "0.3.1")] {
        let list = json!({
            "cniVersion": list_version, "name": "pods", "plugins": [{"name": "pods", "type": "bridge"}, our_entry()],
        });
        let files = [("05-pods.conf", single(version))];
        check(
            &files,
            InstallMode::Owned,
            &[write(OWNED, list.clone())],
            OWNED,
        );
        let changes = [write("05-pods.conflist", list), remove("05-pods.conf")];
        check(&files, InstallMode::Chained, &changes, "05-pods.conflist");
    }
}

#[test]
fn the_first_file_that_a_runtime_can_use_is_the_primary() {
    let mut files = config_files(&[
        ("03-a.conflist", json!("{ half")),
        ("04-b.conflist", json!({"plugins": []})),
        ("05-c.conf", json!({"name": "no type"})),
        ("06-d.conflist", json!({"plugins": [{"type": "istio-cni"}]})),
        ("07-e.conflist", primary_list()),
        (
            "08-f.conflist",
            json!({"cniVersion": "1.0.0", "plugins": [{"type": "later"}]}),
        ),
    ]);
    files.insert("01-z.conflist".to_owned(), Err("denied".to_owned()));
    let expected = [write(OWNED, chained(primary_list()))];
    assert_eq!(plan(&files, &desired(InstallMode::Owned)).changes, expected);

    files.remove("07-e.conflist");
    files.remove("08-f.conflist");
    let result = plan(&files, &desired(InstallMode::Owned));
    assert_eq!(result.changes, []);
    let text = result.file.unwrap_err().to_string();
    for part in [
        "01-z.conflist: denied",
        "03-a.conflist",
        "no other plugin",
        "without `type`",
    ] {
        assert!(text.contains(part), "{part} is not in: {text}");
    }
}

#[test]
fn unsupported_version_or_wrong_order_is_not_reported_as_installed() {
    let mut future = primary_list();
    future["cniVersion"] = json!("2.0.0");
    let mut several = primary_list();
    several["cniVersions"] = json!(["1.0.0", "2.0.0"]);
    let mut unversioned = primary_list();
    unversioned.as_object_mut().unwrap().remove("cniVersion");
    for (list, version) in [(future, "2.0.0"), (several, "2.0.0"), (unversioned, "")] {
        let rejected = plan(
            &config_files(&[("10-x.conflist", list)]),
            &desired(InstallMode::Owned),
        );
        assert_eq!(rejected.changes, []);
        let file = "10-x.conflist".to_owned();
        let version = version.to_owned();
        assert_eq!(
            rejected.file,
            Err(NotInstalled::UnsupportedVersion { file, version })
        );
    }
    let second = plan(
        &config_files(&[("00-first.conf", json!({"type": "bridge"}))]),
        &desired(InstallMode::Owned),
    );
    let text = second.file.unwrap_err().to_string();
    assert!(text.contains("uses 00-first.conf"), "{text}");
}

#[test]
fn owned_file_stays_without_a_primary() {
    let result = plan(
        &config_files(&[(OWNED, chained(primary_list()))]),
        &desired(InstallMode::Owned),
    );
    assert_eq!(result.changes, []);
    assert_eq!(result.file, Err(NotInstalled::NoPrimary(vec![])));
}

#[test]
fn removal_restores_the_original_configuration() {
    for mode in [InstallMode::Owned, InstallMode::Chained] {
        let before = config_files(&[
            ("10-bridge.conflist", primary_list()),
            ("99-x.conf", json!("{ half")),
        ]);
        let installed = apply(before.clone(), &plan(&before, &desired(mode)).changes);
        assert_ne!(installed, before);
        let after = apply(
            installed.clone(),
            &plan_removal(&installed, &desired(mode).owned_file),
        );
        let read = |files: &ConfigFiles| parse_file(files, "10-bridge.conflist");
        assert_eq!(read(&after), read(&before), "{mode:?}");
        assert_eq!(after.len(), before.len());
        assert_eq!(plan_removal(&after, &desired(mode).owned_file), []);
    }
    let single = config_files(&[("20-ours.conflist", json!({"plugins": [our_entry()]}))]);
    assert_eq!(
        plan_removal(&single, &desired(InstallMode::Owned).owned_file),
        [remove("20-ours.conflist")]
    );
}

#[test]
fn only_file_names_that_runtimes_read_are_configurations() {
    for (name, expected) in [
        ("10-a.conflist", true),
        ("a.conf", true),
        ("a.json", true),
        (".02-istio-cni.conflist.new", false),
        (".hidden.conf", false),
        ("a.conflist.cilium_bak", false),
        ("README", false),
    ] {
        assert_eq!(is_configuration(name), expected, "{name}");
    }
}

#[test]
fn conflist_version_0_3_0_is_supported() {
    let mut azure = primary_list();
    azure["cniVersion"] = "0.3.0".into();
    let plan = plan(
        &config_files(&[("15-azure.conflist", azure.clone())]),
        &desired(InstallMode::Owned),
    );
    assert_eq!(plan.changes, [write(OWNED, chained(azure))]);
    assert_eq!(plan.file.unwrap(), OWNED);
}

#[test]
fn no_copy_of_multus_is_left_for_multus_to_delegate_to() {
    for kind in ["multus", "multus-shim"] {
        let multus = json!({"cniVersion": "0.3.1", "name": "multus", "type": kind});
        let list = chained(
            json!({"cniVersion": "0.3.1", "name": "multus", "plugins": [{"name": "multus", "type": kind}]}),
        );
        let before = config_files(&[
            ("00-multus.conf", multus),
            (OWNED, list.clone()),
            ("10-calico.conflist", primary_list()),
        ]);
        let first = plan(&before, &desired(InstallMode::Owned));
        assert_eq!(first.file.unwrap(), "00-multus.conflist");
        let after = apply(before, &first.changes);
        let names: Vec<_> = after.keys().collect();
        assert_eq!(names, ["00-multus.conflist", "10-calico.conflist"]);
        assert_eq!(parse_file(&after, "00-multus.conflist"), Some(list));
        assert_eq!(plan(&after, &desired(InstallMode::Owned)).changes, []);
    }
}

#[test]
fn a_standalone_plugin_needs_no_primary_and_changes_no_other_file() {
    let desired = desired(InstallMode::Standalone);
    for before in [
        config_files(&[]),
        config_files(&[("10-a.conflist", primary_list())]),
    ] {
        let after = apply(before.clone(), &plan(&before, &desired).changes);
        let file = parse_file(&after, "istio-cni.conf").unwrap();
        assert_eq!([&file["type"], &file["cniVersion"]], [PLUGIN, "0.3.1"]);
        assert_eq!(plan(&after, &desired).changes, []);
        assert_eq!(
            apply(after.clone(), &plan_removal(&after, &desired.owned_file)),
            before
        );
    }
}

#[test]
fn our_entries_are_removed_only_once_istios_is_active() {
    let ours = chained(primary_list());
    let mut istios = ours.clone();
    istios["plugins"][2]["plugin_log_level"] = "info".into();
    let changes = |first: &Value, second: &Value| {
        plan_cleanup(&config_files(&[
            (OWNED, first.clone()),
            ("10-a.conflist", second.clone()),
        ]))
    };
    assert_eq!(changes(&ours, &istios), None);
    assert_eq!(changes(&primary_list(), &ours), None);
    assert_eq!(changes(&istios, &istios), Some(Vec::new()));
    let stripped = write("10-a.conflist", primary_list());
    assert_eq!(changes(&istios, &ours), Some(vec![stripped]));
}
