// SPDX-License-Identifier: Apache-2.0
//! Finds settings of Istio's components that Culvert's install must repeat or cannot support. No I/O.

use cluster::Document;
use model::input::istio::mesh_config::MESH_CONFIG_TYPE;
use serde_json::{Value, json};

use super::findings::{Effect, Finding};
use crate::json::parse_leniently;
use crate::kubernetes::{Container, Controller};

const EXTERNAL_CA: &str = "names an external CA. Culvert's own CA would have another root. For istio-csr, install \
    Culvert with signer.type=istio-csr (docs/guides/certificates.md)";

/// A Deployment, DaemonSet or ConfigMap of the system namespace.
struct SystemObject<'d> {
    document: &'d Document,
    object: Controller,
}

struct SystemObjects<'d>(Vec<SystemObject<'d>>);

impl<'d> SystemObjects<'d> {
    fn new(documents: &'d [Document], namespace: &str) -> Self {
        let documents = documents
            .iter()
            .filter(|document| document.namespace() == namespace);
        let objects = documents.map(|document| SystemObject {
            document,
            object: parse_leniently(&document.value),
        });
        Self(objects.collect())
    }

    fn get(&self, kind: &str, name: &str) -> Option<&SystemObject<'d>> {
        self.0
            .iter()
            .find(|found| found.object.kind == kind && found.object.metadata.name == name)
    }
}

/// Compares Istio's default revision with the side-by-side install, or with the chart's defaults before there is one.
pub(super) fn differences(documents: &[Document], namespace: &str) -> Vec<Finding> {
    let system = SystemObjects::new(documents, namespace);
    let mut findings = mesh_config(&system);
    let mut compare = |istio: &SystemObject<'_>,
                       (istio_value, ours): (Option<&str>, &str),
                       chart_value: &str| {
        if let Some(istio_value) = istio_value.filter(|istio_value| yaml(istio_value) != yaml(ours))
        {
            let (istio_value, ours) = (yaml(istio_value), yaml(ours));
            let message = format!(
                "uses {istio_value} where Culvert uses {ours}; set the chart value {chart_value}"
            );
            findings.push(Finding::new(
                Effect::DecidesDifferently,
                istio.document,
                "",
                &message,
            ));
        }
    };
    if let Some(istiod) = system.get("Deployment", "istiod") {
        let ours = system.get("Deployment", "istiod-culvert");
        let domain = ours.and_then(|ours| env_var(ours, "CLUSTER_DOMAIN"));
        compare(
            istiod,
            (flag(istiod, "--domain"), domain.unwrap_or("cluster.local")),
            "clusterDomain",
        );
        let id = ours.and_then(|ours| flag(ours, "--cluster-id"));
        compare(
            istiod,
            (env_var(istiod, "CLUSTER_ID"), id.unwrap_or("Kubernetes")),
            "clusterId",
        );
        let ingress_namespace = ours.and_then(|ours| env_var(ours, "K8S_INGRESS_NS"));
        compare(
            istiod,
            (
                env_var(istiod, "K8S_INGRESS_NS"),
                ingress_namespace.unwrap_or(namespace),
            ),
            "istiod.env.K8S_INGRESS_NS",
        );
    }
    let our_agent = system.get("DaemonSet", "istio-cni-node-culvert");
    if let Some(config) = system.get("ConfigMap", "istio-cni-config") {
        let selector = default_enablement_selector();
        for (name, default) in [
            ("AMBIENT_ENABLEMENT_SELECTOR", selector.as_str()),
            ("AMBIENT_DNS_CAPTURE", "true"),
            ("AMBIENT_IPV6", "true"),
            ("EXCLUDE_NAMESPACES", "kube-system"),
        ] {
            let ours = our_agent
                .and_then(|ours| env_var(ours, name))
                .unwrap_or(default);
            compare(
                config,
                (data(config, name), ours),
                &format!("cni.env.{name}"),
            );
        }
    }
    if let Some(agent) = system.get("DaemonSet", "istio-cni-node") {
        for (volume, default, chart_value) in [
            ("cni-bin", "/opt/cni/bin", "cni.binDir, or platform"),
            ("cni-net", "/etc/cni/net.d", "cni.netDir, or platform"),
        ] {
            let ours = our_agent
                .and_then(|ours| host_path(ours, volume))
                .unwrap_or(default);
            compare(
                agent,
                (host_path(agent, &format!("{volume}-dir")), ours),
                chart_value,
            );
        }
    }
    let ztunnel = system.get("DaemonSet", "ztunnel").filter(|ztunnel| {
        env_var(ztunnel, "CA_ADDRESS").is_some_and(|address| !address.starts_with("istiod"))
    });
    let istiod = system.get("Deployment", "istiod").filter(|istiod| {
        env_var(istiod, "ENABLE_CA_SERVER") == Some("false")
            || env_var(istiod, "EXTERNAL_CA").is_some()
    });
    let external = ztunnel.into_iter().chain(istiod);
    findings.extend(
        external.map(|object| Finding::new(Effect::StopsWorking, object.document, "", EXTERNAL_CA)),
    );
    findings
}

