// SPDX-License-Identifier: Apache-2.0
//! `/config_dump`: the current state, in the format that `istioctl ztunnel-config` reads.
//!
//! The keys are Istio's, with these additions:
//! - `refusals`: the latest failed connections, with their causes
//! - `ejectedEndpoints`: endpoints ejected after connect failures
//! - `limits`: each pod's open connections and limits
//! - `dnsUpstreams`: the upstream DNS servers
//! - `unbound`: why a pod does not match the workload of its name
//! - `verdict`, on each inbound connection: the latest policy decision and its rule

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::time::SystemTime;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD as BASE64;
use identity::{CertificateInfo, CertificateState, CertificateStatus};
use mesh::{LocalConfig, Policy, Service, Workload};
use ops::admin::{AdminResponse, json};
use serde::Serialize;
use time::OffsetDateTime;
use time::format_description::well_known::Rfc3339;

use super::AdminState;
use crate::config::LocalXds;
use crate::endpoints::EjectedView;
use crate::hot_restart::DrainReport;
use crate::limits::PodLimitersView;
use crate::pods::PodView;
use crate::telemetry::FailureEntry;

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct ConfigDump<'a> {
    #[serde(flatten)]
    mesh: mesh::dump::Dump,
    static_config: StaticConfig,
    version: Version<'a>,
    config: BTreeMap<String, &'a str>,
    certificates: Vec<CertificateDump>,
    workload_state: BTreeMap<String, PodView>,
    /// The servers that non-mesh names are forwarded to; `None` if the DNS proxy is disabled.
    dns_upstreams: Option<Vec<SocketAddr>>,
    /// The JSON key is released and must not change.
    #[serde(rename = "refusals")]
    recent_failures: Vec<FailureEntry>,
    /// Old processes that are still draining after a hot restart.
    predecessors: Vec<DrainReport>,
    ejected_endpoints: Vec<EjectedView>,
    /// Remote clusters and network gateways.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    ejected_clusters: Vec<proxy_core::failover::EjectedCluster>,
    /// By pod.
    limits: BTreeMap<String, PodLimitersView>,
}

/// The current contents of the local config file, which may have changed since startup.
#[derive(Default, Serialize)]
struct StaticConfig {
    workloads: Vec<Workload>,
    policies: Vec<Policy>,
    services: Vec<Service>,
    /// Why the file could not be loaded.
    #[serde(skip_serializing_if = "Option::is_none")]
    error: Option<String>,
}

impl StaticConfig {
    fn load(local: Option<&LocalXds>) -> Self {
        let text = match local {
            None => return Self::default(),
            Some(LocalXds::Inline(text)) => Ok(text.clone()),
            Some(LocalXds::File(path)) => std::fs::read_to_string(path)
                .map_err(|error| format!("{}: {error}", path.display())),
        };
        let parsed = text.and_then(|text| LocalConfig::parse(&text).map_err(|e| e.to_string()));
        match parsed {
            Ok(local) => Self {
                workloads: local.workloads,
                policies: local.policies,
                services: local.services,
                error: None,
            },
            Err(error) => Self {
                error: Some(error),
                ..Self::default()
            },
        }
    }
}

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct Version<'a> {
    version: &'static str,
    git_revision: &'static str,
    rust_version: &'static str,
    build_profile: &'static str,
    /// Whether the working tree matched the revision.
    build_status: &'static str,
    istio_version: &'a str,
    crypto_provider: &'static str,
}

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct CertificateDump {
    identity: String,
    state: String,
    cert_chain: Vec<CertDetails>,
    root_certs: Vec<CertDetails>,
}

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct CertDetails {
    /// Base64 of the PEM text.
    pem: String,
    serial_number: String,
    valid_from: String,
    expiration_time: String,
}

