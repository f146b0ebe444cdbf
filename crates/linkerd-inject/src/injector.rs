// SPDX-License-Identifier: Apache-2.0
//! Applies the decision to a pod or a manifest: metadata, volumes, and the order of the containers.

use std::collections::BTreeSet;

use aws_lc_rs::digest::{SHA256, digest};
use kinds::linkerd::annotations::{INJECT, OPAQUE_PORTS, entries};
use linkerd_policy::Settings;
use serde_json::{Value, json};

use crate::annotations;
use crate::decision::{self, Skip};
use crate::labels::PodLabels;
use crate::pod::{self, annotation, items, text};
use crate::proxy::Proxy;
use crate::redirection;
use crate::values::{Values, is_port_name};

/// Adds Linkerd's sidecar to pods.
#[derive(Debug, Clone)]
pub struct Injector {
    settings: Settings,
    values: Values,
    trust_anchors: String,
    /// The entries of `proxy.opaquePorts` that name a container port.
    opaque_names: Vec<String>,
    /// Annotations that [`Self::rewrite`] sets on each pod template that it injects.
    overrides: Vec<(String, String)>,
}

/// What [`Injector::rewrite`] adds to a manifest.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Mode {
    /// The annotation that makes the webhook add the sidecar.
    Annotation,
    /// The sidecar itself.
    Sidecar,
}

/// The result for one object.
#[derive(Debug, Clone, PartialEq)]
pub struct Admission {
    /// The object, with any changes.
    pub object: Value,
    pub outcome: Outcome,
    pub warnings: Vec<String>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Outcome {
    Injected,
    Skipped(Skip),
    /// The object is invalid, for this reason, and must not be created.
    Rejected(String),
}

impl Injector {
    /// An injector with Linkerd's default values. `trust_anchors` is PEM.
    pub fn new(settings: &Settings, cluster_domain: &str, trust_anchors: &str) -> Self {
        let values = Values::default().in_cluster_domain(cluster_domain);
        Self::with_values(settings, values, trust_anchors)
    }

    /// `settings` override the corresponding values, so that sidecars agree with the control plane.
    pub fn with_values(settings: &Settings, mut values: Values, trust_anchors: &str) -> Self {
        let opaque = values.text("proxy.opaquePorts");
        values.apply_settings(settings);
        Self {
            opaque_names: entries(&opaque)
                .filter(|entry| is_port_name(entry))
                .map(str::to_owned)
                .collect(),
            settings: settings.clone(),
            values,
            trust_anchors: trust_anchors.to_owned(),
            overrides: Vec::new(),
        }
    }

    /// Makes [`Self::rewrite`] set the annotation `config.linkerd.io/NAME`.
    pub fn override_annotation(&mut self, name: &str, value: &str) {
        self.overrides
            .push((annotations::full_name(name), value.to_owned()));
    }

    /// Handles a Pod or Service that is being created in `namespace`, a Namespace object.
    pub fn admit(&self, object: &Value, namespace: &Value) -> Admission {
        let owner = pod::owner(object);
        Admission::of(object, |object, warnings| {
            pod::check_metadata(object)?;
            if object["kind"] == "Service" {
                self.annotate_opaque_ports(object, namespace);
            }
            if object["kind"] != "Pod" {
                return Ok(Some(Skip::UnsupportedKind));
            }
            pod::check_spec(object)?;
            let mode = decision::dataplane_mode(object, namespace).to_owned();
            let skip = match decision::requested(object, namespace) {
                _ if mode == "ambient" && !decision::has_sidecar(object) => Some(Skip::Ambient),
                Err(skip) => Some(skip),
                Ok(()) => decision::obstacle(object)
                    .or((self.settings.inject_enrols && mode != "none").then_some(Skip::Ambient)),
            };
            self.annotate_opaque_ports(object, namespace);
            if skip == Some(Skip::Ambient) && decision::requested(object, namespace).is_ok() {
                self.annotate_skipped(object, namespace);
                self.add_labels(object, namespace, owner);

                // During a rollout, the node's agent may not enrol by the annotation yet.
                if mode != "ambient" {
                    object["metadata"]["labels"][decision::MODE_LABEL] = "ambient".into();
                }
            }
            if skip.is_none() {
                self.add_sidecar(object, namespace, owner, warnings)?;
            }
            Ok(skip)
        })
    }

