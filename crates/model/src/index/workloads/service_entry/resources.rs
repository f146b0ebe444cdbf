// SPDX-License-Identifier: Apache-2.0
//! The services, inline endpoints and conditions of a ServiceEntry.
//!
//! Over the budget, an entry keeps its hosts, addresses and waypoint, but has no ports and no endpoints. Its clients are
//! then refused; without the entry they would connect directly.

use std::collections::{BTreeMap, BTreeSet};

use ipnet::IpNet;
use kinds::ProblemKind;
use kinds::{Kind, ObjectKey};
use proto::workload::NetworkMode;

use super::merged_ports::{host_ports, is_merged};
use crate::index::budget::{Charges, Item};
use crate::index::derived::{Derived, Resource};
use crate::index::engine::{Derivation, Work};
use crate::index::policy::authorization::policy_names;
use crate::index::remote::derive::add_remote_members;
use crate::index::remote::entries::{as_service, shared_name};
use crate::index::routes::clusters::cluster_resources;
use crate::index::routes::destination_rule::required_tls::ServedHost;
use crate::index::routes::waypoint::{WaypointService, waypoint_resources};
use crate::index::state::State;
use crate::index::workloads::addresses::{Claimant, older_endpoint, resolve_vips};
use crate::index::workloads::binding::{bind_service, bind_workload, instance_of};
use crate::index::workloads::egress;
use crate::index::workloads::hosts::{
    canonical, entry_visibility, foreign_alias, has_private_waypoint, host_conflict,
    host_visibility, owned_hosts,
};
use crate::index::workloads::networks::{
    add_sans, identities_on_other_networks, missing_gateway, remote_identities, remote_network,
    with_network_gateway,
};
use crate::index::workloads::size::{self, Admission, PORT_BYTES};
use crate::input::istio::endpoint::Endpoint;
use crate::input::istio::mesh_config::Visibility;
use crate::input::istio::service_entry::status::{visibility_applied, waypoint_missing};
use crate::input::istio::service_entry::{Resolution, ServiceEntry, is_wildcard};
use crate::input::kubernetes::service::Service;
use crate::input::route::{Host, ParentKey};
use crate::input::waypoint::WaypointChoice;
use crate::input::waypoint::binding::{Binding, DestinationKind};
use crate::input::waypoint::status::waypoint_bound;
use crate::object::{NamespacedName, Problem};
use crate::output::xds::service::EntryHost;
use crate::output::xds::workload::{EndpointInput, EndpointSource};
use crate::output::xds::{ports, service, workload};
use crate::status;

/// Estimates for the budget.
const RESOURCE_BYTES: usize = 256;
const ADDRESS_BYTES: usize = 24;

/// A service for each host that an entry owns, a workload for each inline endpoint, and the entry's conditions.
#[derive(Debug, PartialEq, Eq, Hash)]
pub(super) struct EntryResources(pub(super) NamespacedName);

impl Derivation for EntryResources {
    /// Set if the entry is within its namespace's budget.
    type Stored = Option<()>;

    fn object(&self) -> Option<ObjectKey> {
        Some(self.0.key(Kind::ServiceEntry))
    }

