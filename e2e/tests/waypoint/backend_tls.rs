// SPDX-License-Identifier: Apache-2.0
//! TLS origination by the waypoint: with a BackendTLSPolicy whose CA is in a ConfigMap, and with a DestinationRule
//! whose CA is in a file. A server that fails verification receives no request.

use std::path::PathBuf;
use std::sync::OnceLock;

use anyhow::ensure;
use e2e::handle::{HANG_TIMEOUT, eventually, every_attempt};
use e2e::workloads::traffic::Outcome;
use rcgen::{BasicConstraints, CertificateParams, IsCa, Issuer, KeyPair};
use serde_json::Value;

use crate::waypoint::fixture::{lab, wait_for_sync, waypoint_entry};
use crate::waypoint::routes::{http_get, responding_pod};

/// The first SAN of the pod's certificate.
const SERVER: &str = "abc.example.com";
/// The second SAN, which an AuthorizationPolicy does not allow as SNI.
const FORBIDDEN: &str = "def.example.com";

/// One TLS server pod, behind services with different TLS settings.
const MANIFEST: &str = r#"
apiVersion: v1
kind: Pod
metadata: {name: sealed, namespace: guarded, labels: {app: sealed}}
spec:
  nodeName: node-b
  serviceAccountName: server
  terminationGracePeriodSeconds: 1
  volumes: [{name: tls, configMap: {name: sealed-tls}}]
  containers:
  - name: app
    image: culvert/app
    args: [http, https]
    env:
    - {name: POD_NAME, valueFrom: {fieldRef: {fieldPath: metadata.name}}}
    - {name: TLS_FILE, value: /etc/tls/tls.pem}
    volumeMounts: [{name: tls, mountPath: /etc/tls}]
    readinessProbe: {httpGet: {path: /healthz, port: 8080}}
    securityContext: {capabilities: {drop: [ALL]}}
"#;

/// A Service for the pod, with the VIP `10.96.0.NUMBER`.
fn service(name: &str, number: u8) -> String {
    format!(
        r#"---
apiVersion: v1
kind: Service
metadata: {{name: {name}, namespace: guarded, labels: {{istio.io/use-waypoint: wp}}}}
spec:
  selector: {{app: sealed}}
  clusterIP: 10.96.0.{number}
  clusterIPs: [10.96.0.{number}]
  ports: [{{name: http, port: 80, targetPort: 8443}}]
"#
    )
}

fn policy(service: &str, hostname: &str, ca: &str) -> String {
    format!(
        r#"---
apiVersion: gateway.networking.k8s.io/v1
kind: BackendTLSPolicy
metadata: {{name: {service}, namespace: guarded}}
spec:
  targetRefs: [{{group: "", kind: Service, name: {service}}}]
  validation:
    hostname: {hostname}
    caCertificateRefs: [{{group: "", kind: ConfigMap, name: {ca}}}]
"#
    )
}

fn destination_rule(service: &str, tls: &str) -> String {
    format!(
        r#"---
apiVersion: networking.istio.io/v1
kind: DestinationRule
metadata: {{name: {service}, namespace: guarded}}
spec:
  host: {service}
  trafficPolicy: {{tls: {{mode: SIMPLE, sni: {SERVER}{tls}}}}}
"#
    )
}

fn config_map(name: &str, key: &str, text: &str) -> String {
    let data = serde_json::json!({ key: text });
    format!(
        "---\napiVersion: v1\nkind: ConfigMap\nmetadata: {{name: {name}, namespace: guarded}}\ndata: {data}\n"
    )
}

/// A CA certificate, also as a file, and a server certificate and key that it issued.
struct TestCertificates {
    ca: String,
    file: PathBuf,
    server: String,
}

fn generate_certificates() -> TestCertificates {
    let key = KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap();
    let mut ca = CertificateParams::default();
    ca.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    let server_key = KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap();
    let server = CertificateParams::new([SERVER, FORBIDDEN].map(str::to_owned)).unwrap();
    let issuer = Issuer::from_params(&ca, &key);
    let chain = server.signed_by(&server_key, &issuer).unwrap().pem();
    let ca = ca.self_signed(&key).unwrap().pem();
    // Lab pods see the host's file system, so the waypoint can read this path.
    let file = PathBuf::from(env!("CARGO_TARGET_TMPDIR"))
        .join(format!("authority-{}.pem", std::process::id()));
    std::fs::write(&file, &ca).unwrap();
    TestCertificates {
        ca,
        file,
        server: chain + &server_key.serialize_pem(),
    }
}