    /// Handles a manifest of any kind. Only `linkerd.io/inject: disabled` on its pods opts out. `namespace` is its
    /// Namespace, or null if that is not known.
    pub fn rewrite(&self, manifest: &Value, namespace: &Value, mode: Mode) -> Admission {
        Admission::of(manifest, |object, warnings| {
            let pointer = match pod::template_pointer(manifest) {
                Some(pointer) => pointer,
                None if manifest["kind"] == "Namespace" && mode == Mode::Annotation => "",
                None => return Ok(Some(Skip::UnsupportedKind)),
            };
            let field = pointer.trim_start_matches('/').replace('/', ".");
            let template = object
                .pointer_mut(pointer)
                .ok_or(format!("{field} is missing"))?;
            let located = |error| {
                if field.is_empty() {
                    error
                } else {
                    format!("{field}: {error}")
                }
            };
            pod::check_metadata(template).map_err(located)?;
            if manifest["kind"] != "Namespace" {
                pod::check_spec(template).map_err(located)?;
            }
            let requested = decision::requested(template, &Value::Null);
            let is_ambient = decision::dataplane_mode(template, namespace) == "ambient";

            // A sidecar from an earlier run is replaced.
            let bare = pod::without_sidecar(template);
            let skip = (requested.err().filter(|skip| *skip != Skip::NotEnabled))
                .or(decision::obstacle(&bare))
                .or(is_ambient.then_some(Skip::Ambient));
            if skip.is_none() {
                *template = bare;
                for (name, value) in &self.overrides {
                    template["metadata"]["annotations"][name] = value.as_str().into();
                }
            }

            match mode {
                _ if skip.is_some() => {}
                Mode::Annotation => {
                    report(annotations::check_annotations(template), warnings)?;
                    if requested.is_err() {
                        template["metadata"]["annotations"][INJECT] = "enabled".into();
                    }
                }
                Mode::Sidecar => {
                    let [kind, name] = [&manifest["kind"], &manifest["metadata"]["name"]].map(text);
                    let unknown = json!({"metadata": {"name": manifest["metadata"]["namespace"]}});
                    let namespace = if namespace.is_null() {
                        &unknown
                    } else {
                        namespace
                    };
                    if !self.named_opaque_ports(template).is_empty() {
                        self.annotate_opaque_ports(template, namespace);
                    }
                    let owner = (!pointer.is_empty()).then_some((kind, name));
                    self.add_sidecar(template, namespace, owner, warnings)?;
                }
            }
            Ok(skip)
        })
    }

    /// Gives a pod that has moved to ambient mode the skipped ports and subnets that its sidecar had.
    fn annotate_skipped(&self, pod: &mut Value, namespace: &Value) {
        for skipped in self.values.skipped() {
            if [&*pod, namespace]
                .iter()
                .all(|object| annotation(object, skipped.annotation).is_none())
            {
                pod["metadata"]["annotations"][skipped.annotation] = skipped.list.into();
            }
        }
    }

    fn named_opaque_ports(&self, pod: &Value) -> Vec<String> {
        let named = pod::container_ports(pod)
            .filter(|port| self.opaque_names.iter().any(|name| port["name"] == **name));
        named
            .map(|port| port["containerPort"].to_string())
            .collect()
    }

    /// Gives a Pod or Service without opaque ports those of its namespace, or else the default ones that it exposes.
    fn annotate_opaque_ports(&self, object: &mut Value, namespace: &Value) {
        let of_service = items(&object["spec"]["ports"]).map(|port| {
            let target = port.get("targetPort").filter(|target| **target != 0);
            (&port["port"], target.unwrap_or(&port["port"]))
        });
        let of_pod = pod::container_ports(object)
            .map(|port| (&port["containerPort"], &port["containerPort"]));
        let opaque = of_service.chain(of_pod).filter_map(|(port, target)| {
            let target = u16::try_from(target.as_u64()?).ok()?;
            let mut defaults = self.settings.opaque_ports.iter();
            defaults
                .any(|range| range.contains(&target))
                .then(|| port.to_string())
        });
        let opaque = opaque.chain(self.named_opaque_ports(object));
        let exposed = Some(Vec::from_iter(opaque).join(",")).filter(|ports| !ports.is_empty());
        let ports = annotation(namespace, OPAQUE_PORTS)
            .map(str::to_owned)
            .or(exposed);
        if let (None, Some(ports)) = (annotation(object, OPAQUE_PORTS), ports) {
            object["metadata"]["annotations"][OPAQUE_PORTS] = ports.into();
        }
    }

    /// `owner` is the kind and name of the pod's workload.
    fn add_sidecar(
        &self,
        pod: &mut Value,
        namespace: &Value,
        owner: Option<(&str, &str)>,
        warnings: &mut Vec<String>,
    ) -> Result<(), String> {
        annotations::inherit(pod, namespace);
        let mut values = self.values.clone();
        report(annotations::apply(&mut values, pod, namespace), warnings)?;
        if annotation(pod, INJECT) == Some("ingress") {
            values.set("proxy.isIngress", true.into());
        }
        if pod::container_ports(pod).any(|port| port["protocol"] == "UDP") {
            warnings.push("UDP traffic does not pass through the sidecar".to_owned());
        }
        let version = values.version("proxy");
        if version.is_empty() {
            warnings.push(
                "the proxy's image has no tag: Linkerd's values have no linkerdVersion".to_owned(),
            );
        }
        self.add_containers(pod, &values);

        // The CA recognizes the hash of the trimmed bundle, whatever whitespace surrounds its own copy.
        let checksum = digest(&SHA256, self.trust_anchors.trim().as_bytes());
        let checksum = checksum.as_ref().iter().map(|byte| format!("{byte:02x}"));
        let annotations = &mut pod["metadata"]["annotations"];
        annotations["linkerd.io/created-by"] = "culvert".into();
        annotations["linkerd.io/proxy-version"] = version.into();
        annotations["linkerd.io/trust-root-sha256"] = String::from_iter(checksum).into();
        self.add_labels(pod, namespace, owner);
        Ok(())
    }