    fn derive(&self, state: &State) -> Option<Derived<Option<()>>> {
        let name = &self.0;
        let entry = state.workloads.entries.get(name)?;
        let visibility = entry_visibility(state, &name.namespace);
        let mut derived = Derived::default();
        if visibility == Visibility::None
            || entry.export_to.as_ref().is_some_and(BTreeSet::is_empty)
        {
            return Some(derived);
        }

        let Some(admission) = admit(state, name, entry, &mut derived.charges) else {
            return Some(derived);
        };

        let namespace = state.workloads.namespaces.get(&name.namespace);
        let binding = bind_service(state, &entry.waypoint, name, visibility);
        let hosts = owned_hosts(state, name, entry);
        let resolved = resolve_vips(state, name, entry);
        let input = service::ServiceInput {
            name,
            namespace,
            network: state.network(),
            waypoint: &binding,
        };

        match admission {
            Admission::Admitted => {
                derived.stored = Some(());
                derived.resources = services(state, entry, &hosts, &resolved.vips, input);
                let at_waypoints = WaypointService {
                    parent: &ParentKey::ServiceEntry(name.clone()),
                    created: entry.created.unwrap_or_default(),
                    hosts: &Vec::from_iter(hosts.iter().map(|host| &***host)),
                    ports: &entry.ports,
                    binding: &binding,
                };
                let mut resources = waypoint_resources(state, &at_waypoints, &mut derived.charges);
                resources.extend(cluster_resources(
                    state,
                    &at_waypoints,
                    &mut derived.charges,
                ));
                derived.resources.extend(resources);
            }
            Admission::Refused => {
                derived.resources = refusing_services(state, entry, &hosts, &resolved.vips, input);
                let denial = size::denial(state, &name.key(Kind::ServiceEntry));
                derived.resources.push(denial);
            }
        }
        if hosts.is_empty() && binding.gateways().next().is_some() {
            derived
                .resources
                .extend(address_claim(state, entry, &resolved.vips, input));
        }
        let workloads = inline_workloads(state, name, entry, &hosts, admission);
        derived.resources.extend(workloads);

        let conditions = &mut derived.conditions;
        conditions.extend(waypoint_bound(
            &binding,
            entry.ingress.or(namespace.ingress),
            DestinationKind::Service,
        ));
        let mode = egress::mode_in(state, &name.namespace);
        conditions.extend(waypoint_missing(entry, &binding, mode));
        if state.mesh_config().visibility.is_some() {
            conditions.extend(visibility_applied(visibility));
        }
        conditions.extend(status::address_conflict(&resolved.conflicts));

        let problems = &mut derived.problems;
        problems.extend(
            resolved
                .conflicts
                .iter()
                .map(|reason| Problem::new("spec.addresses", reason).of_kind(ProblemKind::Taken)),
        );
        for endpoint in &entry.endpoints {
            problems.extend(missing_gateway(state, "spec.endpoints.network", endpoint));
        }
        for host in &hosts {
            if let Some(service) = foreign_alias(state, &name.namespace, host) {
                let reason = format!(
                    "{host} belongs to the ExternalName Service {service}; only clients in {} get this entry",
                    name.namespace
                );
                problems.push(Problem::new("spec.hosts", reason).of_kind(ProblemKind::Taken));
            }
        }
        let owned = BTreeSet::from_iter(hosts);
        for host in entry.hosts.iter().filter(|host| !owned.contains(host)) {
            if !is_merged(state, name, host) {
                problems.push(host_conflict(state, name, host));
            }
        }
        Some(derived)
    }

    fn store(&self, admitted: Option<()>, state: &mut State, work: &mut Work) {
        state
            .workloads
            .entries
            .admitted
            .set(&self.0, admitted, work);
    }
}

/// Charges an entry. `None` if there is no room even for its claims.
fn admit(
    state: &State,
    name: &NamespacedName,
    entry: &ServiceEntry,
    charges: &mut Charges,
) -> Option<Admission> {
    let item = Item::new(
        name.key(Kind::ServiceEntry),
        entry.created.unwrap_or_default(),
        "to any client".to_owned(),
    );
    if charges.admit(state, item.clone(), expanded_bytes(state, name, entry)) {
        return Some(Admission::Admitted);
    }

    let bytes = entry.hosts.len() * (RESOURCE_BYTES + export_bytes(entry))
        + entry.vips.len() * ADDRESS_BYTES
        + entry.endpoints.len() * RESOURCE_BYTES;
    charges
        .admit(state, item.for_claims(), bytes)
        .then_some(Admission::Refused)
}

