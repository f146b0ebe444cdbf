// SPDX-License-Identifier: Apache-2.0
//! The status of routes at their Servers, and the findings that depend on several of Linkerd's policy resources.

use std::collections::{BTreeSet, HashMap, HashSet};

use k8s_openapi::apimachinery::pkg::util::intstr::IntOrString;
use kinds::{Kind, ObjectKey};
use linkerd_policy::{MAX_SERVERS, NamespacePolicies, Resource, ServerRoute, Source, WorkloadKind};

use super::{pod_policies, policy_resources};
use crate::finding::Code;
use crate::index::findings::Findings;
use crate::index::state::State;
use crate::index::workloads::binding::bind_service;
use crate::input::istio::mesh_config::Visibility;
use crate::input::kubernetes::pod::Tunnel;
use crate::input::linkerd::server_route::waypoint_filters;
use crate::input::route::status::{ParentStatus, RESOLVED_WAYPOINTS};
use crate::input::route::{Route, RouteId, status};
use crate::input::waypoint::binding::Binding;
use crate::object::{NamespacedName, Problem};
use crate::output::xds::linkerd_policy::PortPolicy;
use crate::status::{Verdict, condition};
use crate::wellknown;

/// The names of a sidecar's own ports. Pod templates and ambient pods do not have them.
const SIDECAR_PORTS: [&str; 2] = ["linkerd-admin", "linkerd-proxy"];

/// Whether only a sidecar serves this port, and so decides its calls itself.
fn is_sidecar_port(port: Option<&IntOrString>) -> bool {
    matches!(port, Some(IntOrString::String(name)) if SIDECAR_PORTS.contains(&name.as_str()))
}

/// The status of a route for each of its Server parents.
pub(crate) fn server_parents(state: &State, id: &RouteId, route: &Route) -> Vec<ParentStatus> {
    let namespace = &*id.name.namespace;
    let Some(policies) = policy_resources(state, namespace) else {
        return Vec::new();
    };
    let Some(Resource::Route(own)) = policies.get(id.kind, &id.name.name) else {
        return Vec::new();
    };

    let parents = own.parents.iter().map(|parent| {
        let refusal = refusal(policies, id.kind, own, &parent.name);
        let is_attached = refusal.is_none();
        let mut conditions = status::parent_conditions(route, refusal, &[]);
        let mut shared = policies_of_server(state, namespace, &parent.name);
        let captured = &state.linkerd.policies.captured;
        let unserved =
            shared.any(|(name, policy)| policy.waypoints.is_empty() && captured.contains_key(name));
        if is_attached && unserved {
            conditions.push(condition(
                RESOLVED_WAYPOINTS,
                Verdict::False,
                "NoWaypoint",
                needs_waypoint(&parent.name),
            ));
        } else if is_attached {
            let message = "every ambient pod of the Server has a waypoint";
            conditions.push(condition(
                RESOLVED_WAYPOINTS,
                Verdict::True,
                RESOLVED_WAYPOINTS,
                message,
            ));
        }

        ParentStatus {
            reference: parent.clone(),
            conditions,
        }
    });
    parents.collect()
}

fn policies_of_server<'s>(
    state: &'s State,
    namespace: &'s str,
    server: &'s str,
) -> impl Iterator<Item = (&'s NamespacedName, &'s PortPolicy)> {
    let store = &state.linkerd.policies;
    let names = Vec::from_iter(store.by_server.get(&NamespacedName::new(namespace, server)));
    names
        .into_iter()
        .filter_map(|name| Some((name, store.shared.get(name)?)))
}

/// Reports missing references, Servers that have no port or lose one, and routes that an ambient pod cannot enforce.
pub(crate) fn check_linkerd_policies(state: &State, findings: &mut Findings) {
    let store = &state.linkerd.policies;
    let mut found = servers_without_ports(state);
    for namespace in store.resources.namespaces() {
        let Some(policies) = policy_resources(state, namespace) else {
            continue;
        };
        let key = |kind, name: &str| ObjectKey::namespaced(kind, namespace, name);
        for kind in [Kind::LinkerdAuthorizationPolicy, Kind::ServerAuthorization] {
            for (name, resource) in policies.list(kind) {
                let problems = policies.unresolved(resource).into_iter();
                found.extend(problems.map(|problem| (key(kind, name), problem)));
            }
        }

        for (kind, name, route) in policies.routes() {
            let attached = route.parents.iter().map(|parent| parent.name.as_str());
            for server in attached.filter(|server| refusal(policies, kind, route, server).is_none())
            {
                let waypoint = lacks_waypoint(state, namespace, server);
                let waypoint =
                    waypoint.then(|| Problem::new("spec.parentRefs", needs_waypoint(server)));
                let problems = waypoint.into_iter().chain(filters(route));
                found.extend(problems.map(|problem| (key(kind, name), problem)));
            }
        }
    }
    let mut seen = HashSet::new();
    for (name, workload) in store.pods.iter().chain(store.external_workloads.iter()) {
        let policies = policy_resources(state, &name.namespace);
        let Some(policies) = policies.filter(|_| seen.insert((&name.namespace, workload))) else {
            continue;
        };

        if policies.servers_of(workload).is_none() {
            let kind = match workload.kind {
                WorkloadKind::External => Kind::ExternalWorkload,
                WorkloadKind::Pod | WorkloadKind::SidecarPod => Kind::Pod,
            };
            let reason = format!(
                "more than {MAX_SERVERS} Servers select these labels, so the workload denies all connections"
            );
            found.insert((name.key(kind), Problem::new("metadata.labels", reason)));
        }
        for (server, older, port) in policies.conflicts(workload) {
            let reason = format!(
                "the older Server {older} also selects port {port} of a workload, and applies there"
            );
            let key = ObjectKey::namespaced(Kind::LinkerdServer, &*name.namespace, server);
            found.insert((key, Problem::new("spec.port", reason)));
        }
    }
    for (key, problem) in found {
        findings
            .entry(key)
            .or_default()
            .push(Code::NotAccepted.of(problem));
    }
}

