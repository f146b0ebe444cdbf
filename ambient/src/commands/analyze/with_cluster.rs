// SPDX-License-Identifier: Apache-2.0
//! The findings of a cluster, and how manifests would change them.
//!
//! Only the control plane knows its settings and its proxies, so the current findings are its own. A change is the difference
//! between two local analyses of the cluster's objects, without and with the manifests.

use std::collections::{BTreeMap, BTreeSet};

use admin_api::istiod::Problems;
use admin_api::ztunnel::State;
use cluster::{Document, Kind};
use model::analysis::Deployed;
use model::installation::{EgressSettings, Installation};
use serde_json::{Value, json};
use time::OffsetDateTime;

use super::{Arguments, Class, Finding, findings_of, from_manifest, installation};
use crate::client::admin::{AdminRequest, Error};
use crate::client::objects;
use crate::client::proxies::workload_name;
use crate::client::ztunnels::{CONFIG_DUMP, Ztunnels};
use crate::commands::finding::object_name;
use crate::commands::ps::rfc3339;
use crate::json::{extended, parse_leniently};
use crate::kubernetes::Object;
use crate::output::note;

const LAST_APPLIED: &str = "kubectl.kubernetes.io/last-applied-configuration";

fn mesh(arguments: &Arguments) -> Ztunnels {
    Ztunnels::of_cluster(
        arguments.cluster.clone(),
        arguments.system_namespace.clone(),
        None,
    )
}

/// The roots that the mesh publishes, as PEM. `None` if no mesh runs.
pub(super) fn roots(arguments: &Arguments) -> Option<String> {
    let namespace = &arguments.system_namespace;
    let path = format!("/api/v1/namespaces/{namespace}/configmaps");
    let found = arguments
        .cluster
        .find::<Object>(&path, "istio-ca-root-cert");
    let found =
        found.inspect_err(|error| note(format_args!("the roots are not compared: {error}")));
    found.ok()??.data.remove("root-cert.pem")
}

pub(super) fn current(arguments: &Arguments) -> Result<Vec<Finding>, Error> {
    if let Some(namespace) = &arguments.namespace {
        arguments.cluster.check_namespace(namespace)?;
    }
    let mut findings = reported(arguments)?;
    match enforcement_changes(arguments) {
        Ok(changes) => findings.extend(changes),
        Err(error) => note(format_args!(
            "what networkPolicy.enforce would change is not checked: {error}"
        )),
    }
    Ok(findings)
}

/// The control plane does not compute these, because that takes each pair of a client and a server.
fn enforcement_changes(arguments: &Arguments) -> Result<Vec<Finding>, Error> {
    let mesh = mesh(arguments);
    let namespace = arguments.namespace.as_deref();
    let namespace = namespace.filter(|_| !arguments.all_namespaces);
    if objects::of_kind(&mesh.cluster, Kind::NetworkPolicy, namespace)?.is_empty()
        || enforces_network_policy(&mesh)
    {
        return Ok(Vec::new());
    }

    let documents = objects::list_all(&mesh)?;
    let installation = Installation {
        revision: mesh.revision().map(str::to_owned),
        ..installation(&documents, arguments)
    };
    let mut changes = Deployed::new(&documents, installation).enforcement_changes();
    changes.retain(|found| namespace.is_none_or(|name| name == found.manifest.namespace()));
    Ok(changes.iter().map(from_manifest).collect())
}

fn enforces_network_policy(mesh: &Ztunnels) -> bool {
    let state = mesh.query_any::<State>(CONFIG_DUMP);
    state.is_some_and(|state| state.enforces_network_policy == Some(true))
}

fn reported(arguments: &Arguments) -> Result<Vec<Finding>, Error> {
    let problems: Problems = mesh(arguments).query_istiod(AdminRequest::Get("/debug/problems"))?;
    problems.source.iter().for_each(note);
    let mut all = problems.findings;
    all.retain(|found| {
        arguments.all_namespaces
            || arguments
                .namespace
                .as_ref()
                .is_none_or(|namespace| namespace == found.namespace())
    });
    let findings = all.into_iter().map(|found| Finding {
        effect: Class {
            code: found.code,
            severity: found.severity,
            fix: found.fix,
        },
        object: Some(found.object),
        field: Some(found.field).filter(|field| !field.is_empty()),
        file: None,
        line: None,
        message: found.message,
    });
    Ok(findings.chain(security_policies(arguments)).collect())
}

/// The control plane has no right to read Envoy Gateway's policies.
fn security_policies(arguments: &Arguments) -> Vec<Finding> {
    let scope = match &arguments.namespace {
        Some(namespace) if !arguments.all_namespaces => format!("/namespaces/{namespace}"),
        _ => String::new(),
    };
    let path = format!("/apis/gateway.envoyproxy.io/v1alpha1{scope}/securitypolicies");
    let listed = arguments
        .cluster
        .items::<Value>(&path)
        .unwrap_or_else(|error| {
            if !error.cause.contains("(NotFound)") {
                note(format_args!(
                    "Envoy Gateway's SecurityPolicies are not checked: {}",
                    error.cause
                ));
            }
            Vec::new()
        });
    let policies = Vec::from_iter(listed.into_iter().map(Document::from));
    findings_of(&policies, installation(&policies, arguments))
}