/// A service for each host, and the workloads that stand for its endpoints on other networks.
fn services(
    state: &State,
    entry: &ServiceEntry,
    hosts: &[&Host],
    vips: &[IpNet],
    input: service::ServiceInput<'_>,
) -> Vec<Resource> {
    let namespace = &input.name.namespace;
    let mut identities = remote_identities(state, namespace, &entry.selector);
    let endpoints = &entry.endpoints;
    identities.extend(identities_on_other_networks(state, namespace, endpoints));

    let mut resources = Vec::new();
    for host in hosts {
        let ports = host_ports(state, input.name, entry, host);
        let own = EntryHost {
            host,
            entry,
            ports: &ports,
            canonical: canonical(state, input.name, host),
            visibility: host_visibility(state, input.name, entry, host),
            vips,
        };
        let mut message = service::host(own, input);
        add_sans(&mut message, identities.clone());
        let served = ServedHost {
            parent: &ParentKey::ServiceEntry(input.name.clone()),
            binding: input.waypoint,
            namespace,
            host,
            ports: &ports,
        };
        message.required_tls = served.required_tls(state);
        if message.visibility() == proto::workload::service::Visibility::Namespace {
            let applies = |client: &str| client.is_empty() || *client == **namespace;
            message.required_tls.retain(|it| applies(&it.namespace));
        }
        if !entry.selector.is_empty() {
            let model = Service {
                ports: ports.into_owned(),
                ..as_service(entry)
            };
            let split_horizon =
                add_remote_members(state, &shared_name(input.name), &model, &mut message);
            resources.extend(split_horizon.into_iter().map(Resource::workload));
        }
        resources.push(Resource::service(
            &workload::host_key(namespace, host),
            message,
        ));
    }
    resources
}

/// A service without ports for each host. One of them is enough to keep the entry's addresses.
fn refusing_services(
    state: &State,
    entry: &ServiceEntry,
    hosts: &[&Host],
    vips: &[IpNet],
    input: service::ServiceInput<'_>,
) -> Vec<Resource> {
    // A static entry without endpoints would redirect, which the real one may not.
    let visibility = |host| host_visibility(state, input.name, entry, host);
    let entry = ServiceEntry {
        subject_alt_names: Vec::new(),
        resolution: Resolution::Static,
        ..entry.clone()
    };
    let services = hosts.iter().enumerate().map(|(position, host)| {
        // The others need one address, for their DNS answers.
        let vips = match position {
            0 => vips,
            _ => vips.get(..1).unwrap_or_default(),
        };
        let refusing = EntryHost {
            host,
            entry: &entry,
            ports: &[],
            canonical: canonical(state, input.name, host),
            visibility: visibility(host),
            vips,
        };
        let message = service::host(refusing, input);
        Resource::service(&workload::host_key(&input.name.namespace, host), message)
    });
    services.collect()
}

/// A service without ports for the addresses of an entry that has lost all its hosts. Their traffic would otherwise go out
/// directly, past the entry's waypoint.
fn address_claim(
    state: &State,
    entry: &ServiceEntry,
    vips: &[IpNet],
    input: service::ServiceInput<'_>,
) -> Vec<Resource> {
    let entries = &state.workloads.entries;
    let owners = entry
        .hosts
        .iter()
        .filter_map(|host| entries.claimants_in(host, &input.name.namespace).next());
    let owners = BTreeMap::from_iter(owners.filter(|(owner, _)| *owner != input.name));
    let served = BTreeSet::from_iter(owners.values().flat_map(|owner| &owner.vips));
    let unserved = Vec::from_iter(vips.iter().filter(|vip| !served.contains(vip)).copied());
    if unserved.is_empty() {
        return Vec::new();
    }

    let host = Host::from(format!("{}.refused.invalid", input.name.name));
    refusing_services(state, entry, &[&host], &unserved, input)
}

fn export_bytes(entry: &ServiceEntry) -> usize {
    let namespaces = entry.export_to.iter().flatten();
    namespaces.map(|namespace| namespace.len() + 2).sum()
}

