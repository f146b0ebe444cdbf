// SPDX-License-Identifier: Apache-2.0
//! Finds settings of Istio's components that Culvert's install must repeat or cannot support. No I/O.

use cluster::Document;
use serde_json::{Value, json};

use super::findings::{Effect, Finding};
use super::{items, text};

const CONTAINER: &str = "/spec/template/spec/containers/0";
const EXTERNAL_CA: &str = "names an external CA. Culvert signs with the Secret cacerts or istio-ca-secret, so its \
    certificates would have another root";

/// The objects of the system namespace.
struct SystemObjects<'d>(Vec<&'d Document>);

impl<'d> SystemObjects<'d> {
    fn get(&self, kind: &str, name: &str) -> Option<&'d Document> {
        let matches = |object: &&Document| object.kind() == kind && object.name() == name;
        self.0.iter().copied().find(matches)
    }
}

/// Compares Istio's default revision with the side-by-side install, or with the chart's defaults before there is one.
pub(super) fn differences(documents: &[Document], namespace: &str) -> Vec<Finding> {
    let system = SystemObjects(
        documents
            .iter()
            .filter(|object| object.namespace() == namespace)
            .collect(),
    );
    let mut findings = mesh_config(&system);
    let mut compare = |istio: &Document,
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
                istio,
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
                (config.value["data"][name].as_str(), ours),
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
    findings
        .extend(external.map(|object| Finding::new(Effect::StopsWorking, object, "", EXTERNAL_CA)));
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
    let [istio_mesh, our_mesh] = [istio, ours].map(|config| yaml(config.text("/data/mesh")));
    let keys = istio_mesh.as_object().into_iter().flatten();
    let missing = keys
        .filter(|(key, _)| our_mesh.get(key).is_none())
        .map(|(key, _)| {
            let message =
                format!("lacks {key}, which the ConfigMap istio sets; Culvert reads only this one");
            Finding::new(Effect::DecidesDifferently, ours, "data.mesh", &message)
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

fn env_var<'d>(workload: &'d Document, name: &str) -> Option<&'d str> {
    let mut variables = items(&workload.value.pointer(CONTAINER)?["env"]);
    variables.find(|entry| entry["name"] == name)?["value"].as_str()
}

/// The value of `--name=VALUE` or `--name VALUE`.
fn flag<'d>(workload: &'d Document, name: &str) -> Option<&'d str> {
    let mut arguments = items(&workload.value.pointer(CONTAINER)?["args"]).map(text);
    match arguments.find_map(|argument| argument.strip_prefix(name))? {
        "" => arguments.next(),
        rest => rest.strip_prefix('='),
    }
}

fn host_path<'d>(workload: &'d Document, volume: &str) -> Option<&'d str> {
    let mut volumes = items(workload.value.pointer("/spec/template/spec/volumes")?);
    volumes.find(|entry| entry["name"] == volume)?["hostPath"]["path"].as_str()
}
