// SPDX-License-Identifier: Apache-2.0
//! Applies one event to the store and marks the dependent keys dirty.

use kinds::linkerd::annotations::Annotations;
use kinds::{Event, Kind, Object, ObjectKey};

use super::store::{ObservedStatus, StatusTarget};
use super::{Index, linkerd};
use crate::input::gateway_api::{attachment, backend_tls, gateway, ingress, routes};
use crate::input::istio::authorization_policy::cidr_groups;
use crate::input::istio::selector::WorkloadScope;
use crate::input::istio::{
    destination_rule, gateway as istio_gateway, mesh_config, peer_authentication,
    request_authentication, service_entry, telemetry, wasm_plugin, workload_entry,
};
use crate::input::kubernetes::{namespace, network_policy, pod, service, slice};
use crate::input::linkerd::external_workload;
use crate::input::lints;
use crate::input::route::RouteId;
use crate::object::{NamespacedName, Parsed, Problem};
use crate::wellknown;

impl Index {
    /// Applies one event. Returns the object's key if its status may need an update.
    pub(super) fn apply_event(&mut self, event: Event) -> Option<ObjectKey> {
        match event {
            Event::Applied(object) => match self.other_revision(&object) {
                Some(revision) => self.apply_other_revision(revision, &object),
                None => self.apply_object(&object),
            },
            Event::Deleted(key) => self.apply_deletion(key),
        }
    }

