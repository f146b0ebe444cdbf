// SPDX-License-Identifier: Apache-2.0
//! What refuses requests during the upgrade: a policy and a Wasm plugin at the waypoint, and the same plugin, address lists and a
//! revocation list at an ingress gateway. The allowed traffic passes them too.

use std::fs;
use std::path::PathBuf;

use anyhow::{Result, ensure};
use e2e::handle::{HANG_TIMEOUT, LabHandle, eventually};
use e2e::harness::ingress::{Ingress, ServerCertificate};
use e2e::workloads::traffic::{Outcome, Report};
use rcgen::{
    BasicConstraints, CertificateParams, CertificateRevocationListParams, CertifiedIssuer, DnType,
    IsCa, KeyIdMethod, KeyPair, RevokedCertParams, date_time_ymd,
};
use serde_json::json;

use crate::HTTP;

const HOST: &str = "edge.example";

/// Responds 451 to a request with the header `x-forbidden`.
const PLUGIN: &str = r#"(module
  (import "env" "proxy_get_header_map_value" (func $header (param i32 i32 i32 i32 i32) (result i32)))
  (import "env" "proxy_send_local_response" (func $respond (param i32 i32 i32 i32 i32 i32 i32 i32) (result i32)))
  (memory (export "memory") 1)
  (data (i32.const 16) "x-forbidden")
  (func (export "proxy_abi_version_0_2_1"))
  (func (export "proxy_on_memory_allocate") (param i32) (result i32) (i32.const 1024))
  (func (export "proxy_on_context_create") (param i32 i32))
  (func (export "proxy_on_request_headers") (param i32 i32 i32) (result i32)
    (if (call $header (i32.const 0) (i32.const 16) (i32.const 11) (i32.const 4) (i32.const 8))
      (then (return (i32.const 0))))
    (drop (call $respond (i32.const 451) (i32.const 0) (i32.const 0) (i32.const 0) (i32.const 0) (i32.const 0) (i32.const 0) (i32.const -1)))
    (i32.const 1)))"#;
const FORBIDDEN: [&str; 2] = ["--header", "x-forbidden: 1"];

/// No client has an address in 192.0.2.0/24.
const OBJECTS: &str = r#"
apiVersion: gateway.networking.k8s.io/v1
kind: HTTPRoute
metadata: {name: edge, namespace: shop}
spec:
  parentRefs: [{name: edge}]
  rules: [{backendRefs: [{name: api, port: 80}]}]
---
apiVersion: gateway.networking.k8s.io/v1
kind: HTTPRoute
metadata: {name: private, namespace: shop}
spec:
  parentRefs: [{name: edge}]
  rules: [{matches: [{path: {value: /private}}], backendRefs: [{name: api, port: 80}]}]
---
apiVersion: culvert.io/v1alpha1
kind: GatewayPolicy
metadata: {name: all-but-the-office, namespace: shop}
spec:
  targetRefs:
  - {group: gateway.networking.k8s.io, kind: Gateway, name: edge, sectionName: public}
  - {group: gateway.networking.k8s.io, kind: HTTPRoute, name: edge}
  clientAddresses: {deny: [192.0.2.0/24]}
---
apiVersion: culvert.io/v1alpha1
kind: GatewayPolicy
metadata: {name: only-the-office, namespace: shop}
spec:
  targetRefs:
  - {group: gateway.networking.k8s.io, kind: Gateway, name: edge, sectionName: office}
  - {group: gateway.networking.k8s.io, kind: HTTPRoute, name: private}
  clientAddresses: {allow: [192.0.2.0/24]}
---
apiVersion: culvert.io/v1alpha1
kind: GatewayPolicy
metadata: {name: revocations, namespace: shop}
spec:
  targetRefs: [{group: gateway.networking.k8s.io, kind: Gateway, name: edge, sectionName: mutual}]
  clientCertificates: {crlSecrets: [revocations]}
---
apiVersion: extensions.istio.io/v1alpha1
kind: WasmPlugin
metadata: {name: forbid, namespace: shop}
spec:
  targetRefs:
  - {group: "", kind: Service, name: api}
  - {group: gateway.networking.k8s.io, kind: Gateway, name: edge}
  url: file://MODULE
"#;

/// The Gateway. Another `round` replaces its pod.
pub(crate) fn gateway(round: &str) -> String {
    format!(
        r#"apiVersion: gateway.networking.k8s.io/v1
kind: Gateway
metadata: {{name: edge, namespace: shop}}
spec:
  gatewayClassName: istio
  infrastructure: {{annotations: {{example.com/round: {round}}}}}
  listeners:
  - {{name: public, port: 80, protocol: HTTP}}
  - {{name: office, port: 81, protocol: HTTP}}
  - {{name: mutual, port: 443, protocol: HTTPS, tls: {{certificateRefs: [{{name: edge}}]}}}}
  tls:
    frontend:
      default: {{validation: {{caCertificateRefs: [{{group: "", kind: ConfigMap, name: clients}}]}}}}
"#
    )
}

pub(crate) struct Guards {
    /// Its `pod` is the first one.
    pub(crate) gateway: Ingress,
    server: ServerCertificate,
}

