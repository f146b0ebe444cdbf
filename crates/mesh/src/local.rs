// SPDX-License-Identifier: Apache-2.0
//! Static configuration from a local file of workloads, services and policies, for running without a control plane.
//!
//! The format is that of Istio ztunnel's `LOCAL_XDS_PATH` file (YAML or JSON), with two differences. An unknown key is
//! always an error, including in a match, where it would otherwise match nothing. A workload's own service list also
//! applies to its inbound connections. Trust domain, service account and cluster have the same defaults as in xDS.

mod entry;

use std::collections::HashMap;
use std::net::IpAddr;
use std::sync::Arc;

use serde_saphyr::Spanned;
use spiffe::{SpiffeId, TrustDomain};

use crate::address::{NamespacedHostname, Ports};
use crate::batch::{AddressBatch, PolicyBatch};
use crate::intern::Interner;
use crate::pod_uid::PodUid;
use crate::policy::{Clause, Enforcement, Match, Policy, Rule, Sources, StringMatch, Values};
use crate::service::Service;
use crate::store::{Changes, Store};
use crate::workload::{
    DEFAULT_CLUSTER, DEFAULT_SERVICE_ACCOUNT, HealthStatus, Membership, NetworkMode,
    TunnelProtocol, Workload, WorkloadName, WorkloadTemplate, WorkloadType,
};
use entry::{ConfigFile, MatchEntry, PolicyEntry, ServiceEntry, StringEntry, WorkloadEntry};

/// The content of a local file.
#[derive(Debug, Default)]
pub struct LocalConfig {
    pub workloads: Vec<Workload>,
    pub services: Vec<Service>,
    pub policies: Vec<Policy>,
}

/// Why a local file was rejected.
#[derive(Debug, thiserror::Error)]
pub enum LocalConfigError {
    /// Invalid YAML, an unknown or missing key, or a value of the wrong type.
    #[error("{0}")]
    Format(Box<serde_saphyr::Error>),
    /// An entry is invalid or conflicts with another.
    #[error("line {line}: {object}: {field} {reason}")]
    Entry {
        /// The line on which the entry starts.
        line: u64,
        /// The entry, such as `workloads[0]`.
        object: String,
        field: &'static str,
        reason: String,
    },
}

impl LocalConfig {
    /// Parses a file's content. An empty file is an empty mesh.
    ///
    /// # Errors
    /// Names the line and the field.
    pub fn parse(text: &str) -> Result<Self, LocalConfigError> {
        let file: ConfigFile = serde_saphyr::from_str_with_options(text, options(text))
            .map_err(|error| LocalConfigError::Format(Box::new(error)))?;
        convert(file)
    }

    /// Replaces the entire content of `store`.
    pub fn load_into(self, store: &mut Store) -> Changes {
        let old_keys = store.policies().map(|(key, _)| key.to_string()).collect();
        let uids = store.workloads().map(|workload| workload.uid.to_string());
        let services = store.services().map(|(service, _)| service.key());
        let old_names = uids.chain(services.map(|key| key.to_string())).collect();
        let removed_policies = store.apply_policies(PolicyBatch {
            removed: old_keys,
            ..PolicyBatch::default()
        });
        store.apply_addresses(AddressBatch {
            removed: old_names,
            ..AddressBatch::default()
        });
        let policies = self.policies.into_iter();
        let added_policies = store.apply_policies(PolicyBatch {
            policies: policies.map(|policy| (policy.key(), policy)).collect(),
            ..PolicyBatch::default()
        });
        let mut changes = store.apply_addresses(AddressBatch {
            workloads: self.workloads,
            services: self.services,
            ..AddressBatch::default()
        });
        changes.policies_changed =
            removed_policies.policies_changed || added_policies.policies_changed;
        changes
    }
}

/// The file is trusted, so parser budgets scale with its size. Alias expansion stays bounded.
fn options(text: &str) -> serde_saphyr::Options {
    serde_saphyr::options! {
        budget: serde_saphyr::budget! {
            max_events: text.len().max(1024),
            max_nodes: text.len().max(1024),
            max_total_scalar_bytes: text.len().max(1024),
        },
        strict_booleans: true,
        // JSON has only quoted keys, also for ports.
        coerce_quoted_scalars: true,
    }
}

