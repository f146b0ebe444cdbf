// SPDX-License-Identifier: Apache-2.0
//! An ingress gateway in the lab: a certificate for its listeners, and requests to it from outside the cluster.

use std::net::{IpAddr, SocketAddr};
use std::path::Path;

use anyhow::{Context as _, Result, ensure};
use serde_json::{Value, json};

use crate::handle::status::LabStatus;
use crate::handle::{HANG_TIMEOUT, LabHandle, eventually};
use crate::topology::TRUST_DOMAIN;
use crate::workloads::traffic::Report;

/// The host outside the cluster.
const CLIENT: &str = "external";

/// A self-signed server certificate with a new key.
pub struct ServerCertificate {
    host: String,
    /// The certificate's PEM file, which clients trust.
    pub file: String,
    certificate: String,
    key: String,
}

impl std::fmt::Debug for ServerCertificate {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(&self.file)
    }
}

impl ServerCertificate {
    /// Writes the certificate, but not its key, to `file` in the lab's state directory.
    pub fn generate(lab: &LabHandle, host: &str, file: impl AsRef<Path>) -> Result<Self> {
        let generated = rcgen::generate_simple_self_signed([host.to_owned()])
            .context("cannot generate a certificate")?;
        let (certificate, file) = (generated.cert.pem(), lab.state().root().join(file));
        std::fs::write(&file, &certificate)
            .with_context(|| format!("cannot write {}", file.display()))?;
        Ok(Self {
            host: host.to_owned(),
            file: file.display().to_string(),
            certificate,
            key: generated.signing_key.serialize_pem(),
        })
    }

    /// The manifest of a TLS Secret with this certificate and its key.
    pub fn secret(&self, namespace: &str, name: &str) -> String {
        let secret = json!({
            "apiVersion": "v1", "kind": "Secret", "type": "kubernetes.io/tls",
            "metadata": {"namespace": namespace, "name": name},
            "stringData": {"tls.crt": self.certificate, "tls.key": self.key},
        });
        secret.to_string()
    }
}

/// A running Gateway of class `istio`.
#[derive(Debug, Clone)]
pub struct Ingress {
    lab: LabHandle,
    /// Its pod, as `namespace/name`.
    pub pod: String,
    /// Its SPIFFE ID.
    pub identity: String,
    /// Its address at the load balancer.
    pub address: IpAddr,
}

impl Ingress {
    /// Waits until the Gateway's pod is ready and its address leads to that pod.
    pub fn wait(lab: &LabHandle, namespace: &str, gateway: &str) -> Result<Self> {
        let service = format!("{namespace}/{gateway}-istio");
        let pod = eventually(&format!("{service} has a pod"), HANG_TIMEOUT, || {
            let pods = lab.state().pods()?;
            let mut names = pods.iter().map(|record| record.pod.to_string());
            names
                .find(|pod| pod.starts_with(&format!("{service}-")))
                .context("none yet")
        })?;
        lab.wait_ready(&pod)?;
        let address = eventually(&format!("{service} has an address"), HANG_TIMEOUT, || {
            let status = lab.run_ok(&["status", "--output", "json"])?;
            let status: LabStatus = serde_json::from_str(&status)?;
            let found = status
                .services
                .into_iter()
                .find(|found| found.name == service);
            Ok(found
                .and_then(|found| found.external_address)
                .context("none yet")?
                .parse()?)
        })?;
        let ingress = Self {
            lab: lab.clone(),
            pod,
            identity: format!("spiffe://{TRUST_DOMAIN}/ns/{namespace}/sa/{gateway}-istio"),
            address,
        };
        eventually(&format!("{address} responds"), HANG_TIMEOUT, || {
            let report = ingress.get(15021, "/healthz/ready", &[])?;
            ensure!(report.is_done(), "{}", report.outcome);
            Ok(())
        })?;
        Ok(ingress)
    }

    /// Runs `e2e traffic get` outside the cluster, with these further arguments.
    pub fn get(&self, port: u16, path: &str, arguments: &[&str]) -> Result<Report> {
        let target = SocketAddr::new(self.address, port).to_string();
        self.lab
            .traffic(CLIENT, &[&["get", &target, path], arguments].concat())
    }

    /// Like [`Self::get`], over TLS. The handshake fails unless the gateway presents `trusted`.
    pub fn get_tls(
        &self,
        trusted: &ServerCertificate,
        port: u16,
        path: &str,
        arguments: &[&str],
    ) -> Result<Report> {
        let tls = ["--tls", &trusted.host, "--trusts", &trusted.file];
        self.get(port, path, &[&tls, arguments].concat())
    }
}

/// The headers that the lab's server received with the request of `report`, one line each.
pub fn received_headers(report: &Report) -> Result<Vec<String>> {
    ensure!(
        report.is_done(),
        "{}: {:?}",
        report.outcome,
        report.response
    );
    let mut body: Value = serde_json::from_str(report.response.as_deref().unwrap_or_default())?;
    Ok(serde_json::from_value(body["headers"].take())?)
}