/// The Servers that select no workload, or whose named port none of their workloads has.
fn servers_without_ports(state: &State) -> BTreeSet<(ObjectKey, Problem)> {
    let store = &state.linkerd.policies;
    // Waypoints and gateways are exempt from policy. If they counted, adding a waypoint would resolve a finding.
    let pods = store.pods.iter().filter(|(name, _)| {
        state.workloads.pods.get(name).is_some_and(|pod| {
            !pod.labels.contains_key(wellknown::GATEWAY_NAME)
                || pod.tunnel == Tunnel::Captured
                || pod.sidecar().is_some()
        })
    });

    let workloads: HashSet<_> = pods
        .chain(store.external_workloads.iter())
        .map(|(name, workload)| (&*name.namespace, workload))
        .collect();
    let mut has_port: HashMap<_, bool> = HashMap::new();
    let mut over_limit = HashSet::new();
    for (namespace, workload) in workloads {
        let Some(servers) =
            policy_resources(state, namespace).and_then(|policies| policies.servers_of(workload))
        else {
            over_limit.insert(namespace);
            continue;
        };
        for (server, ports) in servers {
            *has_port.entry((namespace, server)).or_default() |= !ports.is_empty();
        }
    }

    let found = store.servers.iter().filter_map(|(name, spec)| {
        let (selector, kind) = match (&spec.pod_selector, &spec.external_workload_selector) {
            (None, Some(_)) => ("spec.externalWorkloadSelector", "ExternalWorkload"),
            _ => ("spec.podSelector", "pod"),
        };

        let (field, cause) = match (has_port.get(&(&*name.namespace, &*name.name)), &spec.port) {
            _ if over_limit.contains(&*name.namespace) => return None,
            (None, _) => (selector, format!("matches no {kind}")),
            (Some(false), Some(IntOrString::String(port)))
                if !is_sidecar_port(spec.port.as_ref()) =>
            {
                (
                    "spec.port",
                    format!("no selected {kind} has a TCP port named {port:?}"),
                )
            }
            _ => return None,
        };
        let reason = format!("{cause}, so the Server protects nothing");
        Some((name.key(Kind::LinkerdServer), Problem::new(field, reason)))
    });
    found.collect()
}

/// Whether a pod of the Server has no waypoint. Without pods, as in a folder of manifests, whether a template has none, or
/// else whether no Service of the namespace has one.
pub(crate) fn lacks_waypoint(state: &State, namespace: &str, server: &str) -> bool {
    let spec = state
        .linkerd
        .policies
        .servers
        .get(&NamespacedName::new(namespace, server));
    if spec.is_some_and(|spec| is_sidecar_port(spec.port.as_ref())) {
        return false;
    }

    let mut shared = policies_of_server(state, namespace, server).peekable();
    if shared.peek().is_some() {
        return shared.any(|(_, policy)| policy.waypoints.is_empty());
    }

    let templates = state
        .linkerd
        .policies
        .pods
        .in_namespace(namespace)
        .filter_map(|(name, _)| {
            let pod = state
                .workloads
                .pods
                .get(name)
                .filter(|pod| pod.addresses.is_empty())?;
            let mut policies = pod_policies(state, name, pod).policies.into_iter();
            policies.find(|policy| matches!(&policy.source, Source::Server(name) if name == server))
        });
    if let Some(lacks) = templates.map(|policy| policy.waypoints.is_empty()).max() {
        return lacks;
    }

    let mut services = state.workloads.services.objects().in_namespace(namespace);
    services.all(|(name, service)| {
        matches!(
            bind_service(state, &service.waypoint, name, Visibility::Public),
            Binding::Unbound
        )
    })
}

/// The condition reason and the message if a route does not apply to a Server.
fn refusal(
    policies: NamespacePolicies<'_>,
    kind: Kind,
    route: &ServerRoute,
    server: &str,
) -> Option<(&'static str, String)> {
    if let Some(refusal) = &route.refusal {
        return Some(("UnsupportedValue", refusal.clone()));
    }
    let Some(protocol) = policies.protocol(server) else {
        return Some((
            "NoMatchingParent",
            format!("spec.parentRefs: there is no Server {server}"),
        ));
    };

    if kind != Kind::GRPCRoute && policies.has_grpc_routes(server) {
        let message =
            format!("spec.parentRefs: Server {server} has a GRPCRoute, which takes precedence");
        return Some(("RouteReasonConflicted", message));
    }
    (protocol.route_kind() != Some(kind.name())).then(|| {
        let message = format!(
            "spec.parentRefs: the proxyProtocol of Server {server} does not use this kind of route"
        );
        ("UnsupportedValue", message)
    })
}

fn needs_waypoint(server: &str) -> String {
    format!(
        "Server {server} needs a waypoint to enforce routes for ambient pods, which deny all connections to its port \
         until their Service has the label istio.io/use-waypoint"
    )
}

fn filters(route: &ServerRoute) -> Option<Problem> {
    let index = waypoint_filters(&route.rules)
        .iter()
        .position(Option::is_none)?;
    let reason = "a Server's route can have only valid header modifiers and redirects; the matching requests are refused";
    Some(Problem::new(format!("spec.rules[{index}].filters"), reason))
}