fn convert(file: ConfigFile) -> Result<LocalConfig, LocalConfigError> {
    let mut by_uid: HashMap<Arc<str>, usize> = HashMap::with_capacity(file.workloads.len());
    let mut workloads: Vec<Workload> = Vec::with_capacity(file.workloads.len());
    let mut interner = Interner::default();
    for (i, entry) in file.workloads.into_iter().enumerate() {
        let location = EntryLocation::new(&entry, "workloads", i);
        let mut workload = workload(entry.value, &location)?;
        interner.intern_workload(&mut workload);
        if by_uid.insert(workload.uid.clone(), i).is_some() {
            return Err(location.error("uid", format!("{:?} is used twice", workload.uid)));
        }
        workloads.push(workload);
    }
    let mut services = Vec::with_capacity(file.services.len());
    for (i, mut entry) in file.services.into_iter().enumerate() {
        let location = EntryLocation::new(&entry, "services", i);
        let endpoints = std::mem::take(&mut entry.value.endpoints);
        let service = service(entry.value, &location)?;
        for endpoint in endpoints.into_values() {
            let index = by_uid.get(&*endpoint.workload_uid).ok_or_else(|| {
                let reason = format!("reference unknown workload {:?}", endpoint.workload_uid);
                location.error("endpoints", reason)
            })?;
            add_membership(&mut workloads[*index], service.key(), endpoint.port);
        }
        services.push(service);
    }
    let mut policies = Vec::with_capacity(file.policies.len());
    for (i, entry) in file.policies.into_iter().enumerate() {
        let location = EntryLocation::new(&entry, "policies", i);
        if entry.value.name.is_empty() {
            return Err(location.error("name", "is empty"));
        }
        policies.push(policy(entry.value));
    }
    Ok(LocalConfig {
        workloads,
        services,
        policies,
    })
}

/// An entry's position in the file, for error messages.
struct EntryLocation {
    line: u64,
    list: &'static str,
    index: usize,
}

impl EntryLocation {
    fn new<T>(entry: &Spanned<T>, list: &'static str, index: usize) -> Self {
        let line = entry.referenced.line();
        Self { line, list, index }
    }

    fn error(&self, field: &'static str, reason: impl Into<String>) -> LocalConfigError {
        LocalConfigError::Entry {
            line: self.line,
            object: format!("{}[{}]", self.list, self.index),
            field,
            reason: reason.into(),
        }
    }
}

fn workload(entry: WorkloadEntry, location: &EntryLocation) -> Result<Workload, LocalConfigError> {
    let cluster_id = non_empty(entry.cluster_id.as_deref()).unwrap_or(DEFAULT_CLUSTER);
    let uid = match (&*entry.uid, &*entry.name) {
        ("", "") => {
            return Err(location.error("uid", "is missing, and there is no name to derive it from"));
        }
        ("", name) => format!("{cluster_id}//Pod/{}/{name}", entry.namespace),
        (uid, _) => uid.to_owned(),
    };
    let trust_domain: TrustDomain = non_empty(entry.trust_domain.as_deref())
        .unwrap_or(TrustDomain::DEFAULT)
        .parse()
        .map_err(|error| location.error("trustDomain", format!("is invalid: {error}")))?;
    let account = non_empty(entry.service_account.as_deref()).unwrap_or(DEFAULT_SERVICE_ACCOUNT);
    let identity = SpiffeId::new(&trust_domain, &entry.namespace, account).map_err(|error| {
        location.error(
            "namespace and serviceAccount",
            format!("do not form a valid SPIFFE ID: {error}"),
        )
    })?;
    let template = WorkloadTemplate {
        network_policy: None,
        peer_authentication: None,
        udp_tunnel: false,
        private_waypoint: false,
        draining: false,
        proxy_role: None,
        exclusions: None,
        service_ranges: Box::default(),
        egress: None,
        udp_services: Box::default(),
        cluster_id: cluster_id.into(),
        east_west_gateway: false,
        remote_ingresses: Box::default(),
        remote_name: None,
        member: None,
        linkerd: entry.linkerd,
        identity,
        namespace: entry.namespace.into(),
        hostname: entry.hostname.into(),
        network: entry.network.into(),
        waypoint: entry.waypoint,
        network_gateway: entry.network_gateway,
        canonical_name: entry.canonical_name.into(),
        canonical_revision: entry.canonical_revision.into(),
        workload_type: entry.workload_type.unwrap_or(WorkloadType::Deployment),
        workload_name: entry.workload_name.into(),
        application_tunnel: entry.application_tunnel,
        services: entry
            .services
            .into_iter()
            .map(|(service, ports)| Membership { service, ports })
            .collect(),
        authorization_policies: entry.authorization_policies,
    };
    let uid = uid.into();
    Ok(Workload {
        name: WorkloadName::sharing(&uid, &entry.name),
        uid,
        pod_uid: PodUid::non_empty(&entry.pod_uid),
        addresses: entry
            .workload_ips
            .iter()
            .map(IpAddr::to_canonical)
            .collect(),
        protocol: entry.protocol.unwrap_or(TunnelProtocol::None),
        node: entry.node.into(),
        native_tunnel: entry.native_tunnel,
        status: entry.status.unwrap_or(HealthStatus::Healthy),
        locality: Arc::new(entry.locality),
        network_mode: entry.network_mode.unwrap_or(NetworkMode::Standard),
        capacity: entry.capacity.unwrap_or(1),
        template: Arc::new(template),
    })
}

