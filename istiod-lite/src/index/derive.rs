// SPDX-License-Identifier: Apache-2.0
//! Derives the xDS resources and status conditions of one dirty key from the store.

use bytes::Bytes;
use prost::Message;
use proto::{security, workload as wire};

mod backend_tls;
mod bind;
mod bypass;
mod callers;
mod cross_namespace;
mod entries;
mod routes;
mod siblings;
mod telemetry;
mod traffic;
mod unapplied;
mod waypoint;

pub(super) use self::siblings::SiblingCache;
use super::store::NamespaceObjects;
use super::{Derived, DirtyKey, Index, networks};
use crate::model::mesh_config::Visibility;
use crate::model::pod::PodPhase;
use crate::model::policy::WorkloadScope;
use crate::model::waypoint::WaypointChoice;
use crate::model::{Labels, NamespacedName};
use crate::status;
use crate::translate::peer_authentication::{self, InheritedMode, MtlsRequirement, STATIC_STRICT};
use crate::translate::route::ParentKey;
use crate::translate::waypoint::{Binding, DestinationKind};
use crate::translate::{bypass as bypass_policy, ports, service, workload};
use crate::xds_cache::ResourceType;

impl Index {
    pub(super) fn derive(&self, dirty_key: &DirtyKey, siblings: &mut SiblingCache) -> Derived {
        let derived = match dirty_key {
            DirtyKey::Pod(name) => self.derive_pod(name),
            DirtyKey::Slice(name) => self.derive_slice(name),
            DirtyKey::Service(name) => self.derive_service(dirty_key, name),
            DirtyKey::Entry(name) => self.derive_entry(name),
            DirtyKey::WorkloadEntry(name) => self.derive_workload_entry(name),
            DirtyKey::Network(name) => self.derive_network(name),
            DirtyKey::Policy(name) => self.derive_policy(name),
            DirtyKey::Waypoint(name) => self.derive_waypoint(name),
            DirtyKey::PeerAuthentication(name) => self.derive_peer_authentication(name),
            DirtyKey::Route(id) => self.derive_route(id, siblings),
            DirtyKey::DestinationRule(name) => self.derive_destination_rule(name),
            DirtyKey::Plugin(name) => self.derive_plugin(name),
            DirtyKey::Telemetry(name) => self.derive_telemetry(name),
            DirtyKey::TlsPolicy(name) => self.derive_tls_policy(name),
            DirtyKey::Authentication(name) => self.derive_authentication(name),
            DirtyKey::ConnectionLogs(namespace) => self.derive_connection_logs(namespace),
            DirtyKey::StaticStrict => Some(self.derive_static_strict()),
            DirtyKey::RequireWaypoint(waypoints) => self.derive_require_waypoint(waypoints),
        };
        derived.unwrap_or_default()
    }

    fn derive_pod(&self, name: &NamespacedName) -> Option<Derived> {
        let ns = self.store.objects_in(&name.namespace)?;
        let pod = ns.pods.get(&name.name)?;
        if pod.phase == PodPhase::Terminated || (pod.addresses.is_empty() && !pod.awaits_addresses)
        {
            return None;
        }
        let mut gateways = Vec::new();
        let (own_gateway, waypoint) = match self.instance_of(&pod.labels, name, &mut gateways) {
            // A waypoint's own pods never go through a waypoint.
            Some(own) => (Some(own), Binding::Unbound),
            None => {
                let choice = WaypointChoice::parse(&pod.labels);
                let binding = self.bind(&choice, name, DestinationKind::Workload, &mut gateways);
                (None, binding)
            }
        };
        let required_waypoints = match own_gateway {
            Some(_) => None,
            None => self.required_waypoints((name, pod), ns, &mut gateways),
        };
        let mut policies = self.policy_names(&name.namespace, ns, &pod.labels);
        policies.extend(required_waypoints.as_ref().map(|waypoints| {
            bypass_policy::name(&self.mesh.root_namespace, waypoints).to_string()
        }));
        let services = ns.services_of(&name.name, pod).into_iter();
        let services = services.map(|(service, model)| {
            let ports = if model.selector.is_empty() {
                let slices = ns.slices_referencing(&name.name, pod);
                let slices = slices.filter(|slice| slice.service == **service);
                slices
                    .flat_map(|slice| ports::slice_of_service(model, slice))
                    .collect()
            } else {
                ports::service_at_pod(model, pod)
            };
            let service = NamespacedName::new(name.namespace.clone(), service.clone());
            (workload::service_key(&self.mesh, &service), ports)
        });
        let entries = self.entries_selecting(&name.namespace, ns, &pod.labels);
        let entries = entries.map(|(key, entry)| (key, ports::entry_at_pod(entry, pod)));
        // A pod without an address can only be a client.
        let services = services.chain(entries).filter(|_| !pod.awaits_addresses);
        let message = workload::pod(
            &self.mesh,
            workload::PodInput {
                name,
                pod,
                network: self.network(),
                locality: self.store.nodes.get(&*pod.node),
                // Keys are unique: in a namespace, a Service and a ServiceEntry never own the same host.
                services: services.collect(),
                policies,
                waypoint,
                application_tunnel: own_gateway.and_then(|gateway| gateway.application_tunnel()),
            },
        );
        let message = self.with_network_gateway(message);
        Some(Derived {
            resources: vec![self.workload_resource(message)],
            gateways,
            required_waypoints,
            ..Derived::default()
        })
    }

