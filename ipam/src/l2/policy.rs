// SPDX-License-Identifier: Apache-2.0
//! CiliumL2AnnouncementPolicy: validation, conditions, and the watch that publishes the valid policies.

use std::collections::BTreeMap;

use ipam_core::Checked;
use ipam_core::resource::Metadata;
use ipam_core::service::{Condition, ConditionStatus};
use kinds::LabelSelector;
use kinds::labels::Selector;
use regex::bytes::{Regex, RegexBuilder};
use serde::{Deserialize, Serialize};
use serde_json::json;
use tokio::sync::watch;

use crate::api::{Api, L2_ANNOUNCEMENT_POLICIES, Store, WatchSpec};
use crate::status::{StatusWriter, now};

const BAD_SERVICE_SELECTOR: &str = "io.cilium/bad-service-selector";
const BAD_NODE_SELECTOR: &str = "io.cilium/bad-node-selector";
const BAD_INTERFACE_REGEX: &str = "io.cilium/bad-interface-regex";
const INVALID_POLICY: &str = "culvert.io/InvalidPolicy";
/// The size limit of a compiled regular expression, in bytes.
const MAX_REGEX_BYTES: usize = 64 << 10;

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
struct CiliumL2AnnouncementPolicy {
    metadata: Metadata,
    spec: Checked<PolicySpec>,
    status: ConditionStatus,
}

#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(super) struct PolicySpec {
    service_selector: LabelSelector,
    node_selector: LabelSelector,
    interfaces: Vec<String>,
    #[serde(rename = "externalIPs")]
    pub(super) external_ips: bool,
    #[serde(rename = "loadBalancerIPs")]
    pub(super) load_balancer_ips: bool,
}

/// A valid policy.
#[derive(Debug, Clone)]
pub(super) struct Policy {
    pub(super) spec: PolicySpec,
    pub(super) services: Selector,
    pub(super) nodes: Selector,
    interfaces: Vec<Regex>,
}

/// Messages by the type of their condition.
type PolicyErrors = BTreeMap<&'static str, String>;

impl Policy {
    pub(super) fn new(checked: &Checked<PolicySpec>) -> Result<Self, PolicyErrors> {
        let spec = checked.value.clone();
        let mut errors = PolicyErrors::new();
        if !checked.errors.is_empty() {
            errors.insert(INVALID_POLICY, checked.errors.join("; "));
        }

        let services = Selector::parse(&spec.service_selector).inspect_err(|error| {
            errors.insert(
                BAD_SERVICE_SELECTOR,
                format!("spec.serviceSelector: {error}"),
            );
        });
        let nodes = Selector::parse(&spec.node_selector).inspect_err(|error| {
            errors.insert(BAD_NODE_SELECTOR, format!("spec.nodeSelector: {error}"));
        });

        let mut interfaces = Vec::new();
        for (index, text) in spec.interfaces.iter().enumerate() {
            match RegexBuilder::new(text)
                .unicode(false)
                .size_limit(MAX_REGEX_BYTES)
                .build()
            {
                Ok(regex) => interfaces.push(regex),
                Err(error) => {
                    _ = errors.insert(
                        BAD_INTERFACE_REGEX,
                        format!("spec.interfaces[{index}]: {error}"),
                    )
                }
            }
        }

        match (services, nodes) {
            (Ok(services), Ok(nodes)) if errors.is_empty() => Ok(Self {
                spec,
                services,
                nodes,
                interfaces,
            }),
            _ => Err(errors),
        }
    }

    pub(super) fn selects_interface(&self, name: &str) -> bool {
        self.interfaces.is_empty()
            || self
                .interfaces
                .iter()
                .any(|regex| regex.is_match(name.as_bytes()))
    }
}

