// SPDX-License-Identifier: Apache-2.0
//! The findings on Linkerd's installation as a whole, including those that stop a takeover. No I/O.

use std::collections::BTreeMap;

use cluster::k8s_openapi::api::core::v1::{PodTemplateSpec, Service};
use cluster::k8s_openapi::api::networking::v1::{NetworkPolicyEgressRule, NetworkPolicySpec};
use cluster::k8s_openapi::apimachinery::pkg::apis::meta::v1::LabelSelector;
use cluster::k8s_openapi::apimachinery::pkg::util::intstr::IntOrString;
use cluster::{Document, Documents};
use kinds::linkerd::PortSet;
use linkerd_inject::{CONFIG_MAP, Values};
use linkerd_policy::{Release, Settings};
use serde::Deserialize as _;

use super::verdicts::{self, Finding, Verdict};
use crate::client::admin::Error;
use crate::commands::finding::object_name;
use crate::json::parse_leniently;
use crate::kubernetes::Object;

const DESTINATION_PORT: i32 = 8086;

type Labels = BTreeMap<String, String>;

pub(super) struct Installed<'d> {
    documents: &'d Documents,
    /// The ConfigMap of the values. Without it they are Linkerd's defaults.
    pub(super) config: Option<&'d Document>,
    pub(super) values: Values,
    pub(super) settings: Settings,
}

impl<'d> Installed<'d> {
    pub(super) fn find(documents: &'d Documents, namespace: &str) -> Result<Self, Error> {
        let invalid = |cause| Error {
            target: object_name("ConfigMap", namespace, CONFIG_MAP),
            cause,
        };
        let config = find(documents, "ConfigMap", namespace, CONFIG_MAP);
        let values =
            Values::parse(config.map_or("{}", |map| map.text("/data/values"))).map_err(invalid)?;

        Ok(Self {
            documents,
            config,
            settings: values.settings(namespace).map_err(invalid)?,
            values,
        })
    }

    /// What would break running sidecars once they use the control plane in the namespace `system`.
    pub(super) fn obstacles(&self, system: &str) -> Vec<Finding> {
        let mut findings = Vec::from_iter(
            self.documents
                .objects
                .iter()
                .filter_map(verdicts::multi_cluster),
        );

        // Linkerd has admitted these, and sidecars would refuse their traffic under Culvert.
        for document in &self.documents.objects {
            let is_policy = document.group() == kinds::linkerd::POLICY_GROUP
                || document.kind().ends_with("Route");
            if is_policy
                && verdicts::is_read_by_linkerd(document)
                && let (Some(object), _) = document.object()
            {
                let problems = model::linkerd_admission_problems(&object, &self.settings);
                findings.extend(problems.iter().map(|problem| {
                    Finding::new(
                        Verdict::Unsupported,
                        document,
                        &problem.field,
                        &problem.reason,
                    )
                }));
            }
        }

        if self.values.text("identity.serviceAccountTokenProjection") == "false" {
            let message = "running sidecars cannot renew their certificates at Culvert; set identity.serviceAccountTokenProjection=true and replace their pods first";
            findings.extend(self.on_values(Verdict::Unsupported, message));
        }
        if self.values.release() == Some(Release::Unsupported) {
            let message = format!(
                "Linkerd {} is not supported; upgrade to 2.14.10 or later first",
                self.values.text("linkerdVersion")
            );
            findings.extend(self.on_values(Verdict::Unsupported, &message));
        }

        let linkerd = self.server(
            &self.settings.namespace,
            "linkerd.io/control-plane-component",
            "destination",
        );
        let culvert = self.server(system, "app", "istiod");
        let policies = Vec::from_iter(
            self.documents
                .objects
                .iter()
                .filter(|object| object.kind() == "NetworkPolicy"),
        );
        for policy in policies.iter().filter(|policy| {
            policy.namespace() != self.settings.namespace && linkerd.is_allowed_by(policy)
        }) {
            if !policies.iter().any(|other| {
                other.namespace() == policy.namespace() && culvert.is_allowed_by(other)
            }) {
                let message = format!(
                    "sidecars can reach only Linkerd's control plane; also allow the ports 8080, 8086 and 8090 of the namespace {system}"
                );
                findings.push(Finding::new(
                    Verdict::Unsupported,
                    policy,
                    "spec.egress",
                    &message,
                ));
            }
        }
        findings
    }

    /// The values that go on working in another way.
    pub(super) fn notes(&self) -> Vec<Finding> {
        let mut notes = Vec::from_iter(self.values.skipped().map(|skipped| {
            format!(
                "{} is {}; the webhook gives each moved pod the annotation {}",
                skipped.key, skipped.list, skipped.annotation
            )
        }));

        if !self.settings.always_uses_inbound_port {
            notes.push("proxy.outboundTransportMode is transparent, which holds only between sidecars; NetworkPolicies must allow the ports 4143 and 15008 before step 3".to_owned());
        }
        if self.settings.egress_namespace != Settings::default().egress_namespace {
            notes.push(format!(
                "egress.globalEgressNetworkNamespace is {}, which Culvert also uses",
                self.settings.egress_namespace
            ));
        }
        if self.values.release() == Some(Release::V2_14_10) {
            notes.push("a sidecar of this release replaces Host when it calls a Service with a waypoint; move the callers of virtual hosts first".to_owned());
        }

        notes
            .iter()
            .filter_map(|note| self.on_values(Verdict::Works, note))
            .chain(
                self.values
                    .unsupported()
                    .iter()
                    .filter_map(|message| self.on_values(Verdict::Unsupported, message)),
            )
            .chain(self.ports_that_lose_tls())
            .collect()
    }