/// An estimate of an entry's services, and of its hosts and policies in the Workloads of its endpoints.
fn expanded_bytes(state: &State, name: &NamespacedName, entry: &ServiceEntry) -> usize {
    let workloads = &state.workloads;
    let endpoints = entry.endpoints.len()
        + workloads
            .pods
            .labels()
            .count_selected(&name.namespace, &entry.selector)
        + workloads
            .workload_entries
            .labels()
            .count_selected(&name.namespace, &entry.selector);
    let identities = entry
        .subject_alt_names
        .iter()
        .map(String::len)
        .sum::<usize>();
    let service =
        RESOURCE_BYTES + entry.vips.len() * ADDRESS_BYTES + identities + export_bytes(entry);

    let hosts = entry.hosts.iter().map(|host| {
        let ports = host_ports(state, name, entry, host).len();
        let membership = name.namespace.len() + host.len() + ports * PORT_BYTES;
        service + membership * (endpoints + 1)
    });
    let inline = if entry.hosts_are_endpoints() {
        entry.hosts.len()
    } else {
        entry.endpoints.len()
    };
    let policies = size::policy_bytes(state, &name.namespace, &entry.labels);
    hosts.sum::<usize>() + inline * (RESOURCE_BYTES + policies)
}

/// The Workloads of an entry's inline endpoints, or of its hosts if those are its endpoints.
fn inline_workloads(
    state: &State,
    name: &NamespacedName,
    entry: &ServiceEntry,
    hosts: &[&Host],
    admission: Admission,
) -> Vec<Resource> {
    let policies = match admission {
        Admission::Admitted => policy_names(state, &name.namespace, &entry.labels),
        Admission::Refused => vec![size::denial_name(&name.key(Kind::ServiceEntry)).to_string()],
    };
    let resource = |endpoint: &Endpoint, backed: &[&Host], waypoint: Binding| {
        let services = backed.iter().map(|host| {
            let ports = ports::entry_at_endpoint(&host_ports(state, name, entry, host), endpoint);
            (workload::host_key(&name.namespace, host), ports)
        });
        let own_gateway = instance_of(state, &endpoint.labels, name);
        let input = EndpointInput {
            source: EndpointSource::ServiceEntry(name),
            endpoint,
            labels: &entry.labels,
            workload_name: &name.name,
            tunnel: entry.tunnel,
            network: state.network(),
            services: services.collect(),
            policies: policies.clone(),
            waypoint,
            application_tunnel: own_gateway.and_then(|gateway| gateway.application_tunnel()),
        };

        let mut message = with_network_gateway(state, workload::endpoint(state.mesh(), input));
        message.private_waypoint = has_private_waypoint(state, &message);

        // It stays an endpoint of its hosts, but no proxy finds it by an address that an older entry protects.
        let own = Claimant {
            kind: Kind::ServiceEntry,
            name,
        };
        let ip = endpoint
            .ip()
            .filter(|_| remote_network(state, endpoint).is_none());
        if ip.and_then(|ip| older_endpoint(state, own, ip)).is_some() {
            message.set_network_mode(NetworkMode::HostNetwork);
        }
        Resource::workload(message)
    };

    let mut resources = Vec::new();
    if entry.hosts_are_endpoints() && admission == Admission::Admitted {
        // A waypoint connects to any name under a wildcard endpoint, which is intended only for DYNAMIC_DNS.
        let is_dynamic = entry.resolution == Resolution::DynamicDns;
        for host in hosts.iter().filter(|host| is_dynamic || !is_wildcard(host)) {
            resources.push(resource(
                &Endpoint::from_hostname(host),
                &[host],
                Binding::Unbound,
            ));
        }
    } else if !hosts.is_empty() {
        // A refused endpoint stays known, so that clients do not send plaintext to its address.
        let backed = match admission {
            Admission::Admitted => hosts,
            Admission::Refused => &[],
        };
        for endpoint in &entry.endpoints {
            let waypoint = bind_workload(state, &WaypointChoice::parse(&endpoint.labels), name);
            resources.push(resource(endpoint, backed, waypoint));
        }
    }
    resources
}