pub(super) fn config_dump(admin: &AdminState) -> AdminResponse {
    let pods = admin.proxies.view().into_iter();
    let states = admin.certificates.states();
    let mut certificates: Vec<_> = states.iter().map(certificate_dump).collect();
    certificates.sort_by(|a, b| a.identity.cmp(&b.identity));
    // Reads a file, so it must not run under the mesh lock.
    let static_config = StaticConfig::load(admin.local.as_ref());
    let mesh = mesh::dump::Dump::new(&admin.mesh.read());
    json(&ConfigDump {
        mesh,
        static_config,
        version: Version {
            version: env!("CARGO_PKG_VERSION"),
            git_revision: build_info::git_revision!(),
            rust_version: build_info::rust_version!(),
            build_status: build_info::build_status!(),
            build_profile: if cfg!(debug_assertions) {
                "debug"
            } else {
                "release"
            },
            istio_version: &admin.istio_version,
            crypto_provider: "aws-lc-rs",
        },
        config: admin
            .config
            .iter()
            .map(|(name, value)| (camel_case(name), value.as_str()))
            .collect(),
        certificates,
        workload_state: pods.map(|pod| (pod.uid.to_string(), pod)).collect(),
        dns_upstreams: admin.resolver.as_ref().map(|dns| dns.upstreams.servers()),
        recent_failures: admin.recorder.recent_failures.latest(),
        predecessors: admin.predecessors.view(),
        ejected_endpoints: admin.endpoints.ejected(),
        ejected_clusters: proxy_core::failover::ejected(&admin.endpoints.health().domains),
        limits: admin.proxies.limits(),
    })
}

fn certificate_dump(status: &CertificateStatus) -> CertificateDump {
    let (state, chain, roots) = match &status.state {
        CertificateState::Initializing => ("Initializing".to_owned(), Vec::new(), Vec::new()),
        CertificateState::Available {
            certificate,
            renewal_failure,
        } => {
            let mut state = "Available".to_owned();
            if let Some(error) = renewal_failure {
                state.push_str(&format!(", renewal failed: {error}"));
            }
            if let Some(revoked) = certificate.revoked() {
                state.push_str(&format!(", but {revoked}"));
            }
            (state, certificate.chain(), certificate.root_chain())
        }
        CertificateState::Unavailable(error) => {
            (format!("Unavailable: {error}"), Vec::new(), Vec::new())
        }
    };
    CertificateDump {
        identity: status.identity.to_string(),
        state,
        cert_chain: chain.iter().map(cert_details).collect(),
        root_certs: roots.iter().map(cert_details).collect(),
    }
}

fn cert_details(cert: &CertificateInfo) -> CertDetails {
    CertDetails {
        pem: BASE64.encode(cert.pem.as_bytes()),
        serial_number: cert.serial.clone(),
        valid_from: rfc3339(cert.not_before),
        expiration_time: rfc3339(cert.not_after),
    }
}

/// UTC with whole seconds.
fn rfc3339(at: SystemTime) -> String {
    let at = OffsetDateTime::from(at);
    let whole = at.replace_nanosecond(0).unwrap_or(at);
    whole.format(&Rfc3339).unwrap_or_default()
}

/// `NODE_NAME` → `nodeName`.
fn camel_case(variable: &str) -> String {
    let mut text = String::with_capacity(variable.len());
    for (index, part) in variable.split('_').enumerate() {
        let part = part.to_ascii_lowercase();
        let mut chars = part.chars();
        match chars.next() {
            Some(first) if index > 0 => {
                text.push(first.to_ascii_uppercase());
                text.push_str(chars.as_str());
            }
            _ => text.push_str(&part),
        }
    }
    text
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[test]
    fn names_are_camel_case_and_times_are_rfc3339() {
        assert_eq!(camel_case("NODE_NAME"), "nodeName");
        assert_eq!(camel_case("HTTP2_FRAME_SIZE"), "http2FrameSize");
        let at = SystemTime::UNIX_EPOCH + Duration::from_millis(1_500);
        assert_eq!(rfc3339(at), "1970-01-01T00:00:01Z");
    }
}
