// SPDX-License-Identifier: Apache-2.0
//! Digests, pod metadata, affinity, variables, volumes, the defaults of gateways, and PodMonitors.

use anyhow::{Context as _, Result};
use e2e::manifests::{deploy, documents};
use serde_json::{Value, json};

use super::{ISTIOD, ISTIOD_POD, PROXY, ZTUNNEL, check, helm};

const ALL_PARTS: &str =
    "ipam.enabled=true,ipam.l2announcements.enabled=true,ipam.bgpControlPlane.enabled=true";
const WORKLOADS: [(&str, &str); 7] = [
    ("istiod", "Deployment istio-system/istiod"),
    ("cni", "DaemonSet istio-system/istio-cni-node"),
    ("ztunnel", "DaemonSet istio-system/ztunnel"),
    ("ipam.operator", "Deployment istio-system/ipam-operator"),
    ("ipam.agent", "DaemonSet istio-system/ipam-agent"),
    ("ipam.l2announcements", "DaemonSet istio-system/ipam-l2"),
    ("ipam.bgpControlPlane", "DaemonSet istio-system/ipam-bgp"),
];

#[test]
fn a_digest_pins_only_its_image() -> Result<()> {
    let digest = format!("sha256:{}", "a".repeat(64));
    let image = format!(
        "registry.invalid/culvert/waypoint:{}@{digest}",
        env!("CARGO_PKG_VERSION")
    );
    check(
        &[&format!("image.digests.waypoint={digest}")],
        &[(&format!("{ISTIOD}/env/WAYPOINT_IMAGE/value"), json!(image))],
    )
}

#[test]
fn each_workload_gets_its_own_pod_settings() -> Result<()> {
    const TERMS: &str = "requiredDuringSchedulingIgnoredDuringExecution";
    let values = WORKLOADS.map(|(key, _)| {
        format!(r"{key}.podLabels.team={key},{key}.podAnnotations.prometheus\.io/scrape=no: {key},{key}.affinity.podAffinity.{TERMS}[0].topologyKey={key}")
    });
    let objects = helm(&[ALL_PARTS, &values.join(",")])?;

    for (key, name) in WORKLOADS {
        let pod = &objects[name]["spec"]["template"];
        assert_eq!(pod["metadata"]["labels"]["team"], key);
        assert_eq!(
            pod["metadata"]["annotations"]["prometheus.io/scrape"],
            format!("no: {key}")
        );
        assert_eq!(
            pod["spec"]["affinity"],
            json!({"podAffinity": {TERMS: [{"topologyKey": key}]}})
        );
    }
    Ok(())
}

#[test]
fn required_anti_affinity_lets_a_rollout_stop_one_of_several_replicas() -> Result<()> {
    let affinity = "istiod.affinity.podAntiAffinity.requiredDuringSchedulingIgnoredDuringExecution[0].topologyKey=zone";
    for (replicas, unavailable) in [(1, 0), (2, 1)] {
        let objects = helm(&[affinity, &format!("istiod.replicas={replicas}")])?;
        let strategy = &objects["Deployment istio-system/istiod"]["spec"]["strategy"];
        assert_eq!(strategy["rollingUpdate"]["maxUnavailable"], unavailable);
    }
    Ok(())
}

#[test]
fn a_log_level_that_would_stop_the_programs_is_refused() {
    for (level, is_valid) in [
        (r"WARN\,a::b=debug", true),
        ("warning", false),
        ("default:debug", false),
    ] {
        assert_eq!(
            helm(&[&format!("logLevel={level}")]).is_ok(),
            is_valid,
            "{level}"
        );
    }
}

#[test]
fn a_gateway_class_patch_without_spec_is_refused() {
    let error = helm(&["gatewayClasses.istio.deployment.replicas=2"]).unwrap_err();
    assert!(format!("{error:#}").contains("replicas"), "{error:#}");
}

#[test]
fn gateway_classes_become_class_defaults() -> Result<()> {
    let objects = helm(&["gatewayClasses.istio-waypoint.deployment.spec.replicas=2"])?;
    let defaults = &objects["ConfigMap istio-system/culvert-gatewayclass-istio-waypoint"];
    assert_eq!(
        defaults["metadata"]["labels"]["gateway.istio.io/defaults-for-class"],
        "istio-waypoint"
    );
    assert_eq!(
        documents(
            defaults["data"]["deployment"]
                .as_str()
                .context("no patch")?
        )?,
        [json!({"spec": {"replicas": 2}})]
    );
    Ok(())
}

