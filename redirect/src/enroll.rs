// SPDX-License-Identifier: Apache-2.0
//! Decides whether a pod is enrolled in the mesh, and gives the reason if not. No I/O.
//!
//! By default the label `istio.io/dataplane-mode` on the pod or its namespace decides. Other selectors can be
//! configured in Istio's format. Linkerd's `linkerd.io/inject` can enrol pods too.

use std::collections::BTreeMap;

use cluster::kinds::labels::{Requirement, Selector};
use cluster::kinds::linkerd::annotations::{INJECT, requests_mesh};
use serde::{Deserialize, Serialize};

const MODE_LABEL: &str = "istio.io/dataplane-mode";
const SIDECAR_ANNOTATION: &str = "sidecar.istio.io/status";
/// `http`: the pod terminates HBONE itself.
const TUNNEL_LABEL: &str = "networking.istio.io/tunnel";

pub(crate) type Labels = BTreeMap<String, String>;

/// The pod and namespace metadata that decide enrolment.
#[derive(Debug, Clone, Copy)]
pub(crate) struct EnrolmentInput<'a> {
    pub namespace: &'a str,
    pub namespace_labels: &'a Labels,
    pub labels: &'a Labels,
    pub annotations: &'a Labels,
    pub network: PodNetwork,
    pub has_linkerd_sidecar: bool,
    /// The namespace's `linkerd.io/inject`.
    pub namespace_inject: Option<&'a str>,
}

/// Which network namespace a pod uses.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum PodNetwork {
    Isolated,
    Host,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Enrolment {
    Enrolled,
    Excluded(ExclusionReason),
}

/// Why a pod is not in the mesh.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub(crate) enum ExclusionReason {
    #[error("it uses the host's network")]
    HostNetwork,
    #[error("it has a sidecar")]
    Sidecar,
    /// Peers send HBONE to such a pod in any case, and only one process in it can listen on the HBONE port.
    #[error("its label {TUNNEL_LABEL} indicates that it terminates HBONE itself")]
    TerminatesHbone,
    #[error("its namespace is excluded")]
    ExcludedNamespace,
    #[error("its label {MODE_LABEL} is none")]
    OptedOut,
    #[error("neither it nor its namespace is selected")]
    NotSelected,
}

/// Which pods are in the mesh.
#[derive(Debug, Clone, PartialEq)]
pub(crate) struct EnrolmentSettings {
    pub selectors: Vec<EnablementSelector>,
    pub excluded_namespaces: Vec<String>,
    pub linkerd: LinkerdAnnotations,
}

/// Which of Linkerd's annotations apply.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum LinkerdAnnotations {
    None,
    Skip,
    SkipAndInject,
}

impl Default for EnrolmentSettings {
    fn default() -> Self {
        let ambient = Selector::from_iter([Requirement::equals(MODE_LABEL, "ambient")]);
        let not_opted_out = Selector::from_iter([Requirement::differs(MODE_LABEL, "none")]);

        Self {
            selectors: vec![
                EnablementSelector {
                    pod_selector: ambient.clone(),
                    namespace_selector: Selector::default(),
                },
                EnablementSelector {
                    pod_selector: not_opted_out,
                    namespace_selector: ambient,
                },
            ],
            excluded_namespaces: vec!["kube-system".into()],
            linkerd: LinkerdAnnotations::None,
        }
    }
}

/// Both parts must match; an empty part matches everything.
#[derive(Debug, Clone, Default, PartialEq, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub(crate) struct EnablementSelector {
    pub pod_selector: Selector,
    pub namespace_selector: Selector,
}

/// Parses the value of `AMBIENT_ENABLEMENT_SELECTOR`.
pub(crate) fn parse_selectors(yaml: &str) -> Result<Vec<EnablementSelector>, String> {
    serde_saphyr::from_str(yaml).map_err(|cause| cause.to_string())
}