/// Culvert's own ConfigMap replaces Istio's as a whole.
fn mesh_config(system: &SystemObjects<'_>) -> Vec<Finding> {
    let (Some(istio), Some(ours)) = (
        system.get("ConfigMap", "istio"),
        system.get("ConfigMap", "istio-culvert"),
    ) else {
        return Vec::new();
    };
    let [istio_mesh, our_mesh] = [istio, ours].map(|config| {
        let text = data(config, "mesh").unwrap_or_default();
        kinds::proto_json::from_yaml(text, MESH_CONFIG_TYPE).unwrap_or_default()
    });
    let keys = istio_mesh.as_object().into_iter().flatten();
    let missing = keys
        .filter(|(key, _)| our_mesh.get(key).is_none())
        .map(|(key, _)| {
            let message =
                format!("lacks {key}, which the ConfigMap istio sets; Culvert reads only this one");
            Finding::new(
                Effect::DecidesDifferently,
                ours.document,
                "data.mesh",
                &message,
            )
        });
    missing.collect()
}

fn default_enablement_selector() -> String {
    let mode = "istio.io/dataplane-mode";
    let ambient = json!({ "matchLabels": { mode: "ambient" } });
    let not_none =
        json!({ "matchExpressions": [{ "key": mode, "operator": "NotIn", "values": ["none"] }] });
    json!([{ "podSelector": ambient }, { "namespaceSelector": ambient, "podSelector": not_none }])
        .to_string()
}

/// Parses a setting as YAML, so that equivalent forms compare equal.
fn yaml(text: &str) -> Value {
    let value = cluster::check_yaml(text)
        .ok()
        .and_then(|()| serde_saphyr::from_str(text).ok());
    value.unwrap_or_else(|| text.into())
}

fn data<'a>(config: &'a SystemObject<'_>, key: &str) -> Option<&'a str> {
    config.object.data.get(key).map(String::as_str)
}

fn main_container<'a>(workload: &'a SystemObject<'_>) -> Option<&'a Container> {
    workload.object.spec.template.spec.containers.first()
}

fn env_var<'a>(workload: &'a SystemObject<'_>, name: &str) -> Option<&'a str> {
    main_container(workload)?.variable(name)
}

/// The value of `--name=VALUE` or `--name VALUE`.
fn flag<'a>(workload: &'a SystemObject<'_>, name: &str) -> Option<&'a str> {
    let mut arguments = main_container(workload)?.args.iter().map(String::as_str);
    match arguments.find_map(|argument| argument.strip_prefix(name))? {
        "" => arguments.next(),
        rest => rest.strip_prefix('='),
    }
}

fn host_path<'a>(workload: &'a SystemObject<'_>, name: &str) -> Option<&'a str> {
    let mut volumes = workload.object.spec.template.spec.volumes.iter();
    let volume = volumes.find(|volume| volume.name == name)?;
    Some(&volume.host_path.as_ref()?.path)
}