    fn derive_slice(&self, name: &NamespacedName) -> Option<Derived> {
        let ns = self.store.objects_in(&name.namespace)?;
        let slice = ns.slices.get(&name.name)?;
        let service = ns.services.get(slice.service.as_str())?;
        let messages = slice.endpoints.iter().map(|endpoint| {
            let input = workload::SliceInput {
                slice_name: name,
                slice,
                endpoint,
                service,
                network: self.network(),
            };
            self.workload_resource(workload::slice_endpoint(&self.mesh, input))
        });
        Some(Derived {
            resources: messages.collect(),
            ..Derived::default()
        })
    }

    fn derive_service(&self, dirty_key: &DirtyKey, name: &NamespacedName) -> Option<Derived> {
        let ns = self.store.objects_in(&name.namespace)?;
        let model = ns.services.get(&name.name)?;
        let mut gateways = Vec::new();
        let binding = self.bind_service(&model.waypoint, name, Visibility::Public, &mut gateways);
        let input = service::ServiceInput {
            name,
            namespace: &ns.namespace,
            network: self.network(),
            waypoint: &binding,
        };
        let mut message = service::kubernetes(&self.mesh, model, input);
        let remote_identities = self.remote_identities(&name.namespace, ns, &model.selector);
        networks::add_sans(&mut message, remote_identities);
        let ingress = model.ingress.or(ns.namespace.ingress);
        let bound = status::waypoint_bound(&binding, ingress, DestinationKind::Service);
        let key = workload::service_key(&self.mesh, name);
        let parent = ParentKey::Service(name.clone());
        Some(Derived {
            waypoint_resources: self.waypoint_resources(
                &parent,
                &message.hostname,
                &model.ports,
                &binding,
            ),
            resources: vec![service_resource(key, message)],
            conditions: bound.into_iter().collect(),
            problems: self.shared_cluster_ips(dirty_key, &model.vips),
            gateways,
            ..Derived::default()
        })
    }

    fn derive_policy(&self, name: &NamespacedName) -> Option<Derived> {
        let policy = self
            .store
            .objects_in(&name.namespace)?
            .policies
            .get(&name.name)?;
        let mut gateways = Vec::new();
        let targets = self.resolve_targets(&policy.targets, &mut gateways);
        let notes = policy.stricter.iter().cloned();
        let notes = notes.chain(self.remote_ip_note(policy, &gateways));
        let notes = notes.reduce(|first, second| format!("{first}; {second}"));
        let stricter = notes.as_deref();
        let provider_error = self.provider_error(policy);
        let waypoint_condition =
            status::policies::waypoint_accepted(&targets, stricter, provider_error.as_deref());
        let resources = policy.authorization.iter().map(|authorization| {
            (
                ResourceType::Authorization,
                name.to_string(),
                self.for_ztunnels(authorization).encode_to_vec().into(),
            )
        });
        let caller_dependence = self.caller_dependent.get(name);
        Some(Derived {
            resources: resources.collect(),
            conditions: status::ztunnel_accepted(&policy.acceptance)
                .into_iter()
                .chain(waypoint_condition)
                .map(|condition| {
                    status::policies::unless_invalid(condition, policy.invalid.as_deref())
                })
                .chain(
                    caller_dependence
                        .cloned()
                        .map(status::policies::ztunnels_differ),
                )
                .collect(),
            problems: Vec::from_iter(
                caller_dependence.map(|message| crate::model::Problem::new("spec.rules", message)),
            ),
            gateways,
            ..Derived::default()
        })
    }

