// SPDX-License-Identifier: Apache-2.0
//! The WorkloadEntry of a machine, from a WorkloadEntry or from the template of a WorkloadGroup. No I/O.

use std::net::IpAddr;

use cluster::Documents;
use serde_json::{Map, Value, json};

use crate::client::kubectl;
use crate::json::text;

/// Makes peers use HBONE, and lets the machine authenticate to the control plane.
const REDIRECTION: &str = "ambient.istio.io/redirection";
const TUNNEL: &str = "networking.istio.io/tunnel";
const WORKLOAD_NAME: &str = "service.istio.io/workload-name";
const LAST_APPLIED: &str = "kubectl.kubernetes.io/last-applied-configuration";
const SPEC_FIELDS: [&str; 7] = [
    "address",
    "labels",
    "locality",
    "network",
    "ports",
    "serviceAccount",
    "weight",
];

/// What distinguishes the machines of a group.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct Member<'a> {
    pub name: Option<&'a str>,
    pub address: Option<IpAddr>,
}

#[derive(Debug)]
pub(super) struct Entry {
    pub namespace: String,
    pub name: String,
    pub service_account: String,
    pub address: IpAddr,
    /// Empty for the cluster's network.
    pub network: String,
    pub manifest: Value,
    /// The fields of the source that have no effect.
    pub warnings: Vec<String>,
}

impl Entry {
    /// # Errors
    /// Names the field that a machine cannot run with.
    pub(super) fn new(source: &Value, namespace: &str, member: Member<'_>) -> Result<Self, String> {
        let mut warnings = Vec::new();
        let (name, metadata, spec) = match (source["kind"].as_str(), member.name, member.address) {
            (Some("WorkloadEntry"), None, None) => {
                let metadata = &source["metadata"];
                (text(&metadata["name"]), metadata, object(&source["spec"]))
            }
            (Some("WorkloadEntry"), ..) => {
                return Err("--name and --address are only for a WorkloadGroup".to_owned());
            }
            (Some("WorkloadGroup"), Some(name), Some(address)) => {
                warnings = group_warnings(&source["spec"]);
                let mut spec = object(&source["spec"]["template"]);
                spec.insert("address".to_owned(), address.to_string().into());
                (name.to_owned(), &source["spec"]["metadata"], spec)
            }
            (Some("WorkloadGroup"), ..) => {
                return Err("a WorkloadGroup needs the machine's --name and --address".to_owned());
            }
            _ => return Err("kind: is neither WorkloadEntry nor WorkloadGroup".to_owned()),
        };
        let mut labels = object(&metadata["labels"]);
        if member.name.is_some() {
            let group = source["metadata"]["name"].clone();
            labels.entry(WORKLOAD_NAME).or_insert(group);
        }
        let mut annotations = object(&metadata["annotations"]);
        annotations.remove(LAST_APPLIED);
        let sidecar = annotations
            .keys()
            .filter(|key| key.contains("sidecar.istio.io/") || key.starts_with("proxy.istio.io/"));
        warnings.extend(
            sidecar.map(|key| {
                format!("annotation {key}: has no effect; see the flags of this command")
            }),
        );
        annotations.insert(REDIRECTION.to_owned(), "enabled".into());
        let manifest = json!({
            "apiVersion": "networking.istio.io/v1", "kind": "WorkloadEntry",
            "metadata": {"name": name, "namespace": namespace, "labels": labels, "annotations": annotations},
            "spec": spec,
        });
        Self::validate(manifest, warnings)
    }

    fn validate(manifest: Value, warnings: Vec<String>) -> Result<Self, String> {
        let (metadata, spec) = (&manifest["metadata"], &manifest["spec"]);
        let name = |field: &str, value: Option<&str>| {
            kubectl::name(value.unwrap_or_default()).map_err(|cause| format!("{field}: {cause}"))
        };
        let account = spec["serviceAccount"]
            .as_str()
            .filter(|name| !name.is_empty());
        if account.is_some_and(|name| name.starts_with('-')) {
            return Err("serviceAccount: must not start with '-'".to_owned());
        }
        if let Some(field) = object(spec)
            .keys()
            .find(|field| !SPEC_FIELDS.contains(&field.as_str()))
        {
            return Err(format!("{field}: is not a field of a WorkloadEntry"));
        }
        let is_reachable =
            |ip: &IpAddr| !(ip.is_loopback() || ip.is_unspecified() || ip.is_multicast());
        let address = spec["address"].as_str().unwrap_or_default();
        if [metadata, spec]
            .iter()
            .any(|part| part["labels"][TUNNEL] == "http")
        {
            return Err(format!(
                "label {TUNNEL}: says that the application speaks HBONE itself; remove it"
            ));
        }
        let entry = Self {
            namespace: name("metadata.namespace", metadata["namespace"].as_str())?,
            name: name("metadata.name", metadata["name"].as_str())?,
            service_account: name("serviceAccount", account.or(Some("default")))?,
            address: address.parse().ok().filter(is_reachable).ok_or_else(|| {
                format!("spec.address: {address:?} is not an IP address that pods can reach")
            })?,
            network: spec["network"].as_str().unwrap_or_default().to_owned(),
            manifest,
            warnings,
        };
        let documents = Documents::parse("WorkloadEntry", entry.manifest.to_string().as_bytes());
        let mut problems = documents
            .objects
            .iter()
            .flat_map(|document| document.object().1);
        match problems.next() {
            Some(problem) => Err(problem.to_string()),
            None => Ok(entry),
        }
    }
}

