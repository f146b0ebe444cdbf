// SPDX-License-Identifier: Apache-2.0
//! Services and ServiceEntries whose traffic a policy that targets them cannot judge.

use proto::waypoint::{self as wire, Attribute, PolicyAction, Protocol};

use super::Policy;
use crate::finding::{Code, Finding};
use crate::index::state::State;
use crate::input::istio::target_refs::{Target, TargetKey, valid_keys};
use crate::input::kubernetes::service::ServicePort;
use crate::object::NamespacedName;

const FIELD: &str = "spec.targetRefs";

pub(super) fn check(state: &State, policy: &Policy, target: &TargetKey) -> Option<Finding> {
    match target {
        TargetKey::Service(name) => of_service(state, policy, name),
        TargetKey::ServiceEntry(name) => of_entry(state, policy, name),
        _ => None,
    }
}

/// Whether all targets are Services that select pods, whose ztunnels enforce their policies.
pub(super) fn are_guards(state: &State, targets: &[Target]) -> bool {
    valid_keys(targets).all(|target| {
        matches!(target, TargetKey::Service(name) if state.policy.guards.contains(name)
            && state.workloads.services.get(name).is_some_and(|it| !it.selector.is_empty()))
    })
}

/// Whether identity, address and port may not be enough to decide it.
pub(super) fn needs_waypoint(policy: &wire::Policy) -> bool {
    let is_for_ztunnel = |attribute| {
        matches!(
            attribute,
            Attribute::SourcePrincipal
                | Attribute::SourceNamespace
                | Attribute::SourceServiceAccount
                | Attribute::SourceTrustDomain
                | Attribute::SourceIp
                | Attribute::DestinationIp
                | Attribute::DestinationPort
        )
    };
    policy.action() == PolicyAction::Custom || !attributes(policy).all(is_for_ztunnel)
}

/// Says what follows from a missing waypoint for a guard.
pub(super) fn add_refusal(findings: &mut [Finding]) {
    for finding in findings.iter_mut().filter(|it| it.code == Code::NoWaypoint) {
        finding.reason += ", so its pods refuse every connection that this policy may concern";
    }
}

fn attributes(policy: &wire::Policy) -> impl Iterator<Item = Attribute> {
    let clauses = policy.rules.iter().flat_map(|rule| &rule.clauses);
    let matches = clauses.flat_map(|clause| &clause.matches);
    matches
        .flat_map(|one| &one.conditions)
        .map(|one| one.attribute())
}

fn of_service(state: &State, policy: &Policy, name: &NamespacedName) -> Option<Finding> {
    let Some(service) = state.workloads.services.get(name) else {
        state.workloads.entries.objects().get(name)?;
        let reason = format!(
            "{name} is a ServiceEntry: write kind ServiceEntry and group networking.istio.io"
        );
        return Some(Code::UnresolvedReference.at(FIELD, reason));
    };
    without_http(policy, name, &service.ports).or_else(|| {
        policy.at_best.as_ref().filter(|_| !service.selector.is_empty())?;
        let pods = state.workloads.pods.selected(&name.namespace, &service.selector);
        let workload = super::workload_outside_mesh(state, &pods)?;
        let reason = format!(
            "holds only for calls through a waypoint: the pods of {name}, such as those of {workload}, are not in the mesh"
        );
        Some(Code::Unprotected.at(FIELD, reason))
    })
}

fn of_entry(state: &State, policy: &Policy, name: &NamespacedName) -> Option<Finding> {
    let entry = state.workloads.entries.objects().get(name)?;
    if entry.vips.is_empty()
        && let Some(host) = entry.hosts.iter().find(|host| !entry.needs_vip(host))
    {
        let reason = format!(
            "{host} of the ServiceEntry {name} has no address, so its clients skip this policy: list addresses, or use resolution DNS or DYNAMIC_DNS"
        );
        return Some(Code::Unprotected.at(FIELD, reason));
    }

    let routes = &state.ingress.routes;
    let gateways = entry
        .hosts
        .iter()
        .flat_map(|host| routes.routes_to(host))
        .flat_map(|id| routes.gateways_of(id));
    let restricts = policy
        .for_waypoints
        .as_ref()
        .is_some_and(|policy| !policy.dry_run && policy.action() != PolicyAction::Audit);
    let choice = entry
        .ingress
        .or(state.workloads.namespaces.get(&name.namespace).ingress);
    if restricts
        && choice.is_none()
        && let Some(gateway) = gateways.min()
    {
        let reason = format!(
            "does not apply to outside clients: the ingress gateway {gateway} routes to {name} without its waypoint"
        );
        return Some(Code::WaypointSkipped.at(FIELD, reason));
    }
    without_http(policy, name, &entry.ports)
}

fn without_http(policy: &Policy, name: &NamespacedName, ports: &[ServicePort]) -> Option<Finding> {
    let mut attributes = attributes(policy.for_waypoints.as_ref()?);
    let is_opaque =
        |port: &ServicePort| matches!(port.waypoint_protocol, Some(Protocol::Tcp | Protocol::Tls));
    let is_reported = !ports.is_empty()
        && ports.iter().all(is_opaque)
        && attributes.any(|attribute| {
            matches!(
                attribute,
                Attribute::Host | Attribute::Method | Attribute::Path | Attribute::RequestHeader
            )
        });
    is_reported.then(|| {
        let reason = format!("all ports of {name} are declared TCP or TLS, so HTTP conditions never match in an ALLOW rule, and always in a DENY rule");
        Code::PortNeverMatches.at(FIELD, reason)
    })
}