#[test]
fn one_pod_monitor_scrapes_the_metrics_port_of_each_workload() -> Result<()> {
    let items = |list: &Value| list.as_array().cloned().unwrap_or_default();
    let objects = helm(&[ALL_PARTS, "podMonitor.enabled=true,podMonitor.interval=10s"])?;

    for (_, name) in WORKLOADS {
        let pod = deploy::template_pod(&objects[name]).context(name)?;
        let monitors = objects
            .values()
            .filter(|object| object["kind"] == "PodMonitor")
            .filter(|monitor| {
                let selector = &monitor["spec"]["selector"]["matchExpressions"][0];
                items(&selector["values"]).contains(
                    &pod["metadata"]["labels"][selector["key"].as_str().unwrap_or_default()],
                )
            });
        let ports = items(&pod["spec"]["containers"][0]["ports"]);
        let scraped = monitors.filter_map(|monitor| {
            ports
                .iter()
                .find(|port| port["name"] == monitor["spec"]["podMetricsEndpoints"][0]["port"])
        });
        let scraped = Value::from_iter(scraped.map(|port| port["containerPort"].to_string()));
        assert_eq!(
            scraped,
            json!([pod["metadata"]["annotations"]["prometheus.io/port"]]),
            "{name}"
        );
    }
    Ok(())
}

#[test]
fn a_variable_in_env_replaces_the_charts_own() -> Result<()> {
    let values =
        WORKLOADS.map(|(key, _)| format!("{key}.env.LOG_FORMAT=plain,{key}.env.RUST_LOG=debug"));
    let objects = helm(&[ALL_PARTS, &values.join(",")])?;

    for (_, name) in WORKLOADS {
        let variables =
            objects[name]["spec"]["template"]["spec"]["containers"][0]["env"].as_array();
        let is_given =
            |variable: &&Value| variable["name"] == "LOG_FORMAT" || variable["name"] == "RUST_LOG";
        let given = variables.context(name)?.iter().filter(is_given);
        assert_eq!(
            Vec::from_iter(given.map(|variable| &variable["value"])),
            ["plain", "debug"],
            "{name}"
        );
    }
    Ok(())
}

#[test]
fn volumes_are_added_to_the_charts_own() -> Result<()> {
    for (key, pod, container) in [("istiod", ISTIOD_POD, ISTIOD), ("ztunnel", ZTUNNEL, PROXY)] {
        check(
            &[&format!(
                "{key}.volumes[0].name=own,{key}.volumes[0].secret.secretName=s,{key}.volumeMounts[0].name=own,{key}.volumeMounts[0].mountPath=/own"
            )],
            &[
                (
                    &format!("{pod}/volumes/own"),
                    json!({"name": "own", "secret": {"secretName": "s"}}),
                ),
                (
                    &format!("{container}/volumeMounts/own"),
                    json!({"name": "own", "mountPath": "/own"}),
                ),
            ],
        )?;
    }
    Ok(())
}

#[test]
fn extra_jwks_roots_are_mounted_from_the_pod_template() -> Result<()> {
    const PEM: &str = "-----BEGIN CERTIFICATE-----\nAA\n-----END CERTIFICATE-----\n";
    let annotation = ISTIOD_POD.replace(
        "/template/spec",
        "/template/metadata/annotations/culvert.io/jwks-extra-roots",
    );
    let file = json!({"path": "extra.pem", "fieldRef": {"fieldPath": "metadata.annotations['culvert.io/jwks-extra-roots']"}});
    check(
        &[&format!("istiod.jwksResolverExtraRootCA={PEM}")],
        &[
            (&annotation, json!(PEM)),
            (
                &format!("{ISTIOD_POD}/volumes/jwks-extra-roots"),
                json!({"name": "jwks-extra-roots", "downwardAPI": {"items": [file]}}),
            ),
            (
                &format!("{ISTIOD}/volumeMounts/jwks-extra-roots"),
                json!({"name": "jwks-extra-roots", "mountPath": "/cacerts", "readOnly": true}),
            ),
        ],
    )
}

#[test]
fn ztunnel_takes_a_dns_configuration() -> Result<()> {
    check(
        &["ztunnel.dnsPolicy=None,ztunnel.dnsConfig.nameservers[0]=192.0.2.53"],
        &[
            (&format!("{ZTUNNEL}/dnsPolicy"), json!("None")),
            (
                &format!("{ZTUNNEL}/dnsConfig"),
                json!({"nameservers": ["192.0.2.53"]}),
            ),
        ],
    )
}

#[test]
fn scrapers_are_added_only_to_the_metrics_port() -> Result<()> {
    check(
        &["istiod.scrapeFrom[0].namespaceSelector.matchLabels.team=monitoring"],
        &[(
            "NetworkPolicy istio-system/istiod /spec/ingress/1/from/1",
            json!({"namespaceSelector": {"matchLabels": {"team": "monitoring"}}}),
        )],
    )
}
