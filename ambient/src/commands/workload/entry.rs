// SPDX-License-Identifier: Apache-2.0
//! The WorkloadEntry of a machine, from a WorkloadEntry or from the template of a WorkloadGroup. No I/O.

use std::net::IpAddr;

use cluster::Documents;
use kinds::WorkloadEntrySpec;
use ops::probe::Probe;
use serde::Deserialize;
use serde_json::{Map, Value, json};

use crate::client::kubectl;
use crate::json::parse_leniently;
use crate::kubernetes::{Metadata, Object, PodStatus};

/// Makes peers use HBONE, and lets the machine authenticate to the control plane.
const REDIRECTION: &str = "ambient.istio.io/redirection";
/// Lets the machines of a WorkloadGroup register themselves.
pub(super) const AUTO_REGISTER: &str = "culvert.io/auto-register";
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

#[derive(Default, Deserialize)]
#[serde(default)]
struct GroupSpec {
    metadata: Metadata,
    template: Map<String, Value>,
    probe: Option<Value>,
    #[serde(flatten)]
    other_fields: Map<String, Value>,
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
    /// The group's probe, which is valid.
    pub probe: Option<Value>,
    /// The fields of the source that have no effect.
    pub warnings: Vec<String>,
}

impl Entry {
    /// # Errors
    /// Names the field that a machine cannot run with.
    pub(super) fn new(source: &Value, namespace: &str, member: Member<'_>) -> Result<Self, String> {
        // The fields of the spec are copied as they are.
        let object: Object<Map<String, Value>> = parse_leniently(source);
        let (mut warnings, mut probe) = (Vec::new(), None);
        let (metadata, spec) = match (&*object.kind, member.name, member.address) {
            ("WorkloadEntry", None, None) => (object.metadata, object.spec),
            ("WorkloadEntry", ..) => {
                return Err("--name and --address are only for a WorkloadGroup".to_owned());
            }
            ("WorkloadGroup", Some(name), Some(address)) => {
                let mut group: GroupSpec = parse_leniently(&object.spec.into());
                let unknown = group.other_fields.keys();
                warnings.extend(
                    unknown.map(|field| format!("spec.{field}: is not a field of a WorkloadGroup")),
                );
                if let Some(spec) = group.probe {
                    Probe::parse(&spec).map_err(|reason| format!("spec.probe: {reason}"))?;
                    probe = Some(spec);
                }

                group
                    .template
                    .insert("address".to_owned(), address.to_string().into());
                group.metadata.name = name.to_owned();
                let workload_name = group.metadata.labels.entry(WORKLOAD_NAME);
                workload_name.or_insert(object.metadata.name.into());
                (group.metadata, group.template)
            }
            ("WorkloadGroup", ..) => {
                return Err(
                    "a WorkloadGroup needs the machine's --name and --address, or --auto-register"
                        .to_owned(),
                );
            }
            _ => return Err("kind: is neither WorkloadEntry nor WorkloadGroup".to_owned()),
        };
        if let Some(field) = spec
            .keys()
            .find(|field| !SPEC_FIELDS.contains(&field.as_str()))
        {
            return Err(format!("{field}: is not a field of a WorkloadEntry"));
        }

        let Metadata {
            name,
            labels,
            mut annotations,
            ..
        } = metadata;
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
        Ok(Self {
            probe,
            ..Self::validate(manifest, warnings)?
        })
    }

    fn validate(manifest: Value, warnings: Vec<String>) -> Result<Self, String> {
        let Object { metadata, spec, .. } = parse_leniently::<Object<WorkloadEntrySpec>>(&manifest);
        let name = |field: &str, value: &str| {
            kubectl::name(value).map_err(|cause| format!("{field}: {cause}"))
        };
        let account = match &*spec.service_account {
            "" => "default",
            account => account,
        };
        if account.starts_with('-') {
            return Err("serviceAccount: must not start with '-'".to_owned());
        }

        let is_reachable =
            |ip: &IpAddr| !(ip.is_loopback() || ip.is_unspecified() || ip.is_multicast());
        let address = &spec.address;
        let tunnels = [
            metadata.label(TUNNEL),
            spec.labels.get(TUNNEL).map(String::as_str),
        ];
        if tunnels.contains(&Some("http")) {
            return Err(format!(
                "label {TUNNEL}: says that the application speaks HBONE itself; remove it"
            ));
        }
        let entry = Self {
            namespace: name("metadata.namespace", &metadata.namespace)?,
            name: name("metadata.name", &metadata.name)?,
            service_account: name("serviceAccount", account)?,
            address: address.parse().ok().filter(is_reachable).ok_or_else(|| {
                format!("spec.address: {address:?} is not an IP address that pods can reach")
            })?,
            network: spec.network,
            manifest,
            probe: None,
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

/// The part of a WorkloadEntry's spec that says where it is. A pod's spec has neither field.
#[derive(Default, Deserialize)]
#[serde(default)]
pub(super) struct Location {
    network: String,
    address: String,
}

/// The pod or other WorkloadEntry among `objects` that has the entry's address on its network.
pub(super) fn address_owner(
    entry: &Entry,
    objects: &[Object<Location, PodStatus>],
) -> Option<String> {
    let address = entry.address.to_string();
    objects.iter().find_map(|object| {
        let name = object.metadata.full_name();
        let is_other = name != format!("{}/{}", entry.namespace, entry.name);
        if object.spec.network != entry.network {
            None
        } else if object.status.pod_ip == address {
            Some(format!("pod {name}"))
        } else {
            (is_other && object.spec.address == address).then(|| format!("WorkloadEntry {name}"))
        }
    })
}

/// Whether an existing WorkloadEntry is already marked as captured.
pub(super) fn is_marked(source: &Object) -> bool {
    source.kind == "WorkloadEntry" && source.metadata.annotation(REDIRECTION) == Some("enabled")
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::json::typed;

    fn member() -> Member<'static> {
        Member {
            name: Some("db-1"),
            address: "192.0.2.7".parse().ok(),
        }
    }

    #[test]
    fn a_group_gives_a_marked_entry_and_its_probe() {
        let group = json!({"kind": "WorkloadGroup", "metadata": {"name": "db"}, "spec": {
            "metadata": {"labels": {"app": "db"}},
            "template": {"serviceAccount": "db", "ports": {"sql": 5432}},
            "probe": {"tcpSocket": {"port": 5432}},
        }});
        let entry = Entry::new(&group, "shop", member()).unwrap();
        assert!(is_marked(&typed(&entry.manifest)));
        assert_eq!(
            entry.manifest["metadata"]["labels"],
            json!({"app": "db", WORKLOAD_NAME: "db"})
        );
        assert_eq!(
            entry.manifest["spec"],
            json!({"address": "192.0.2.7", "serviceAccount": "db", "ports": {"sql": 5432}})
        );
        assert_eq!(entry.probe, Some(json!({"tcpSocket": {"port": 5432}})));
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
                &[typed(
                    json!({"metadata": metadata, "spec": spec, "status": status}),
                )],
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