    /// The object's revision, if it belongs to another control plane.
    fn other_revision<'a>(&self, object: &'a Object) -> Option<&'a str> {
        let revision = object.labels().get(wellknown::REVISION)?.as_str();
        let is_revisioned =
            !self.revisions.is_empty() && object.kind().group().ends_with(".istio.io");
        let is_ours =
            revision.is_empty() || self.revisions.iter().any(|handled| handled == revision);
        (is_revisioned && !is_ours).then_some(revision)
    }

    /// Treats an object of another revision as deleted, but tracks its status so that our old conditions can be
    /// removed.
    fn apply_other_revision(&mut self, revision: &str, object: &Object) -> Option<ObjectKey> {
        let key = object.key();
        let before = self.store.status_targets.get(&key).cloned();
        self.apply_deletion(key.clone());
        if key.kind.is_advisory() {
            return None;
        }
        let reason = format!(
            "{revision:?} is the revision of another control plane: this one ignores the object"
        );
        let field = format!("metadata.labels[{}]", wellknown::REVISION);
        self.set_problems(&key, vec![Problem::new(field, reason)]);
        let target = StatusTarget::for_other_revision(object, ObservedStatus::from_object(object)?);
        let changed = before.as_ref() != Some(&target);
        self.store.status_targets.insert(key.clone(), target);
        changed.then_some(key)
    }

    fn apply_object(&mut self, object: &Object) -> Option<ObjectKey> {
        let name = NamespacedName::new(self.interner.intern_str(object.namespace()), object.name());
        let (mut problems, mut route) = (Vec::new(), None);
        let has_linkerd = self.linkerd().is_some();
        match object {
            _ if object.kind().is_linkerd() && !has_linkerd => {
                self.set_problems(
                    &object.key(),
                    vec![Problem::new("apiVersion", linkerd::DISABLED)],
                );
                return None;
            }
            Object::Namespace(o) => {
                let mut value = namespace::parse(o);
                if has_linkerd {
                    value.linkerd = Annotations::of(&o.metadata);
                }
                self.set_namespace(&name.name, value);
            }
            Object::Node(o) => self.set_node(&name.name, namespace::parse_node(o)),
            Object::Pod(o) => {
                let mut value = take_value(pod::parse(o), &mut problems);
                if has_linkerd {
                    value.read_linkerd(o);
                }
                self.set_pod(&name, Some(value));
            }
            Object::Service(o) => {
                let mut value = service::parse(o).map(|parsed| take_value(parsed, &mut problems));
                if let Some(value) = value.as_mut().filter(|_| has_linkerd) {
                    value.read_linkerd(o);
                }
                self.set_service(&name, value);
                self.set_service_labels(&name, Some(object.labels()));
                let spec = o.spec.as_ref();
                let alias = spec.filter(|spec| spec.type_.as_deref() == Some("ExternalName"));
                self.set_alias(&name, alias.and_then(|spec| spec.external_name.as_deref()));
            }
            // Its endpoints are ExternalWorkloads. As bare addresses, they would be dialled in plaintext.
            Object::EndpointSlice(o) if has_linkerd && external_workload::is_own_slice(o) => {
                self.set_slice(&name, None)
            }
            Object::EndpointSlice(o) => {
                let value = slice::parse(o).map(|parsed| take_value(parsed, &mut problems));
                self.set_slice(&name, value);
            }
            Object::ServiceEntry(o) => {
                self.set_entry(&name, take_value(service_entry::parse(o), &mut problems));
            }
            Object::WorkloadEntry(o) => {
                self.set_workload_entry(&name, take_value(workload_entry::parse(o), &mut problems));
            }
            Object::ConfigMap(o) if self.is_mesh_config(&name) => match mesh_config::parse(o) {
                Ok(config) => self.apply_mesh_config(&name.name, Some(config)),
                Err(problem) => problems.push(problem),
            },
            Object::ConfigMap(o) => {
                let bundle = backend_tls::certificates(o);
                self.apply_bundle(&name, Some(bundle));
            }
            Object::Gateway(o) => {
                self.set_gateway(&name, Some(take_value(gateway::parse(o), &mut problems)));
                self.set_ingress(&name, Some(ingress::parse(o)));
            }
            Object::ListenerSet(o) => {
                self.set_listener_set(&name, ingress::parse_set(o), o.status.clone());
            }
            Object::ReferenceGrant(o) => self.set_grant(&name, Some(o.spec.clone())),
            Object::Secret(o) => self.set_secret(&name, Some(o)),
            Object::GatewayClass(o) => {
                self.set_class_controller(&name.name, Some(&o.spec.controller_name));
                let class = take_value(gateway::parse_class(o), &mut problems);
                self.set_class(&name.name, Some(class));
            }
            Object::AuthorizationPolicy(o) => problems = self.apply_policy(&name, Some(o)),
            Object::CiliumCIDRGroup(o) if self.has_cidr_groups() => {
                let group = take_value(cidr_groups::parse(o), &mut problems);
                self.set_cidr_group(&name.name, Some(group));
            }
            Object::CiliumCIDRGroup(_) => {
                problems.push(Problem::new("kind", cidr_groups::DISABLED))
            }
            Object::RequestAuthentication(o) => {
                let parsed = request_authentication::translate(o, &self.mesh.root_namespace);
                self.set_authentication(&name, Some(take_value(parsed, &mut problems)));
            }
            Object::Telemetry(o) => {
                let parsed = telemetry::parse(o, &self.mesh.root_namespace);
                self.set_telemetry(&name, Some(take_value(parsed, &mut problems)));
            }
            Object::PeerAuthentication(o) => {
                let value = take_value(peer_authentication::parse(o), &mut problems);
                if *name.namespace == *self.mesh.root_namespace && value.scope != WorkloadScope::All
                {
                    problems.push(Problem::new(
                        "spec.selector",
                        "has no effect in the root namespace: the policy is ignored",
                    ));
                }
                self.set_peer_authentication(&name, Some(value));
            }
            Object::HTTPRoute(_)
            | Object::LinkerdHTTPRoute(_)
            | Object::GRPCRoute(_)
            | Object::TLSRoute(_)
            | Object::TCPRoute(_)
                if has_linkerd =>
            {
                route = crate::input::linkerd::route::parse(object);
            }
            Object::HTTPRoute(o) => route = Some(routes::http(o)),
            Object::GRPCRoute(o) => route = Some(routes::grpc(o)),
            Object::TLSRoute(o) => route = Some(routes::tls(o)),
            Object::TCPRoute(o) => route = Some(routes::tcp(o)),
            Object::BackendTLSPolicy(o) => {
                let parsed = backend_tls::parse(o);
                self.set_tls_policy(&name, Some(take_value(parsed, &mut problems)));
            }
            Object::VirtualService(o) => {
                self.set_virtual_service(&name, Some(o), &mut problems);
            }
            Object::DestinationRule(o) => {
                let parsed = destination_rule::parse(o, &self.mesh);
                self.set_destination_rule(&name, Some(take_value(parsed, &mut problems)));
            }
            Object::IstioGateway(o) => {
                self.set_istio_gateway(
                    &name,
                    Some(take_value(istio_gateway::parse(o), &mut problems)),
                );
            }
            Object::WasmPlugin(o) => {
                let parsed = wasm_plugin::parse(o, &self.mesh.root_namespace);
                self.set_plugin(
                    Kind::WasmPlugin,
                    &name,
                    Some(take_value(parsed, &mut problems)),
                );
            }
            Object::TrafficExtension(o) => {
                let parsed = wasm_plugin::parse_extension(o, &self.mesh.root_namespace);
                self.set_plugin(
                    Kind::TrafficExtension,
                    &name,
                    Some(take_value(parsed, &mut problems)),
                );
            }
            Object::NetworkPolicy(o) => {
                self.set_network_policy(name.clone(), network_policy::parse(o))
            }
            _ => {}
        }
        if let Some(route) = route {
            let id = RouteId {
                kind: object.kind(),
                name: name.clone(),
            };
            self.apply_route(&id, route, &mut problems);
            self.set_attachment(&id, attachment::parse(object));
        }
        if has_linkerd {
            self.apply_linkerd(object.kind(), &name, Some(object), &mut problems);
        }
        self.record_object(object, problems)
    }

    /// Records an object's problems and current status. Returns its key if its status may need an update.
    fn record_object(&mut self, object: &Object, mut problems: Vec<Problem>) -> Option<ObjectKey> {
        let key = object.key();
        let lints = lints::check(object, self.linkerd());
        super::replace_values(&mut self.lints, &key, lints);
        // Security kinds report their defects themselves, together with the effect.
        if !key.kind.is_security() {
            let mut defects: Vec<_> = object.defects().iter().map(Problem::from).collect();
            if key.kind.is_linkerd() {
                defects.retain(|defect| problems.iter().all(|known| known.field != defect.field));
            }
            problems.append(&mut defects);
        }
        self.set_problems(&key, problems);
        let target = StatusTarget::new(object, ObservedStatus::from_object(object)?);
        let before = self
            .store
            .status_targets
            .insert(key.clone(), target.clone());
        (before.as_ref() != Some(&target)).then_some(key)
    }

    fn apply_deletion(&mut self, key: ObjectKey) -> Option<ObjectKey> {
        let namespace = key.namespace.as_deref().unwrap_or_default();
        let name = NamespacedName::new(self.interner.intern_str(namespace), key.name.as_str());
        match key.kind {
            Kind::Namespace => self.set_namespace(&name.name, namespace::Namespace::default()),
            Kind::Node => self.set_node(&name.name, None),
            Kind::Pod => self.set_pod(&name, None),
            Kind::Service => {
                self.set_service(&name, None);
                self.set_service_labels(&name, None);
                self.set_alias(&name, None);
            }
            Kind::EndpointSlice => self.set_slice(&name, None),
            Kind::ServiceEntry => self.set_entry(&name, None),
            Kind::WorkloadEntry => self.set_workload_entry(&name, None),
            Kind::ConfigMap if self.is_mesh_config(&name) => {
                self.apply_mesh_config(&name.name, None);
            }
            Kind::ConfigMap => self.apply_bundle(&name, None),
            Kind::Gateway => {
                self.set_gateway(&name, None);
                self.set_ingress(&name, None);
            }
            Kind::ListenerSet => self.set_listener_set(&name, None, None),
            Kind::ReferenceGrant => self.set_grant(&name, None),
            Kind::Secret => self.set_secret(&name, None),
            Kind::GatewayClass => {
                self.set_class(&name.name, None);
                self.set_class_controller(&name.name, None);
            }
            Kind::AuthorizationPolicy => drop(self.apply_policy(&name, None)),
            Kind::CiliumCIDRGroup => self.set_cidr_group(&name.name, None),
            Kind::RequestAuthentication => self.set_authentication(&name, None),
            Kind::Telemetry => self.set_telemetry(&name, None),
            Kind::PeerAuthentication => self.set_peer_authentication(&name, None),
            kind @ (Kind::HTTPRoute
            | Kind::LinkerdHTTPRoute
            | Kind::GRPCRoute
            | Kind::TLSRoute
            | Kind::TCPRoute) => {
                let id = RouteId {
                    kind,
                    name: name.clone(),
                };
                self.set_route(&id, None);
                self.set_attachment(&id, None);
            }
            Kind::BackendTLSPolicy => self.set_tls_policy(&name, None),
            Kind::VirtualService => self.set_virtual_service(&name, None, &mut Vec::new()),
            Kind::DestinationRule => self.set_destination_rule(&name, None),
            Kind::IstioGateway => self.set_istio_gateway(&name, None),
            kind @ (Kind::WasmPlugin | Kind::TrafficExtension) => {
                self.set_plugin(kind, &name, None)
            }
            Kind::NetworkPolicy => self.set_network_policy(name.clone(), None),
            _ => {}
        }
        if self.linkerd().is_some() {
            self.apply_linkerd(key.kind, &name, None, &mut Vec::new());
        }
        self.lints.remove(&key);
        self.set_problems(&key, Vec::new());
        self.store.status_targets.remove(&key).map(|_| key)
    }

    pub(super) fn set_problems(&mut self, key: &ObjectKey, problems: Vec<Problem>) {
        super::replace_values(&mut self.problems, key, problems);
    }
}

fn take_value<T>(parsed: Parsed<T>, problems: &mut Vec<Problem>) -> T {
    problems.extend(parsed.problems);
    parsed.value
}
