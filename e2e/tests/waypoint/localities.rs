// SPDX-License-Identifier: Apache-2.0
//! Locality load balancing with a DestinationRule: failover from the waypoint's locality, and `distribute` weights. The
//! lab's nodes are two zones of one region; client and waypoint are in zone-a.

use std::collections::BTreeSet;
use std::sync::OnceLock;

use anyhow::ensure;
use e2e::handle::every_attempt;
use e2e::workloads::traffic::Outcome;

use crate::waypoint::fixture::{lab, wait_for_known, wait_for_removal, waypoint_entry};
use crate::waypoint::routes::{http_get, responding_pod};

/// Name, node and labels of a pod in the waypoint's zone, one in the other zone, and one that a test deletes.
const PODS: [(&str, &str, &str); 3] = [
    ("near", "a", "stays: 'yes'"),
    ("far", "b", "stays: 'yes', goes: 'yes'"),
    ("leaving", "a", "goes: 'yes'"),
];

/// Name, selector label, address and `localityLbSetting` of each service.
const SERVICES: [(&str, &str, &str, &str); 5] = [
    ("anywhere", "stays", ANYWHERE, ""),
    ("nearest", "stays", NEAREST, "enabled: true"),
    (
        "sent-away",
        "stays",
        OTHER_ZONE,
        r#"distribute: [{from: "lab/zone-a/*", to: {"lab/zone-b/*": 100}}]"#,
    ),
    (
        "nowhere",
        "stays",
        EMPTY_LOCALITY,
        r#"distribute: [{from: "lab/*", to: {"moon/*": 100}}]"#,
    ),
    ("left", "goes", FAILOVER, "enabled: true"),
];

const ANYWHERE: &str = "10.96.0.194:80";
const NEAREST: &str = "10.96.0.195:80";
const OTHER_ZONE: &str = "10.96.0.196:80";
const EMPTY_LOCALITY: &str = "10.96.0.197:80";
const FAILOVER: &str = "10.96.0.198:80";

/// Enough requests for round robin to reach both endpoints.
const REQUEST_COUNT: usize = 8;

fn pod_manifest((name, node, labels): (&str, &str, &str)) -> String {
    format!(
        r#"---
apiVersion: v1
kind: Pod
metadata: {{name: {name}, namespace: guarded, labels: {{{labels}}}}}
spec:
  nodeName: node-{node}
  serviceAccountName: server
  terminationGracePeriodSeconds: 1
  containers:
  - name: app
    image: culvert/app
    env: [{{name: POD_NAME, valueFrom: {{fieldRef: {{fieldPath: metadata.name}}}}}}]
    readinessProbe: {{httpGet: {{path: /healthz, port: 8080}}}}
    securityContext: {{capabilities: {{drop: [ALL]}}}}
"#
    )
}

fn service((name, pods, address, setting): (&str, &str, &str, &str)) -> String {
    let address = address.trim_end_matches(":80");
    let locality = match setting {
        "" => String::new(),
        setting => format!(", localityLbSetting: {{{setting}}}"),
    };
    format!(
        r#"---
apiVersion: v1
kind: Service
metadata: {{name: {name}, namespace: guarded, labels: {{istio.io/use-waypoint: wp}}}}
spec:
  selector: {{{pods}: 'yes'}}
  clusterIP: {address}
  clusterIPs: [{address}]
  ports: [{{name: http, port: 80, targetPort: 8080}}]
---
apiVersion: networking.istio.io/v1
kind: DestinationRule
metadata: {{name: {name}, namespace: guarded}}
spec:
  host: {name}
  trafficPolicy: {{loadBalancer: {{simple: ROUND_ROBIN{locality}}}}}
"#
    )
}

fn setup_localities() {
    static APPLIED: OnceLock<()> = OnceLock::new();
    let lab = lab();
    APPLIED.get_or_init(|| {
        let pods = PODS.map(pod_manifest).concat();
        let services = SERVICES.map(service).concat();
        lab.apply(&(pods + &services)).unwrap();
        for (pod, ..) in PODS {
            lab.wait_ready(&format!("guarded/{pod}")).unwrap();
        }
        wait_for_known(&PODS.map(|(pod, ..)| format!("guarded/{pod}")));
    });
}

/// Asserts that consecutive requests reach exactly these pods.
fn assert_served_by(to: &str, path: &str, expected: &[&str]) {
    let expected: BTreeSet<String> = expected.iter().map(|&pod| pod.to_owned()).collect();
    let pods = (0..REQUEST_COUNT).map(|index| {
        let report = http_get(to, &format!("{path}/{index}"), None).unwrap();
        assert!(report.is_done(), "{report:?}");
        responding_pod(&report)
    });
    assert_eq!(pods.collect::<BTreeSet<_>>(), expected, "{to}");
}

#[test]
fn locality_settings_keep_requests_local_or_send_them_to_another_zone() {
    setup_localities();
    // Without a locality setting both pods get requests, so both are healthy.
    assert_served_by(ANYWHERE, "/anywhere", &["far", "near"]);
    assert_served_by(NEAREST, "/nearest", &["near"]);
    assert_served_by(OTHER_ZONE, "/sent-away", &["far"]);
}

#[test]
fn distributing_to_a_locality_without_endpoints_fails_without_failover() {
    setup_localities();
    // Shows that the failure below is not due to missing endpoints.
    assert_served_by(OTHER_ZONE, "/known", &["far"]);
    let expected = Outcome::Failed("status 503".to_owned());
    every_attempt(|| {
        let report = http_get(EMPTY_LOCALITY, "/moon", None)?;
        ensure!(report.outcome == expected, "{report:?}");
        Ok(())
    })
    .unwrap();
    let entry = waypoint_entry("the failure", |entry| {
        entry.is("path", "/moon") && entry.is("response_code", "503")
    });
    let error = entry.error().unwrap();
    assert!(
        error.contains("none of its endpoints is in the required locality"),
        "{entry}"
    );
}

#[test]
fn requests_fail_over_when_no_local_endpoint_remains() {
    setup_localities();
    assert_served_by(FAILOVER, "/left/before", &["leaving"]);
    lab().delete("pod", "guarded/leaving").unwrap();
    wait_for_removal("guarded/leaving");
    assert_served_by(FAILOVER, "/left/after", &["far"]);
}