impl Guards {
    /// Applies them, and waits until they are in effect.
    pub(crate) fn install(lab: &LabHandle) -> Result<Self> {
        let module = lab.state().root().join("forbid.wasm");
        fs::write(&module, wat::parse_str(PLUGIN)?)?;
        let server = ServerCertificate::generate(lab, HOST, "edge.pem")?;

        let mut objects = Vec::from(issue_client_certificates(lab)?);
        objects.extend([
            server.secret("shop", "edge"),
            OBJECTS.replace("MODULE", &module.display().to_string()),
            gateway("first"),
        ]);
        lab.apply(&objects.join("\n---\n"))?;

        let gateway = Ingress::wait(lab, "shop", "edge")?;
        let guards = Self { gateway, server };
        eventually("the guards are in effect", HANG_TIMEOUT, || {
            guards.probe(lab)
        })?;
        Ok(guards)
    }

    /// One attempt that each guard must refuse, and one with a certificate that is not revoked.
    pub(crate) fn probe(&self, lab: &LabHandle) -> Result<()> {
        let forbidden = [&["get", HTTP][..], &FORBIDDEN].concat();
        expect_status(
            "the waypoint's policy",
            &lab.traffic("shop/stranger", &["get", HTTP])?,
            403,
        )?;
        expect_status(
            "the waypoint's plugin",
            &lab.traffic("shop/client", &forbidden)?,
            451,
        )?;

        let gateway = &self.gateway;
        expect_status(
            "the gateway's plugin",
            &gateway.get(80, "/", &FORBIDDEN)?,
            451,
        )?;
        expect_status(
            "a route's address list",
            &gateway.get(80, "/private", &[])?,
            403,
        )?;
        expect_status(
            "a listener's address list",
            &gateway.get(81, "/", &[])?,
            403,
        )?;

        let valid = self.call_as(lab, "valid")?;
        ensure!(valid == "200", "a valid certificate got {valid}");
        // A reset may overtake the TLS alert, so only the missing status is certain.
        let revoked = self.call_as(lab, "revoked")?;
        ensure!(
            revoked.starts_with("000"),
            "a revoked certificate got {revoked}"
        );
        Ok(())
    }

    /// The status of a request with a client's certificate, and curl's error if it has one.
    fn call_as(&self, lab: &LabHandle, client: &str) -> Result<String> {
        let mut curl = lab.command(&[
            "exec",
            "external",
            "--",
            "curl",
            "--silent",
            "--noproxy",
            "*",
        ]);
        curl.args([
            "--output",
            "/dev/null",
            "--write-out",
            "%{http_code}%{errormsg}",
        ]);
        curl.args(["--cacert", &self.server.file, "--cert"])
            .arg(key_pair_file(lab, client));
        curl.arg("--resolve")
            .arg(format!("{HOST}:443:{}", self.gateway.address));

        let output = curl.arg(format!("https://{HOST}/")).output()?;
        Ok(String::from_utf8(output.stdout)?)
    }
}

fn expect_status(guard: &str, report: &Report, status: u16) -> Result<()> {
    let expected = Outcome::Failed(format!("status {status}"));
    ensure!(
        report.outcome == expected,
        "{guard} did not respond {status}: {report:?}"
    );
    Ok(())
}

fn key_pair_file(lab: &LabHandle, client: &str) -> PathBuf {
    lab.state().root().join(format!("{client}.pem"))
}

/// Writes the key pairs of the clients `valid` and `revoked`. Returns the manifests of their CA and of its revocation list.
fn issue_client_certificates(lab: &LabHandle) -> Result<[String; 2]> {
    const REVOKED_SERIAL: u64 = 2;

    let mut params = CertificateParams::default();
    params
        .distinguished_name
        .push(DnType::CommonName, "clients");
    params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    let ca = CertifiedIssuer::self_signed(
        params,
        KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256)?,
    )?;

    for (client, serial) in [("valid", 1), ("revoked", REVOKED_SERIAL)] {
        let key = KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256)?;
        let mut params = CertificateParams::new([format!("{client}.example")])?;
        params.serial_number = Some(serial.into());
        let pem = params.signed_by(&key, &ca)?.pem() + &key.serialize_pem();
        fs::write(key_pair_file(lab, client), pem)?;
    }

    let list = CertificateRevocationListParams {
        this_update: date_time_ymd(2020, 1, 1),
        next_update: date_time_ymd(2120, 1, 1),
        crl_number: 1.into(),
        issuing_distribution_point: None,
        revoked_certs: vec![RevokedCertParams {
            serial_number: REVOKED_SERIAL.into(),
            revocation_time: date_time_ymd(2020, 1, 1),
            reason_code: None,
            invalidity_date: None,
        }],
        key_identifier_method: KeyIdMethod::Sha256,
    };
    let authority = json!({
        "apiVersion": "v1", "kind": "ConfigMap", "metadata": {"namespace": "shop", "name": "clients"},
        "data": {"ca.crt": ca.pem()},
    });
    let revocations = json!({
        "apiVersion": "v1", "kind": "Secret", "metadata": {"namespace": "shop", "name": "revocations"},
        "stringData": {"ca.crl": list.signed_by(&ca)?.pem()?},
    });
    Ok([authority.to_string(), revocations.to_string()])
}