fn non_empty(text: Option<&str>) -> Option<&str> {
    text.filter(|text| !text.is_empty())
}

/// Adds a service membership to a workload. Ports that the workload itself lists take precedence.
fn add_membership(workload: &mut Workload, service: NamespacedHostname, ports: Ports) {
    let mut services = workload.services.to_vec();
    match services.iter_mut().find(|m| m.service == service) {
        Some(membership) => {
            membership.ports = ports.iter().chain(membership.ports.iter()).collect();
        }
        None => services.push(Membership { service, ports }),
    }
    workload.services = services.into();
}

fn service(entry: ServiceEntry, location: &EntryLocation) -> Result<Service, LocalConfigError> {
    if entry.namespace.is_empty() {
        return Err(location.error("namespace", "is empty"));
    }
    if entry.hostname.is_empty() {
        return Err(location.error("hostname", "is empty"));
    }
    Ok(Service {
        name: entry.name.into(),
        namespace: entry.namespace.into(),
        hostname: entry.hostname.into(),
        vips: entry.vips,
        cidr_vips: entry.cidr_vips,
        ports: entry.ports,
        subject_alt_names: entry.subject_alt_names,
        waypoint: entry.waypoint,
        weighted_waypoints: entry.weighted_waypoints,
        ingress_use_waypoint: false,
        exposed: false,
        cluster_waypoints: None,
        member_of: None,
        balancer: None,
        withdrawn_addresses: Box::default(),
        required_tls: Box::default(),
        load_balancer: entry.load_balancer,
        ip_families: entry.ip_families,
        canonical: entry.canonical,
        visibility: entry.visibility,
        entry: None,
    })
}

fn policy(entry: PolicyEntry) -> Policy {
    let rules = entry.rules.into_iter().map(|clauses| Rule {
        clauses: clauses
            .into_iter()
            .map(|matches| Clause {
                matches: matches.into_iter().map(convert_match).collect(),
            })
            .collect(),
    });
    Policy {
        name: entry.name.into(),
        namespace: entry.namespace.into(),
        scope: entry.scope,
        action: entry.action,
        rules: rules.collect(),
        sources: Sources::default(),
        at_waypoints: None,
        request_rules: None,
        guard: None,
        whole: None,
        enforcement: if entry.dry_run {
            Enforcement::DryRun
        } else {
            Enforcement::Enforced
        },
    }
}

fn convert_match(entry: MatchEntry) -> Match {
    Match {
        namespaces: strings(entry.namespaces),
        not_namespaces: strings(entry.not_namespaces),
        principals: strings(entry.principals),
        not_principals: strings(entry.not_principals),
        service_accounts: entry.service_accounts.into(),
        not_service_accounts: entry.not_service_accounts.into(),
        source_ips: entry.source_ips.into(),
        not_source_ips: entry.not_source_ips.into(),
        destination_ips: entry.destination_ips.into(),
        not_destination_ips: entry.not_destination_ips.into(),
        destination_ports: entry.destination_ports.into(),
        not_destination_ports: entry.not_destination_ports.into(),
        unknown: Vec::new(),
    }
}

fn strings(entries: Vec<StringEntry>) -> Values<StringMatch> {
    let values = entries.into_iter().map(|entry| match entry {
        StringEntry::Exact(text) => StringMatch::Exact(text.0),
        StringEntry::Prefix(text) => StringMatch::Prefix(text.0),
        StringEntry::Suffix(text) => StringMatch::Suffix(text.0),
        StringEntry::Presence([]) => StringMatch::Presence,
    });
    values.collect::<Vec<_>>().into()
}

#[cfg(test)]
mod tests;