/// Hard exclusions first: no label overrides them.
pub(crate) fn enrolment(input: EnrolmentInput<'_>, settings: &EnrolmentSettings) -> Enrolment {
    let exclude = Enrolment::Excluded;
    if input.network == PodNetwork::Host {
        return exclude(ExclusionReason::HostNetwork);
    }
    if input.has_linkerd_sidecar || input.annotations.contains_key(SIDECAR_ANNOTATION) {
        return exclude(ExclusionReason::Sidecar);
    }
    if input.labels.get(TUNNEL_LABEL).map(String::as_str) == Some("http") {
        return exclude(ExclusionReason::TerminatesHbone);
    }
    if settings
        .excluded_namespaces
        .iter()
        .any(|excluded| excluded == input.namespace)
    {
        return exclude(ExclusionReason::ExcludedNamespace);
    }
    let selected = settings.selectors.iter().any(|selector| {
        selector.pod_selector.matches(input.labels)
            && selector.namespace_selector.matches(input.namespace_labels)
    });
    match (selected, input.labels.get(MODE_LABEL).map(String::as_str)) {
        (true, _) => Enrolment::Enrolled,
        (false, Some("none")) => exclude(ExclusionReason::OptedOut),
        (false, _)
            if settings.linkerd == LinkerdAnnotations::SkipAndInject && is_injected(input) =>
        {
            Enrolment::Enrolled
        }
        (false, _) => exclude(ExclusionReason::NotSelected),
    }
}