    fn add_labels(&self, pod: &mut Value, namespace: &Value, owner: Option<(&str, &str)>) {
        let labels = PodLabels {
            linkerd_namespace: &self.settings.namespace,
            namespace: text(&namespace["metadata"]["name"]),
            owner,
        };
        for (key, value) in labels.to_map() {
            pod["metadata"]["labels"][key] = value.into();
        }
    }

    fn add_containers(&self, pod: &mut Value, values: &Values) {
        let proxy = Proxy {
            values,
            settings: &self.settings,
            trust_anchors: &self.trust_anchors,
            pod,
        };
        let [mut init, mut containers, mut volumes] = ["initContainers", "containers", "volumes"]
            .map(|list| Vec::from_iter(items(&pod["spec"][list]).cloned()));
        let redirection = if values.is_set("cniEnabled") {
            redirection::network_validator(values)
        } else {
            volumes.push(json!({"name": redirection::LOCK_VOLUME, "emptyDir": {}}));
            redirection::init_container(values, pod)
        };
        volumes.extend(proxy.volumes().into_iter().map(|(volume, _)| volume));
        if values.is_set("debugContainer.enabled") {
            let mut debug = values.container("linkerd-debug", "debugContainer");
            // Some admission policies require probes.
            for probe in ["livenessProbe", "readinessProbe"] {
                debug[probe] = json!({"exec": {"command": ["true"]}});
            }
            containers.push(debug);
        }
        if values.is_set("proxy.nativeSidecar") {
            // First, so that the pod's own init containers are in the mesh.
            init.splice(0..0, [redirection, proxy.container()]);
        } else {
            // Last, because redirected connections fail until the proxy runs.
            init.push(redirection);
            let position = if values.is_set("proxy.await") {
                0
            } else {
                containers.len()
            };
            containers.insert(position, proxy.container());
        }
        pod["spec"]["initContainers"] = init.into();
        pod["spec"]["containers"] = containers.into();
        pod["spec"]["volumes"] = volumes.into();
    }
}

/// Turns problems into warnings, or a fatal one into the error.
fn report(
    problems: Vec<annotations::AnnotationProblem>,
    warnings: &mut Vec<String>,
) -> Result<(), String> {
    for problem in problems {
        if problem.is_fatal() {
            return Err(problem.to_string());
        }
        warnings.push(format!("{problem}; ignored"));
    }
    Ok(())
}

impl Admission {
    /// Runs `change` on a copy of the object, which is discarded on an error.
    fn of(
        original: &Value,
        change: impl FnOnce(&mut Value, &mut Vec<String>) -> Result<Option<Skip>, String>,
    ) -> Self {
        let (mut object, mut warnings) = (original.clone(), Vec::new());
        let outcome = match change(&mut object, &mut warnings) {
            Ok(None) => Outcome::Injected,
            Ok(Some(skip)) => Outcome::Skipped(skip),
            Err(reason) => {
                object = original.clone();
                Outcome::Rejected(reason)
            }
        };
        Self {
            object,
            outcome,
            warnings,
        }
    }

    /// Makes the injected sidecar deny all traffic to a port until it has that port's policy, and fetch the policies of
    /// `ports` when it starts. It is not ready until then, because this includes the port of its own probes.
    pub fn deny_until_discovered(&mut self, ports: &BTreeSet<u16>) {
        let lists = self.object["spec"].as_object_mut().into_iter().flatten();
        let lists =
            lists.filter(|(name, _)| matches!(name.as_str(), "containers" | "initContainers"));
        let containers = lists.filter_map(|(_, list)| list.as_array_mut()).flatten();
        let proxies =
            containers.filter(|container| container["name"] == kinds::linkerd::PROXY_NAME);

        for variable in proxies
            .filter_map(|proxy| proxy["env"].as_array_mut())
            .flatten()
        {
            match text(&variable["name"]) {
                "LINKERD2_PROXY_INBOUND_DEFAULT_POLICY" => variable["value"] = "deny".into(),
                "LINKERD2_PROXY_INBOUND_PORTS" => {
                    let declared = entries(text(&variable["value"])).map(str::to_owned);
                    let all: BTreeSet<_> =
                        declared.chain(ports.iter().map(u16::to_string)).collect();
                    variable["value"] = Vec::from_iter(all).join(",").into();
                }
                _ => {}
            }
        }
    }

    /// The JSON patch (RFC 6902) from the Pod or Service that was admitted to the result.
    pub fn patch(&self, original: &Value) -> Vec<Value> {
        let fields = [
            "/metadata",
            "/spec/initContainers",
            "/spec/containers",
            "/spec/volumes",
        ];
        let operations = fields.into_iter().filter_map(|path| {
            let value = self.object.pointer(path)?;
            (original.pointer(path) != Some(value))
                .then(|| json!({"op": "add", "path": path, "value": value}))
        });
        operations.collect()
    }
}