/// As in Cilium, a condition appears with its first error, and becomes false when that is fixed.
fn status(
    object: &CiliumL2AnnouncementPolicy,
    errors: &PolicyErrors,
    now: &str,
) -> ConditionStatus {
    let mut status = object.status.clone();
    for kind in [
        BAD_SERVICE_SELECTOR,
        BAD_NODE_SELECTOR,
        BAD_INTERFACE_REGEX,
        INVALID_POLICY,
    ] {
        let condition = match (errors.get(kind), Condition::find(&status.conditions, kind)) {
            (Some(message), _) => Condition::new(kind, "True", "error", message),
            (None, Some(_)) => Condition::new(kind, "False", "error", ""),
            (None, None) => continue,
        };
        condition.set(&mut status.conditions, &object.metadata, now);
    }
    status
}

/// Publishes the policies and writes their conditions. An invalid policy keeps its last valid form.
pub(super) async fn watch(api: Api, published: watch::Sender<Option<Vec<Policy>>>) {
    let mut store: Store<CiliumL2AnnouncementPolicy> =
        api.watch(WatchSpec::all(&L2_ANNOUNCEMENT_POLICIES));
    store.listed().await;
    let mut writer = StatusWriter::new(&api);
    let mut by_uid: BTreeMap<String, Policy> = BTreeMap::new();
    loop {
        let mut earlier = std::mem::take(&mut by_uid);
        for object in store.objects().values() {
            let Metadata { name, uid, .. } = &object.metadata;
            let (policy, errors) = match Policy::new(&object.spec) {
                Ok(policy) => (Some(policy), PolicyErrors::new()),
                Err(errors) => (earlier.remove(uid), errors),
            };
            by_uid.extend(policy.map(|policy| (uid.clone(), policy)));
            let status = status(object, &errors, &now());
            if status == object.status {
                continue;
            }
            for error in errors.values() {
                tracing::warn!(
                    policy = name,
                    error,
                    "invalid policy, keeping its last valid state"
                );
            }
            // Agents of different versions may word a message differently, and must not overwrite each other forever.
            let summary = |status: &ConditionStatus| {
                let conditions = status.conditions.iter();
                Vec::from_iter(conditions.map(|it| (it.status.clone(), it.observed_generation)))
            };
            if summary(&status) != summary(&object.status) {
                writer.push(&L2_ANNOUNCEMENT_POLICIES, &object.metadata, json!(status));
            }
        }
        published.send_replace(Some(by_uid.values().cloned().collect()));
        writer.flush().await;
        tokio::select! {
            _ = store.changed() => {}
            () = writer.retry() => {}
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::from_value;

    use super::*;

    #[test]
    fn each_error_has_its_condition_until_it_is_fixed() {
        let selector = json!({"matchExpressions": [{"key": "a", "operator": "In"}]});
        for (spec, kind, field) in [
            (
                json!({"serviceSelector": selector}),
                BAD_SERVICE_SELECTOR,
                "spec.serviceSelector:",
            ),
            (
                json!({"nodeSelector": selector}),
                BAD_NODE_SELECTOR,
                "spec.nodeSelector:",
            ),
            (
                json!({"interfaces": [r"^eth\d+", "("]}),
                BAD_INTERFACE_REGEX,
                "spec.interfaces[1]:",
            ),
            (
                json!({"loadBalancerIps": true}),
                INVALID_POLICY,
                "spec.loadBalancerIps:",
            ),
        ] {
            let mut object: CiliumL2AnnouncementPolicy = from_value(json!({"spec": spec})).unwrap();
            object.status = status(&object, &Policy::new(&object.spec).unwrap_err(), "now");
            let [broken] = &object.status.conditions[..] else {
                panic!("{object:?}")
            };
            assert_eq!((&*broken.kind, &*broken.status), (kind, "True"));
            assert!(broken.message.starts_with(field), "{broken:?}");
            let fixed = status(&object, &PolicyErrors::new(), "later");
            assert_eq!(fixed.conditions[0].status, "False");
        }
    }
}