/// The pod or other WorkloadEntry among `objects` that has the entry's address on its network.
pub(super) fn address_owner(entry: &Entry, objects: &[&Value]) -> Option<String> {
    let address = entry.address.to_string();
    objects.iter().find_map(|object| {
        let (metadata, spec) = (&object["metadata"], &object["spec"]);
        let name = format!(
            "{}/{}",
            text(&metadata["namespace"]),
            text(&metadata["name"])
        );
        let is_other = name != format!("{}/{}", entry.namespace, entry.name);
        if text(&spec["network"]) != entry.network {
            None
        } else if object["status"]["podIP"] == address {
            Some(format!("pod {name}"))
        } else {
            (is_other && spec["address"] == address).then(|| format!("WorkloadEntry {name}"))
        }
    })
}

/// Whether an existing WorkloadEntry is already marked as captured.
pub(super) fn is_marked(source: &Value) -> bool {
    source["kind"] == "WorkloadEntry" && source["metadata"]["annotations"][REDIRECTION] == "enabled"
}

fn object(value: &Value) -> Map<String, Value> {
    value.as_object().cloned().unwrap_or_default()
}

fn group_warnings(spec: &Value) -> Vec<String> {
    let fields = object(spec).into_iter();
    let mut warnings: Vec<_> = fields
        .filter_map(|(field, _)| match field.as_str() {
            "metadata" | "template" => None,
            "probe" => Some(
                "spec.probe: is not supported; the machine always counts as healthy".to_owned(),
            ),
            _ => Some(format!("spec.{field}: is not a field of a WorkloadGroup")),
        })
        .collect();
    warnings.push(
        "machines do not register themselves: delete the WorkloadEntry when the machine is gone"
            .to_owned(),
    );
    warnings
}

#[cfg(test)]
mod tests {
    use super::*;

    fn member() -> Member<'static> {
        Member {
            name: Some("db-1"),
            address: "192.0.2.7".parse().ok(),
        }
    }

    #[test]
    fn a_group_gives_a_marked_entry_and_reports_its_probe() {
        let group = json!({"kind": "WorkloadGroup", "metadata": {"name": "db"}, "spec": {
            "metadata": {"labels": {"app": "db"}},
            "template": {"serviceAccount": "db", "ports": {"sql": 5432}},
            "probe": {"tcpSocket": {"port": 5432}},
        }});
        let entry = Entry::new(&group, "shop", member()).unwrap();
        assert!(is_marked(&entry.manifest));
        assert_eq!(
            entry.manifest["metadata"]["labels"],
            json!({"app": "db", WORKLOAD_NAME: "db"})
        );
        assert_eq!(
            entry.manifest["spec"],
            json!({"address": "192.0.2.7", "serviceAccount": "db", "ports": {"sql": 5432}})
        );
        assert!(
            entry.warnings[0].starts_with("spec.probe:"),
            "{:?}",
            entry.warnings
        );
        let error = Entry::new(&group, "shop", Member::default()).unwrap_err();
        assert!(error.contains("--name and --address"), "{error}");
    }

    #[test]
    fn only_another_object_on_the_same_network_owns_the_address() {
        let group = json!({"kind": "WorkloadGroup", "metadata": {"name": "db"}});
        let entry = Entry::new(&group, "shop", member()).unwrap();
        let owner = |name: &str, spec: Value, status: Value| {
            let metadata = json!({"namespace": "shop", "name": name});
            address_owner(
                &entry,
                &[&json!({"metadata": metadata, "spec": spec, "status": status})],
            )
        };
        let same = json!({"address": "192.0.2.7"});
        let remote = json!({"address": "192.0.2.7", "network": "far"});
        assert_eq!(owner("db-1", same.clone(), json!({})), None);
        assert_eq!(owner("db-2", remote, json!({})), None);
        assert_eq!(
            owner("db-2", same, json!({})).unwrap(),
            "WorkloadEntry shop/db-2"
        );
        assert_eq!(
            owner("web", json!({}), json!({"podIP": "192.0.2.7"})).unwrap(),
            "pod shop/web"
        );
    }

    #[test]
    fn an_entry_that_a_machine_cannot_run_with_is_rejected_with_its_field() {
        for (spec, field) in [
            (json!({"address": "db.example.com"}), "spec.address"),
            (json!({"address": "127.0.0.1"}), "spec.address"),
            (
                json!({"address": "192.0.2.7", "serviceAccount": "a/b"}),
                "serviceAccount",
            ),
            (
                json!({"address": "192.0.2.7", "serviceAcount": "db"}),
                "serviceAcount",
            ),
            (
                json!({"address": "192.0.2.7", "labels": {TUNNEL: "http"}}),
                TUNNEL,
            ),
        ] {
            let source = json!({"kind": "WorkloadEntry", "metadata": {"name": "db"}, "spec": spec});
            let error = Entry::new(&source, "shop", Member::default()).unwrap_err();
            assert!(error.contains(field), "{error}");
        }
    }
}
