// SPDX-License-Identifier: Apache-2.0
//! Compares the pods that ask for held SYNs with those whose ztunnel holds them. No I/O.

use std::collections::BTreeMap;

use admin_api::ztunnel::{PodInfo, PodState, State};

use super::{Finding, Level};
use crate::kubernetes::Object;

pub(super) const LABEL: &str = "culvert.io/hold-syn";

/// Where the setting is made. The objects need only include those with the label.
#[derive(Default)]
pub(super) struct OptIns {
    pub is_default: bool,
    pub namespaces: Vec<Object>,
    pub pods: Vec<Object>,
}

impl OptIns {
    fn include(&self, pod: &PodInfo) -> bool {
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
            .unwrap_or(self.is_default)
    }
}

/// One warning for each reason. Traffic still flows, so none is a failure.
pub(super) fn check(ztunnel: &str, state: &State, opt_ins: &OptIns) -> Vec<Finding> {
    let mut by_reason = BTreeMap::<&str, Vec<&PodInfo>>::new();
    // ztunnel's own pod is not captured.
    let is_captured = |pod: &&admin_api::ztunnel::Pod| {
        pod.state == PodState::Up && !ztunnel.contains(&format!("({})", pod.info.name))
    };
    for pod in state.workload_state.values().filter(is_captured) {
        let reason = match &pod.hold_syn {
            Some(hold) => hold.error.as_deref(),
            None => opt_ins
                .include(&pod.info)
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

    fn warnings(hold_syn: &Value, opt_ins: &OptIns) -> Vec<String> {
        let pod = json!({"state": "Up", "info": {"namespace": "shop", "name": "web"}, "holdSyn": hold_syn});
        let state = from_value(json!({"workloadState": {"uid": pod}})).unwrap();
        let findings = check("a (ztunnel-a)", &state, opt_ins).into_iter();
        findings.map(|finding| finding.message).collect()
    }

    fn labelled(namespace: &str, name: &str, value: &str) -> Vec<Object> {
        from_value(
            json!([{"metadata": {"namespace": namespace, "name": name, "labels": {LABEL: value}}}]),
        )
        .unwrap()
    }

    #[test]
    fn a_pod_that_asks_and_is_not_held_is_a_warning() {
        let mut opt_ins = OptIns::default();
        assert!(warnings(&Value::Null, &opt_ins).is_empty());

        opt_ins.namespaces = labelled("", "shop", "enabled");
        assert!(warnings(&json!({}), &opt_ins).is_empty());
        assert!(warnings(&Value::Null, &opt_ins)[0].contains("is Istio's"));

        opt_ins.pods = labelled("shop", "web", "disabled");
        assert!(warnings(&Value::Null, &opt_ins).is_empty());
    }

    #[test]
    fn ztunnels_own_reason_is_shown() {
        let failed = json!({"error": "the kernel lacks the module nft_queue"});
        assert!(warnings(&failed, &OptIns::default())[0].ends_with("the module nft_queue"));
    }
}
