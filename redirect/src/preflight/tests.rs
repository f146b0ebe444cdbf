// SPDX-License-Identifier: Apache-2.0

use serde_json::{Value, json};

use super::checks::{CniSettings, ConntrackUsage};
use super::*;

fn settings(pairs: &[(&str, &str)]) -> CniSettings {
    let pair = |(key, value): &(&str, &str)| ((*key).to_owned(), (*value).to_owned());
    pairs.iter().map(pair).collect()
}

fn check(findings: &[Finding], changes: &[&str]) {
    let actual: Vec<&str> = findings
        .iter()
        .filter_map(|finding| finding.change.as_deref())
        .collect();
    assert_eq!(actual, changes, "{findings:?}");
    let problems = findings.iter().filter(|finding| finding.level > Level::Ok);
    assert_eq!(
        problems.count(),
        changes.len(),
        "every problem suggests a change"
    );
}

#[test]
fn each_conflicting_cni_setting_is_reported() {
    const EXCLUSIVE: &str = "Helm value cni.exclusive=false";
    const MASQUERADE: &str = "Helm value bpf.masquerade=false";
    const SOCKETS: &str = "Helm value socketLB.hostNamespaceOnly=true";
    let replaced = ("kube-proxy-replacement", "true");
    for (pairs, changes) in [
        (&[][..], &[][..]),
        (&[("cni-exclusive", "true")], &[EXCLUSIVE]),
        (&[("enable-bpf-masquerade", "true")], &[MASQUERADE]),
        (&[("bpf-lb-sock", "true")], &[SOCKETS]),
        (&[replaced], &[SOCKETS]),
        (&[replaced, ("bpf-lb-sock", "false")], &[SOCKETS]),
        (&[replaced, ("bpf-lb-sock-hostns-only", "true")], &[]),
        (
            &[
                ("cni-exclusive", "true"),
                ("enable-bpf-masquerade", "true"),
                replaced,
            ],
            &[EXCLUSIVE, MASQUERADE, SOCKETS],
        ),
    ] {
        check(
            &checks::cilium(&settings(pairs), ProbeMode::Rewritten),
            changes,
        );
    }
    let masquerades = settings(&[("enable-bpf-masquerade", "true")]);
    let levels = [ProbeMode::Rewritten, ProbeMode::Tagged]
        .map(|mode| checks::cilium(&masquerades, mode)[0].level);
    assert_eq!(levels, [Level::Failure, Level::Warning]);
    let ebpf = checks::calico(&settings(&[("bpfEnabled", "true")]));
    assert_eq!(ebpf[0].level, Level::Warning);
    assert!(
        ebpf[0]
            .change
            .as_ref()
            .unwrap()
            .contains("bpfConnectTimeLoadBalancing")
    );
    let off = ("bpfConnectTimeLoadBalancing", "Disabled");
    check(
        &checks::calico(&settings(&[("bpfEnabled", "true"), off])),
        &[],
    );
}

/// The checks that warn on a node with this plugin, in a cluster with these objects.
fn cni_warnings(plugin: &str, objects: &[(&str, Value)]) -> Vec<&'static str> {
    let list = json!({"plugins": [{"type": plugin}]}).to_string();
    let files = Ok([("10-pods.conflist".to_owned(), Ok(list.into_bytes()))].into());
    let findings = checks::cni_settings(&files, ProbeMode::Tagged, |path| {
        let found = objects.iter().find(|(name, _)| path.ends_with(name));
        Ok(found.map(|(_, object)| object.clone()))
    });
    let warnings = findings
        .iter()
        .filter(|found| found.level == Level::Warning);
    warnings.map(|found| found.check).collect()
}

#[test]
fn a_cni_whose_settings_are_not_found_gets_a_warning() {
    assert_eq!(cni_warnings("cilium-cni", &[]), ["Cilium"]);
    assert_eq!(cni_warnings("calico", &[]), ["Calico"]);
    assert_eq!(cni_warnings("ptp", &[]), [""; 0]);
    assert_eq!(
        cni_warnings("cilium-cni", &[("cilium-config", json!({}))]),
        [""; 0]
    );
}

#[test]
fn a_variable_of_calico_node_overrides_the_felix_configuration() {
    let felix = (
        "felixconfigurations/default",
        json!({"spec": {"bpfEnabled": false}}),
    );
    let container = json!({"env": [{"name": "FELIX_BPFENABLED", "value": "true"}]});
    let daemon_set = (
        "calico-node",
        json!({"spec": {"template": {"spec": {"containers": [container]}}}}),
    );
    assert_eq!(
        cni_warnings("calico", std::slice::from_ref(&felix)),
        [""; 0]
    );
    assert_eq!(cni_warnings("calico", &[felix, daemon_set]), ["Calico"]);
}