    /// Sidecars use mutual TLS to a port that only the chart ignores, unless they ignore the port that they dial.
    fn ports_that_lose_tls(&self) -> Vec<Finding> {
        let [inbound, outbound] = [
            "proxyInit.ignoreInboundPorts",
            "proxyInit.ignoreOutboundPorts",
        ]
        .map(|key| PortSet::parse(&self.values.text(key), &|_| None).0);
        let has =
            |ports: &PortSet, port: i32| u16::try_from(port).is_ok_and(|port| ports.contains(port));
        let message = |port| {
            format!(
                "proxyInit.ignoreInboundPorts has port {port}, which sidecars still call over mutual TLS; a moved pod gets plaintext there, \
             without a policy, unless its own config.linkerd.io/skip-inbound-ports leaves it out"
            )
        };

        let mut ignored = inbound.ranges().iter().cloned().flatten();
        let dialled = ignored.find(|port| !outbound.contains(*port));
        let mut findings = Vec::from_iter(
            dialled
                .and_then(|port| self.on_values(Verdict::Unsupported, &message(i32::from(port)))),
        );

        let mut named = BTreeMap::new();
        for document in &self.documents.objects {
            let template = linkerd_inject::template_pointer(&document.value)
                .and_then(|pointer| document.value.pointer(pointer));
            let spec =
                template.and_then(|template| PodTemplateSpec::deserialize(template).ok()?.spec);
            let ports = spec
                .into_iter()
                .flat_map(|spec| spec.containers)
                .flat_map(|container| container.ports.unwrap_or_default());
            named.extend(
                ports
                    .filter(|port| has(&inbound, port.container_port))
                    .map(|port| ((document.namespace(), port.name), port.container_port)),
            );
        }

        for document in self
            .documents
            .objects
            .iter()
            .filter(|document| document.kind() == "Service")
        {
            let ports = Service::deserialize(&document.value)
                .ok()
                .and_then(|service| service.spec?.ports);
            for port in ports
                .into_iter()
                .flatten()
                .filter(|port| !has(&outbound, port.port))
            {
                let target = match port.target_port {
                    None => Some(port.port),
                    Some(IntOrString::Int(number)) => Some(number),
                    Some(IntOrString::String(name)) => {
                        named.get(&(document.namespace(), Some(name))).copied()
                    }
                };
                let target = target.filter(|target| has(&inbound, *target));
                findings.extend(target.map(|target| {
                    Finding::new(
                        Verdict::Unsupported,
                        document,
                        "spec.ports",
                        &message(target),
                    )
                }));
            }
        }
        findings
    }

    fn on_values(&self, verdict: Verdict, message: &str) -> Option<Finding> {
        Some(Finding::new(verdict, self.config?, "data.values", message))
    }

    fn server(&self, namespace: &str, label: &str, value: &str) -> ServerPod {
        let labels = find(self.documents, "Namespace", "", namespace)
            .and_then(|object| object.value.pointer("/metadata/labels"));
        let mut namespace_labels: Labels = labels.map(parse_leniently).unwrap_or_default();
        namespace_labels.insert(
            "kubernetes.io/metadata.name".to_owned(),
            namespace.to_owned(),
        );

        let mut labels = Labels::from([(label.to_owned(), value.to_owned())]);
        if namespace == self.settings.namespace {
            labels.insert(
                "linkerd.io/control-plane-ns".to_owned(),
                namespace.to_owned(),
            );
        }
        ServerPod {
            namespace_labels,
            labels,
        }
    }
}

fn find<'d>(
    documents: &'d Documents,
    kind: &str,
    namespace: &str,
    name: &str,
) -> Option<&'d Document> {
    documents.objects.iter().find(|object| {
        (object.kind(), object.namespace(), object.name()) == (kind, namespace, name)
    })
}

/// A pod that serves the Destination API.
struct ServerPod {
    namespace_labels: Labels,
    labels: Labels,
}

impl ServerPod {
    fn is_allowed_by(&self, policy: &Document) -> bool {
        let spec = parse_leniently::<Object<NetworkPolicySpec>>(&policy.value).spec;
        spec.egress.iter().flatten().any(|rule| self.matches(rule))
    }

    fn matches(&self, rule: &NetworkPolicyEgressRule) -> bool {
        let (ports, peers) = (
            rule.ports.as_deref().unwrap_or_default(),
            rule.to.as_deref().unwrap_or_default(),
        );
        let has_port = ports.iter().any(|entry| match entry.port {
            Some(IntOrString::Int(first)) => {
                (first..=entry.end_port.unwrap_or(first)).contains(&DESTINATION_PORT)
            }
            Some(IntOrString::String(_)) => false,
            None => true,
        });
        let has_peer = peers.iter().any(|peer| {
            peer.namespace_selector
                .as_ref()
                .is_some_and(|selector| selects(selector, &self.namespace_labels))
                && peer
                    .pod_selector
                    .as_ref()
                    .is_none_or(|selector| selects(selector, &self.labels))
        });
        (ports.is_empty() || has_port) && (peers.is_empty() || has_peer)
    }
}

fn selects(selector: &LabelSelector, labels: &Labels) -> bool {
    let has_labels = selector
        .match_labels
        .iter()
        .flatten()
        .all(|(key, value)| labels.get(key) == Some(value));
    has_labels
        && selector
            .match_expressions
            .iter()
            .flatten()
            .all(|expression| {
                let value = labels.get(&expression.key);
                let is_listed = expression
                    .values
                    .iter()
                    .flatten()
                    .any(|listed| Some(listed) == value);
                match expression.operator.as_str() {
                    "In" => is_listed,
                    "NotIn" => !is_listed,
                    "Exists" => value.is_some(),
                    _ => value.is_none(),
                }
            })
}