pub(super) fn after_applying(
    manifests: &[Document],
    arguments: &Arguments,
) -> Result<Vec<Finding>, Error> {
    let mesh = mesh(arguments);
    let mut stored = objects::list_all(&mesh)?;
    let mut applied = apply(&stored, manifests);
    let pods = mesh.mesh_pods().ok();
    let names = |list: Option<&str>| {
        let names = list.unwrap_or_default().split(',');
        Vec::from_iter(names.map(|name| name.trim().to_owned()))
    };
    let pods = pods.as_ref();
    let installation = Installation {
        exclusion_namespaces: names(
            pods.and_then(|pods| pods.agent_variable("TRAFFIC_EXCLUSION_NAMESPACES")),
        ),
        egress: EgressSettings {
            entry_namespaces: names(
                pods.and_then(|pods| pods.control_variable("EGRESS_SERVICE_ENTRY_NAMESPACES")),
            ),
            ..EgressSettings::default()
        },
        revision: mesh.revision().map(str::to_owned),
        enforces_network_policy: enforces_network_policy(&mesh),
        ..installation(&applied, arguments)
    };

    for key in Deployed::new(&applied, installation.clone()).missing_references() {
        match objects::find(&mesh.cluster, &key) {
            Ok(found) => {
                stored.extend(found.clone());
                applied.extend(found);
            }
            Err(error) => note(format_args!("{key} counts as missing: {}", error.cause)),
        }
    }

    // The control plane adds the group to a kind whose name is not unique.
    let name = |finding: &Finding| {
        let (kind, name) = finding.object.as_ref()?.split_once(' ')?;
        Some(format!("{} {name}", kind.split('.').next()?))
    };
    let key = |finding: &Finding| (name(finding), finding.message.clone());
    let before = BTreeSet::from_iter(findings_of(&stored, installation.clone()).iter().map(key));
    let mut findings = findings_of(&applied, installation);
    let after = BTreeSet::from_iter(findings.iter().map(key));
    findings.retain(|finding| finding.file.is_some() || !before.contains(&key(finding)));

    if arguments.all_namespaces || arguments.namespace.is_some() {
        let replaced = BTreeSet::from_iter(manifests.iter().map(|object| {
            Some(object_name(
                object.kind(),
                object.namespace(),
                object.name(),
            ))
        }));
        let remains = |finding: &Finding| {
            !replaced.contains(&name(finding))
                && before.contains(&key(finding)) == after.contains(&key(finding))
        };
        findings.extend(reported(arguments)?.into_iter().filter(remains));
    }
    Ok(findings)
}

/// The objects after `kubectl apply`. A workload's template replaces its pods.
fn apply(stored: &[Document], manifests: &[Document]) -> Vec<Document> {
    let key = |object: &Document| {
        [
            object.group(),
            object.kind(),
            object.namespace(),
            object.name(),
        ]
        .map(str::to_owned)
    };
    let workloads = BTreeSet::from_iter(
        manifests
            .iter()
            .filter(|object| object.group() == "apps")
            .map(|object| (object.namespace(), object.name().to_owned())),
    );
    let is_replaced = |pod: &Document| {
        let Object::<Value> { metadata, .. } = parse_leniently(&pod.value);
        !metadata.owner_references.is_empty()
            && workloads.contains(&(pod.namespace(), workload_name(&metadata)))
    };

    let kept = stored
        .iter()
        .filter(|object| object.kind() != "Pod" || !is_replaced(object));
    let mut all = BTreeMap::from_iter(kept.map(|object| (key(object), object.clone())));
    let new = json!({"metadata": {"creationTimestamp": rfc3339(OffsetDateTime::now_utc())}});
    for manifest in manifests {
        let mut merged = manifest.clone();
        keep_fields_of_others(
            &mut merged.value,
            all.get(&key(manifest))
                .map_or(&new, |earlier| &earlier.value),
        );
        all.insert(key(manifest), merged);
    }
    all.into_values().collect()
}

/// What the API server, a controller or `kubectl label` has set stays.
fn keep_fields_of_others(manifest: &mut Value, stored: &Value) {
    let last_applied: Value = stored["metadata"]["annotations"][LAST_APPLIED]
        .as_str()
        .and_then(|text| serde_json::from_str(text).ok())
        .unwrap_or_default();
    for key in ["labels", "annotations"] {
        if let Some(mut theirs) = stored["metadata"][key].as_object().cloned()
            && let Some(Value::Object(metadata)) = manifest.get_mut("metadata")
        {
            theirs.retain(|name, _| last_applied["metadata"][key].get(name).is_none());
            let own = metadata.remove(key).unwrap_or_default();
            metadata.insert(key.to_owned(), extended(theirs.into(), own));
        }
    }

    for (parent, key) in [
        ("", "status"),
        ("/metadata", "creationTimestamp"),
        ("/metadata", "uid"),
        ("/spec", "clusterIP"),
        ("/spec", "clusterIPs"),
    ] {
        if let Some(value) = stored.pointer(&format!("{parent}/{key}"))
            && let Some(Value::Object(fields)) = manifest.pointer_mut(parent)
        {
            fields.entry(key).or_insert_with(|| value.clone());
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_manifest_removes_only_the_labels_that_it_had_before() {
        let last_applied = json!({"metadata": {"labels": {"removed": "1"}}}).to_string();
        let stored = json!({"metadata": {"labels": {"removed": "1", "by-hand": "1", "changed": "1"}, "annotations": {LAST_APPLIED: last_applied}}});
        let mut manifest = json!({"metadata": {"labels": {"changed": "2"}}});
        keep_fields_of_others(&mut manifest, &stored);
        assert_eq!(
            manifest["metadata"]["labels"],
            json!({"by-hand": "1", "changed": "2"})
        );
    }
}