/// Whether `linkerd.io/inject` asks for the pod to be in the mesh. The namespace's label wins over it.
fn is_injected(input: EnrolmentInput<'_>) -> bool {
    let own = input.annotations.get(INJECT).map(String::as_str);
    input
        .namespace_labels
        .get(MODE_LABEL)
        .is_none_or(|mode| mode != "none")
        && requests_mesh(own, input.namespace_inject)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn labels(mode: Option<&str>) -> Labels {
        mode.map(|mode| (MODE_LABEL.to_owned(), mode.to_owned()))
            .into_iter()
            .collect()
    }

    fn check(namespace: Option<&str>, pod: Option<&str>, expected: Enrolment) {
        let (namespace_labels, pod_labels, annotations) =
            (labels(namespace), labels(pod), Labels::new());
        let input = EnrolmentInput {
            namespace: "shop",
            namespace_labels: &namespace_labels,
            labels: &pod_labels,
            annotations: &annotations,
            network: PodNetwork::Isolated,
            has_linkerd_sidecar: false,
            namespace_inject: None,
        };
        assert_eq!(
            enrolment(input, &EnrolmentSettings::default()),
            expected,
            "namespace {namespace:?}, pod {pod:?}"
        );
    }

    #[test]
    fn labels_of_pod_and_namespace_decide_by_the_truth_table() {
        check(Some("ambient"), None, Enrolment::Enrolled);
        check(Some("ambient"), Some("ambient"), Enrolment::Enrolled);
        check(
            Some("ambient"),
            Some("none"),
            Enrolment::Excluded(ExclusionReason::OptedOut),
        );
        check(Some("ambient"), Some("something-new"), Enrolment::Enrolled);
        check(None, Some("ambient"), Enrolment::Enrolled);
        check(Some("other"), Some("ambient"), Enrolment::Enrolled);
        check(
            None,
            None,
            Enrolment::Excluded(ExclusionReason::NotSelected),
        );
        check(
            Some("other"),
            None,
            Enrolment::Excluded(ExclusionReason::NotSelected),
        );
        check(
            None,
            Some("none"),
            Enrolment::Excluded(ExclusionReason::OptedOut),
        );
    }

    #[test]
    fn inject_annotation_enrols_only_if_enabled_and_after_labels_and_sidecars() {
        let (on, off, odd) = (Some("enabled"), Some("disabled"), Some("yes"));
        let (ambient, none) = (Some("ambient"), Some("none"));
        // The annotations and labels of the namespace and the pod; then the result without and with the setting.
        for (inject, modes, expected) in [
            ([None, None], [None, None], [false, false]),
            ([on, None], [None, None], [false, true]),
            ([Some("ingress"), Some("")], [None, None], [false, true]),
            ([off, on], [None, None], [false, true]),
            ([on, off], [None, None], [false, false]),
            ([off, None], [None, None], [false, false]),
            ([on, odd], [None, None], [false, false]),
            ([odd, on], [None, None], [false, false]),
            ([on, on], [None, none], [false, false]),
            ([on, on], [none, None], [false, false]),
            ([off, off], [ambient, None], [true, true]),
        ] {
            let annotations = inject[1].map(|value| (INJECT.to_owned(), value.to_owned()));
            let mut input = EnrolmentInput {
                namespace: "shop",
                namespace_labels: &labels(modes[0]),
                labels: &labels(modes[1]),
                annotations: &annotations.into_iter().collect(),
                network: PodNetwork::Isolated,
                has_linkerd_sidecar: false,
                namespace_inject: inject[0],
            };
            let settings = [LinkerdAnnotations::Skip, LinkerdAnnotations::SkipAndInject];
            let settings = settings.map(|linkerd| EnrolmentSettings {
                linkerd,
                ..EnrolmentSettings::default()
            });
            let enrolled = settings
                .each_ref()
                .map(|settings| enrolment(input, settings) == Enrolment::Enrolled);
            assert_eq!(enrolled, expected, "{inject:?}, {modes:?}");
            input.has_linkerd_sidecar = true;
            assert_eq!(
                enrolment(input, &settings[1]),
                Enrolment::Excluded(ExclusionReason::Sidecar)
            );
        }
    }

    #[test]
    fn hard_exclusions_win_over_labels() {
        let ambient = labels(Some("ambient"));
        let none = Labels::new();
        let sidecar: Labels = [(SIDECAR_ANNOTATION.to_owned(), String::new())].into();
        for (namespace, annotations, network, reason) in [
            (
                "shop",
                &none,
                PodNetwork::Host,
                ExclusionReason::HostNetwork,
            ),
            (
                "shop",
                &sidecar,
                PodNetwork::Isolated,
                ExclusionReason::Sidecar,
            ),
            (
                "kube-system",
                &none,
                PodNetwork::Isolated,
                ExclusionReason::ExcludedNamespace,
            ),
        ] {
            let input = EnrolmentInput {
                namespace,
                namespace_labels: &ambient,
                labels: &ambient,
                annotations,
                network,
                has_linkerd_sidecar: false,
                namespace_inject: None,
            };
            assert_eq!(
                enrolment(input, &EnrolmentSettings::default()),
                Enrolment::Excluded(reason)
            );
        }
    }

    #[test]
    fn pod_that_terminates_hbone_is_excluded_despite_ambient_labels() {
        let check = |tunnel: &str, expected| {
            let ambient = labels(Some("ambient"));
            let mut labels = ambient.clone();
            labels.insert(TUNNEL_LABEL.into(), tunnel.into());
            let input = EnrolmentInput {
                namespace: "shop",
                namespace_labels: &ambient,
                labels: &labels,
                annotations: &Labels::new(),
                network: PodNetwork::Isolated,
                has_linkerd_sidecar: false,
                namespace_inject: None,
            };
            assert_eq!(enrolment(input, &EnrolmentSettings::default()), expected);
        };
        check(
            "http",
            Enrolment::Excluded(ExclusionReason::TerminatesHbone),
        );
        check("other", Enrolment::Enrolled);
    }

    #[test]
    fn configured_selectors_replace_the_label() {
        let selector: EnablementSelector = serde_json::from_str(
            r#"{"podSelector": {"matchLabels": {"mesh": "yes"}, "matchExpressions": [
                {"key": "legacy", "operator": "DoesNotExist"}, {"key": "app", "operator": "Exists"}]}}"#,
        )
        .unwrap();
        let pod = |pairs: &[(&str, &str)]| -> Labels {
            pairs
                .iter()
                .map(|&(key, value)| (key.to_owned(), value.to_owned()))
                .collect()
        };
        assert!(
            selector
                .pod_selector
                .matches(&pod(&[("mesh", "yes"), ("app", "a")]))
        );
        assert!(!selector.pod_selector.matches(&pod(&[("mesh", "yes")])));
        assert!(!selector.pod_selector.matches(&pod(&[
            ("mesh", "yes"),
            ("app", "a"),
            ("legacy", "")
        ])));
        assert!(
            !selector
                .pod_selector
                .matches(&pod(&[("mesh", "no"), ("app", "a")]))
        );
        assert!(selector.namespace_selector.matches(&Labels::new()));
    }
}