/// A TLS passthrough service that allows only one SNI.
const PASSTHROUGH: &str = r#"---
apiVersion: v1
kind: Service
metadata: {name: passed-on, namespace: guarded, labels: {istio.io/use-waypoint: wp}}
spec:
  selector: {app: sealed}
  clusterIP: 10.96.0.88
  clusterIPs: [10.96.0.88]
  ports: [{name: tls, port: 443, targetPort: 8443}]
---
apiVersion: security.istio.io/v1
kind: AuthorizationPolicy
metadata: {name: passed-on, namespace: guarded}
spec:
  targetRefs: [{group: "", kind: Service, name: passed-on}]
  rules: [{when: [{key: connection.sni, values: [abc.example.com]}]}]
"#;

const VALID_TLS: &str = "10.96.0.81:80";
const WRONG_HOSTNAME: &str = "10.96.0.82:80";
const CHANGING_CA: &str = "10.96.0.83:80";
const RULE_WITH_CA: &str = "10.96.0.84:80";
const RULE_WITHOUT_CA: &str = "10.96.0.85:80";

fn setup_tls_backend() -> &'static TestCertificates {
    static APPLIED: OnceLock<TestCertificates> = OnceLock::new();
    let lab = lab();
    APPLIED.get_or_init(|| {
        let certificates = generate_certificates();
        let ca_setting = format!(", caCertificates: {}", certificates.file.display());
        let all = [
            MANIFEST.to_owned(),
            config_map("sealed-tls", "tls.pem", &certificates.server),
            config_map("sealed-authority", "ca.crt", &certificates.ca),
            config_map("later-authority", "ca.crt", &certificates.ca),
            service("sealed", 81),
            policy("sealed", SERVER, "sealed-authority"),
            service("misnamed", 82),
            policy("misnamed", "other.example.com", "sealed-authority"),
            service("sealed-later", 83),
            policy("sealed-later", SERVER, "later-authority"),
            service("sealed-ruled", 84),
            destination_rule("sealed-ruled", &ca_setting),
            service("sealed-unknown", 85),
            destination_rule("sealed-unknown", ""),
            PASSTHROUGH.to_owned(),
        ];
        lab.apply(&all.concat()).unwrap();
        lab.wait_ready("guarded/sealed").unwrap();
        // So that a later failure cannot be due to a missing endpoint.
        wait_for_response(VALID_TLS, "/ready");
        certificates
    })
}

/// Waits until the pod responds and reports the expected SNI.
fn wait_for_response(to: &str, path: &str) {
    eventually(&format!("{to} responds"), HANG_TIMEOUT, || {
        let report = http_get(to, path, None)?;
        ensure!(report.is_done(), "{report:?}");
        ensure!(responding_pod(&report) == "sealed", "{report:?}");
        let body: Value = serde_json::from_str(report.response.as_deref().unwrap_or_default())?;
        ensure!(body["sni"] == SERVER, "{body}");
        Ok(())
    })
    .unwrap();
}

/// Once the waypoint has the configuration, asserts that every attempt fails with `status` and that it logs `reason`.
fn assert_fails(to: &str, path: &str, status: &str, reason: &str) {
    let expected = Outcome::Failed(format!("status {status}"));
    wait_for_sync();
    every_attempt(|| {
        let report = http_get(to, path, None)?;
        ensure!(report.outcome == expected, "{report:?}");
        let entry = waypoint_entry("the failure", |entry| {
            entry.is("path", path) && entry.is("response_code", status)
        });
        // Failed verification is an upstream failure (503, UF); with an invalid policy no connection is attempted.
        ensure!(
            entry.is("response_flags", "UF") == (status == "503"),
            "{entry}"
        );
        ensure!(
            entry.error().unwrap_or_default().contains(reason),
            "{entry}"
        );
        Ok(())
    })
    .unwrap();
}

#[test]
fn a_server_with_a_matching_certificate_gets_the_request_and_sni() {
    setup_tls_backend();
    wait_for_response(VALID_TLS, "/valid-tls");
    let entry = waypoint_entry("the request", |entry| entry.is("path", "/valid-tls"));
    assert!(entry.is("response_code", "200"), "{entry}");
}

#[test]
fn a_server_with_another_hostname_gets_no_request() {
    setup_tls_backend();
    assert_fails(
        WRONG_HOSTNAME,
        "/wrong-hostname",
        "503",
        "other.example.com",
    );
}

