// SPDX-License-Identifier: Apache-2.0
//! Reports the pods whose SYNs are not held, although they have not opted out. No I/O.

use std::collections::BTreeMap;

use admin_api::ztunnel::{PodInfo, PodState, State};

use super::{Finding, Level};
use crate::kubernetes::Object;

pub(super) const LABEL: &str = "culvert.io/hold-syn";

/// The namespaces and pods that have the label.
pub(super) struct Labelled {
    pub namespaces: Vec<Object>,
    pub pods: Vec<Object>,
}

impl Labelled {
    fn holds(&self, pod: &PodInfo) -> bool {
        let chosen = |objects: &[Object], namespace: &str, name: &str| {
            let mut all = objects.iter().map(|object| &object.metadata);
            let found = all.find(|found| found.namespace == namespace && found.name == name)?;
            match found.labels.get(LABEL)?.as_str()? {
                "enabled" => Some(true),
                "disabled" => Some(false),
                _ => None,
            }
        };
        chosen(&self.pods, &pod.namespace, &pod.name)
            .or_else(|| chosen(&self.namespaces, "", &pod.namespace))
            .unwrap_or(true)
    }
}

/// One warning for each reason. Traffic still flows, so none is a failure. Without `labelled`, only ztunnel's own reasons count.
pub(super) fn check(ztunnel: &str, state: &State, labelled: Option<&Labelled>) -> Vec<Finding> {
    let mut by_reason = BTreeMap::<&str, Vec<&PodInfo>>::new();
    // ztunnel's own pod is not captured.
    let is_captured = |pod: &&admin_api::ztunnel::Pod| {
        pod.state == PodState::Up && !ztunnel.contains(&format!("({})", pod.info.name))
    };
    for pod in state.workload_state.values().filter(is_captured) {
        let reason = match &pod.hold_syn {
            Some(hold) => hold.error.as_deref(),
            None => labelled
                .is_some_and(|labelled| labelled.holds(&pod.info))
                .then_some("this node's ztunnel or node agent is Istio's"),
        };
        if let Some(reason) = reason {
            by_reason.entry(reason).or_default().push(&pod.info);
        }
    }

    let findings = by_reason.into_iter().map(|(reason, pods)| {
        let message = format!(
            "does not hold the SYNs of {} pods, such as {}/{}, so their connect() succeeds for a dead server: {reason}",
            pods.len(),
            pods[0].namespace,
            pods[0].name
        );
        Finding::new(&format!("ztunnel {ztunnel}"), Level::Warning, message)
    });
    findings.collect()
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, from_value, json};

    use super::*;

    fn warnings(hold_syn: &Value, labels: Option<&Labelled>) -> Vec<String> {
        let pod = json!({"state": "Up", "info": {"namespace": "shop", "name": "web"}, "holdSyn": hold_syn});
        let state = from_value(json!({"workloadState": {"uid": pod}})).unwrap();
        let findings = check("a (ztunnel-a)", &state, labels).into_iter();
        findings.map(|finding| finding.message).collect()
    }

    fn labelled(namespace: &str, name: &str, value: &str) -> Vec<Object> {
        from_value(
            json!([{"metadata": {"namespace": namespace, "name": name, "labels": {LABEL: value}}}]),
        )
        .unwrap()
    }

    #[test]
    fn a_pod_that_is_not_held_is_a_warning_unless_it_opts_out() {
        let mut labels = Labelled {
            namespaces: Vec::new(),
            pods: Vec::new(),
        };
        assert!(warnings(&json!({}), Some(&labels)).is_empty());
        assert!(warnings(&Value::Null, Some(&labels))[0].contains("is Istio's"));

        labels.namespaces = labelled("", "shop", "disabled");
        assert!(warnings(&Value::Null, Some(&labels)).is_empty());

        labels.pods = labelled("shop", "web", "enabled");
        assert_eq!(warnings(&Value::Null, Some(&labels)).len(), 1);
    }

    #[test]
    fn ztunnels_own_reason_is_shown() {
        let failed = json!({"error": "the kernel lacks the module nft_queue"});
        assert!(warnings(&failed, None)[0].ends_with("the module nft_queue"));
    }
}
