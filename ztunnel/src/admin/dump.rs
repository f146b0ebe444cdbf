// SPDX-License-Identifier: Apache-2.0
//! `/config_dump`: the current state, in the format that `istioctl ztunnel-config` reads.
//!
//! The keys are Istio's, with these additions:
//! - `refusals`: the latest failed connections, with their causes
//! - `ejectedEndpoints`: endpoints ejected after connect failures
//! - `limits`: each pod's open connections and limits
//! - `dnsUpstreams`: the upstream DNS servers
//! - `storedConfig`: on a machine, the source and age of the configuration in use
//! - `unbound`: why a pod does not match the workload of its name
//! - `verdict`, on each inbound connection: the latest policy decision and its rule

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::time::SystemTime;

use admin_api::UnknownFields;
use admin_api::ztunnel::{Certificate, CertificateDetails, State, Version};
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
use crate::hot_restart::DrainReport;
use crate::limits::PodLimitersView;
use crate::stored_config::StoredConfigView;

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct ConfigDump {
    #[serde(flatten)]
    mesh: mesh::dump::Dump,
    #[serde(flatten)]
    state: State,
    static_config: StaticConfig,
    /// The servers that non-mesh names are forwarded to; `None` if the DNS proxy is disabled.
    dns_upstreams: Option<Vec<SocketAddr>>,
    /// Old processes that are still draining after a hot restart.
    predecessors: Vec<DrainReport>,
    /// Remote clusters and network gateways.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    ejected_clusters: Vec<proxy_core::failover::EjectedCluster>,
    /// By pod.
    limits: BTreeMap<String, PodLimitersView>,
    #[serde(skip_serializing_if = "Option::is_none")]
    stored_config: Option<StoredConfigView>,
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

pub(super) fn config_dump(admin: &AdminState) -> AdminResponse {
    let mut states = admin.certificates.states();
    // `ambient check` would report them as failures.
    states.retain(|status| !status.state.awaits_process());
    let mut certificates: Vec<_> = states.iter().map(certificate_dump).collect();
    certificates.sort_by(|a, b| a.identity.cmp(&b.identity));

    let enforces_network_policy = admin.mesh.read().enforces_network_policy();
    let settings = admin.config.iter();
    let state = State {
        version: version(admin),
        config: settings
            .map(|(name, value)| (camel_case(name), setting(name, value)))
            .collect(),
        certificates,
        workload_state: admin.proxies.view(),
        recent_failures: admin.recorder.recent_failures.latest(),
        ejected_endpoints: admin.endpoints.ejected(),
        enforces_network_policy: Some(enforces_network_policy),
        supports_egress_modes: true,
    };

    // Reads a file, so it must not run under the mesh lock.
    let static_config = StaticConfig::load(admin.local.as_ref());
    let mesh = mesh::dump::Dump::new(&admin.mesh.read());
    json(&ConfigDump {
        mesh,
        state,
        static_config,
        dns_upstreams: admin.resolver.as_ref().map(|dns| dns.upstreams.servers()),
        predecessors: admin.predecessors.view(),
        ejected_clusters: proxy_core::failover::ejected(&admin.endpoints.health().domains),
        limits: admin.proxies.limits(),
        stored_config: admin.stored_config.as_ref().map(|stored| stored.view()),
    })
}

/// Settings are text, except those that Kiali decodes as Istio's booleans.
fn setting(name: &str, value: &str) -> serde_json::Value {
    match name {
        "INPOD_PORT_REUSE" | "XDS_ON_DEMAND" => (value == "true").into(),
        _ => value.into(),
    }
}

fn version(admin: &AdminState) -> Version {
    let profile = if ops::version::IS_OPTIMIZED {
        "release"
    } else {
        "debug"
    };
    Version {
        version: env!("CARGO_PKG_VERSION").to_owned(),
        git_revision: build_info::git_revision!().to_owned(),
        rust_version: build_info::rust_version!().to_owned(),
        build_status: build_info::build_status!().to_owned(),
        build_profile: profile.to_owned(),
        istio_version: admin.istio_version.to_string(),
        crypto_provider: ops::version::fips_module().unwrap_or_else(|| "aws-lc-rs".to_owned()),
    }
}

fn certificate_dump(status: &CertificateStatus) -> Certificate {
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
    Certificate {
        identity: status.identity.to_string(),
        state,
        cert_chain: chain.iter().map(cert_details).collect(),
        root_certs: roots.iter().map(cert_details).collect(),
    }
}

fn cert_details(cert: &CertificateInfo) -> CertificateDetails {
    CertificateDetails {
        pem: BASE64.encode(cert.pem.as_bytes()),
        serial_number: cert.serial.clone(),
        valid_from: rfc3339(cert.not_before),
        expiration_time: rfc3339(cert.not_after),
        unknown_fields: UnknownFields::new(),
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