#[test]
fn node_files_are_checked() {
    let full = |known| {
        checks::conntrack(&Some(ConntrackUsage {
            count: known,
            limit: 100,
        }))
        .unwrap()
    };
    check(&[full(79)], &[]);
    check(&[full(80)], &["net.netfilter.nf_conntrack_max"]);
    assert_eq!(checks::conntrack(&None), None);

    let resolver = checks::resolver(&Ok(
        "search x\nnameserver 10.0.0.10\n nameserver ::1 # y\n".into()
    ));
    assert_eq!(resolver, Finding::ok("DNS of the node", "10.0.0.10, ::1"));
    assert_eq!(
        checks::resolver(&Ok("search x\n".into())).level,
        Level::Warning
    );

    let primary = |files: &checks::CniFiles| {
        checks::primary(files, InstallMode::Owned, "02-istio-cni.conflist")
    };
    let file =
        |name: &str, text: &str| Ok([(name.to_owned(), Ok(text.as_bytes().to_vec()))].into());
    let list = r#"{"cniVersion": "1.0.0", "name": "pods", "plugins": [{"type": "bridge"}]}"#;
    assert_eq!(primary(&file("10-pods.conflist", list)).level, Level::Ok);
    let ours = list.replace("}]", r#"}, {"type": "istio-cni"}]"#);
    let both = [
        ("02-istio-cni.conflist", &*ours),
        ("10-pods.conflist", list),
    ];
    let installed = Ok(both
        .map(|(name, text)| (name.to_owned(), Ok(text.as_bytes().to_vec())))
        .into());
    assert!(
        primary(&installed)
            .message
            .starts_with("the plugin is installed")
    );
    // The change that the finding below suggests does fix it.
    let early = file("00-first.conflist", list);
    check(
        &[checks::primary(&early, InstallMode::Owned, "00-a.conflist")],
        &[],
    );
    for (name, part) in [
        ("00-first.conflist", "FILENAME"),
        ("10-pods.bak", "CNI first"),
    ] {
        let finding = primary(&file(name, list));
        assert_eq!(finding.level, Level::Failure);
        assert!(
            finding.change.as_ref().unwrap().contains(part),
            "{finding:?}"
        );
    }
    assert_eq!(primary(&Err("gone".into())).level, Level::Failure);
}

#[test]
fn self_test_passes_and_is_reported_as_table_and_json() {
    let root = tempfile::tempdir().unwrap();
    let net = root.path().join("etc/cni/net.d");
    std::fs::create_dir_all(&net).unwrap();
    std::fs::write(
        root.path().join("etc/resolv.conf"),
        "nameserver 10.0.0.10\n",
    )
    .unwrap();
    let list = r#"{"cniVersion": "1.0.0", "name": "pods", "plugins": [{"type": "bridge"}]}"#;
    std::fs::write(net.join("10-pods.conflist"), list).unwrap();
    let run_with = |output: &str| {
        let host_root = root.path().to_str().unwrap();
        let args = ["preflight", "--host-root", host_root, "--output", output];
        run(&Arguments::try_parse_from(args).unwrap(), None)
    };
    let (text, passed) = run_with("table");
    assert!(passed, "{text}");
    for line in [
        "ok    capture of IPv4",
        "ok    capture of IPv6",
        "ok    kubelet probes",
        "the plugin can be installed in 02-istio-cni.conflist, after bridge",
        "10.0.0.10",
    ] {
        assert!(text.contains(line), "{line} is not in:\n{text}");
    }
    std::fs::remove_file(net.join("10-pods.conflist")).unwrap();
    let (text, passed) = run_with("json");
    assert!(!passed, "{text}");
    let report: Value = serde_json::from_str(&text).unwrap();
    assert_eq!(report["ok"], false);
    for finding in report["findings"].as_array().unwrap() {
        assert!(finding["message"].is_string(), "{finding}");
    }
    let failed = report["findings"].as_array().unwrap();
    let failed = failed.iter().find(|finding| finding["level"] == "failure");
    assert_eq!(failed.unwrap()["check"], "CNI configuration");
}

#[test]
fn self_test_failures_include_cause_and_fix() {
    for step in [
        SelfTestStep::Namespaces,
        SelfTestStep::Link,
        SelfTestStep::Rules,
        SelfTestStep::Outbound,
        SelfTestStep::Inbound,
        SelfTestStep::OriginalSource,
    ] {
        let failed = || {
            Err(SelfTestError {
                step,
                cause: "EPERM".into(),
            })
        };
        let finding = self_test_finding(Family::V4, failed());
        assert_eq!(finding.level, Level::Failure);
        assert!(
            finding.message.contains("EPERM") && finding.change.is_some(),
            "{finding:?}"
        );
        let finding = self_test_finding(Family::V6, failed());
        assert_eq!(finding.level, Level::Warning);
        assert!(finding.change.unwrap().contains("AMBIENT_IPV6=false"));
    }
}

#[test]
fn probes_fall_back_to_snat_if_the_kernel_cannot_tag() {
    use ProbeMode::{Rewritten, Tagged};
    for (configured, working, expected) in [
        (Tagged, &[Tagged, Rewritten][..], (Tagged, Level::Ok)),
        (Rewritten, &[Tagged, Rewritten], (Rewritten, Level::Ok)),
        (Tagged, &[Rewritten], (Rewritten, Level::Warning)),
        (Tagged, &[], (Rewritten, Level::Failure)),
    ] {
        let (mode, finding) = check_probes(configured, |mode| match working.contains(&mode) {
            true => Ok(()),
            false => Err("EPERM".to_owned()),
        });
        assert_eq!((mode, finding.level), expected, "{finding:?}");
    }
}

#[test]
fn strict_security_groups_for_pods_are_reported() {
    for (kind, mode, demux, reported) in [
        ("aws-cni", "strict", "0\n", true),
        ("aws-cni", "strict", "1\n", false),
        ("aws-cni", "standard", "0\n", false),
        ("bridge", "strict", "0\n", false),
    ] {
        let list = serde_json::json!({"plugins": [{"type": kind, "podSGEnforcingMode": mode}]});
        let files = Ok([(
            "10-aws.conflist".to_owned(),
            Ok(list.to_string().into_bytes()),
        )]
        .into());
        let finding = checks::security_groups(&files, demux);
        assert_eq!(finding.is_some(), reported, "{kind} {mode} {demux}");
    }
}

#[test]
fn the_self_test_of_udp_passes_on_this_kernel() {
    assert_eq!(self_test::udp(), Ok(()));
}