/// Creates a service for the pod that has these policies from the start, and returns its address.
fn service_with_policies(policies: &str, name: &str, number: u8) -> String {
    setup_tls_backend();
    let objects = format!("{policies}{}", service(name, number));
    lab().apply(&objects).unwrap();
    format!("10.96.0.{number}:80")
}

#[test]
fn a_missing_ca_config_map_fails_requests() {
    let to = service_with_policies(&policy("missing-ca", SERVER, "none"), "missing-ca", 230);
    assert_fails(
        &to,
        "/missing-ca",
        "500",
        "there is no ConfigMap guarded/none",
    );
}

#[test]
fn a_ca_reference_of_an_unsupported_kind_fails_requests() {
    let policy = policy("wrong-ca-kind", SERVER, "sealed-authority").replace("ConfigMap", "Secret");
    let to = service_with_policies(&policy, "wrong-ca-kind", 231);
    assert_fails(&to, "/wrong-ca-kind", "500", "is not a ConfigMap");
}

#[test]
fn a_server_must_match_one_of_the_subject_alt_names() {
    let with_sans = |service, number, hostname| {
        let policy = policy(service, SERVER, "sealed-authority");
        let names = format!(
            "{{type: URI, uri: 'spiffe://far/ns/a/sa/b'}}, {{type: Hostname, hostname: {hostname}}}"
        );
        service_with_policies(
            &format!("{policy}    subjectAltNames: [{names}]\n"),
            service,
            number,
        )
    };
    wait_for_response(&with_sans("sans-one", 232, FORBIDDEN), "/sans/one");
    let to = with_sans("sans-none", 233, "other.example.com");
    assert_fails(&to, "/sans/none", "503", SERVER);
}

#[test]
fn the_older_of_two_policies_wins() {
    let policy_created_in = |name, hostname, year| {
        let metadata = format!("{{name: {name}, creationTimestamp: '{year}-01-01T00:00:00Z',");
        policy("conflict", hostname, "sealed-authority").replace("{name: conflict,", &metadata)
    };
    let both = policy_created_in("conflict-a", FORBIDDEN, 2021)
        + &policy_created_in("conflict-b", SERVER, 2020);
    wait_for_response(&service_with_policies(&both, "conflict", 234), "/conflict");
}

#[test]
fn requests_fail_while_the_ca_config_map_is_empty() {
    let certificates = setup_tls_backend();
    wait_for_response(CHANGING_CA, "/changing-ca/before");
    lab()
        .apply(&config_map("later-authority", "ca.crt", ""))
        .unwrap();
    assert_fails(
        CHANGING_CA,
        "/changing-ca/emptied",
        "500",
        "ca.crt holds no certificate",
    );
    let restored = config_map("later-authority", "ca.crt", &certificates.ca);
    lab().apply(&restored).unwrap();
    wait_for_response(CHANGING_CA, "/changing-ca/restored");
}

#[test]
fn a_destination_rule_uses_its_ca_file_or_else_the_system_roots() {
    setup_tls_backend();
    wait_for_response(RULE_WITH_CA, "/ruled");
    assert_fails(RULE_WITHOUT_CA, "/unknown", "503", SERVER);
}

#[test]
fn a_policy_matches_the_sni_of_passthrough_tls() {
    let certificates = setup_tls_backend();
    let ca_file = certificates.file.display().to_string();
    let get = |name: &str| {
        let arguments = [
            "get",
            "10.96.0.88:443",
            "/",
            "--tls",
            name,
            "--trusts",
            &ca_file,
        ];
        lab().traffic("shop/client", &arguments)
    };
    wait_for_sync();
    eventually("the allowed SNI succeeds", HANG_TIMEOUT, || {
        let report = get(SERVER)?;
        ensure!(
            report.is_done() && responding_pod(&report) == "sealed",
            "{report:?}"
        );
        Ok(())
    })
    .unwrap();
    // Without the policy this SNI would succeed too.
    for report in every_attempt(|| get(FORBIDDEN)).unwrap() {
        let ended = [Outcome::Reset, Outcome::Closed];
        assert!(ended.contains(&report.outcome), "{report:?}");
    }
    let entry = waypoint_entry("the denial", |entry| {
        entry.is("dst.hbone_addr", "10.96.0.88:443") && entry.is("response_flags", "DENY")
    });
    let error = entry.error().unwrap();
    assert!(
        error.contains("no rule of any ALLOW policy matches"),
        "{entry}"
    );
}