    fn derive_peer_authentication(&self, name: &NamespacedName) -> Option<Derived> {
        let ns = self.store.objects_in(&name.namespace)?;
        let peer = ns.peer_auths.get(&name.name)?;
        let key = peer_authentication::derived_name(name);
        let parent = self.inherited_mtls(&name.namespace, ns);
        let authorization = match peer_authentication::requirement(Some(peer), parent) {
            _ if peer.overrides => {
                let root = &self.mesh.root_namespace;
                Some(peer_authentication::strict_everywhere(&key, root))
            }
            MtlsRequirement::ByPort(rules) if peer.scope != WorkloadScope::All => {
                Some(peer_authentication::authorization(&key, rules))
            }
            _ => None,
        };
        let resource = authorization.map(|policy| authorization_resource(&key, &policy));
        Some(Derived {
            resources: resource.into_iter().collect(),
            conditions: status::policies::peer_accepted(peer).into_iter().collect(),
            ..Derived::default()
        })
    }

    fn derive_static_strict(&self) -> Derived {
        if self.store.peer_authentications == 0 {
            return Derived::default();
        }
        let key = NamespacedName::new(self.mesh.root_namespace.as_str(), STATIC_STRICT);
        let rules = peer_authentication::static_strict();
        let authorization = peer_authentication::authorization(&key, rules);
        Derived {
            resources: vec![authorization_resource(&key, &authorization)],
            ..Derived::default()
        }
    }

    /// The policy names for a workload: the AuthorizationPolicies that select it, then the one that enforces its mTLS
    /// mode.
    fn policy_names(&self, namespace: &str, ns: &NamespaceObjects, labels: &Labels) -> Vec<String> {
        let root = &*self.mesh.root_namespace;
        let selecting = |namespace: &str, objects: &NamespaceObjects| -> Vec<String> {
            objects
                .policies_selecting(labels)
                .map(|policy| format!("{namespace}/{policy}"))
                .collect()
        };
        let mut names = selecting(namespace, ns);
        if namespace != root
            && let Some(root_ns) = self.store.objects_in(root)
        {
            names.extend(selecting(root, root_ns));
        }
        names.sort_unstable();
        names.dedup();
        let own = if namespace == root {
            None
        } else {
            ns.workload_peer_auth(labels)
        };
        let parent = self.inherited_mtls(namespace, ns);
        match peer_authentication::requirement(own.map(|(_, peer)| peer), parent) {
            MtlsRequirement::None => {}
            MtlsRequirement::Strict => names.push(format!("{root}/{STATIC_STRICT}")),
            MtlsRequirement::ByPort(_) => {
                // Only a policy that selects the workload can have port-level modes.
                names.extend(own.map(|(peer, _)| {
                    let peer = NamespacedName::new(namespace, peer.clone());
                    peer_authentication::derived_name(&peer).to_string()
                }));
            }
        }
        names
    }

    fn inherited_mtls(&self, namespace: &str, ns: &NamespaceObjects) -> InheritedMode {
        let root = &*self.mesh.root_namespace;
        let mesh = self
            .store
            .objects_in(root)
            .and_then(NamespaceObjects::namespace_peer_auth);
        let own = if namespace == root {
            None
        } else {
            ns.namespace_peer_auth()
        };
        peer_authentication::inherited_mode(mesh, own)
    }

    pub(super) fn workload_resource(
        &self,
        message: wire::Workload,
    ) -> (ResourceType, String, Bytes) {
        let uid = message.uid.clone();
        let body = wire::Address {
            r#type: Some(wire::address::Type::Workload(message)),
        };
        (ResourceType::Address, uid, body.encode_to_vec().into())
    }
}

fn service_resource(key: String, message: wire::Service) -> (ResourceType, String, Bytes) {
    let body = wire::Address {
        r#type: Some(wire::address::Type::Service(message)),
    };
    (ResourceType::Address, key, body.encode_to_vec().into())
}

fn authorization_resource(
    key: &NamespacedName,
    authorization: &security::Authorization,
) -> (ResourceType, String, Bytes) {
    (
        ResourceType::Authorization,
        key.to_string(),
        authorization.encode_to_vec().into(),
    )
}
