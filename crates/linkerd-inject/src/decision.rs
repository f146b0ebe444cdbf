// SPDX-License-Identifier: Apache-2.0
//! Decides whether a pod gets a sidecar.

use std::fmt;

use kinds::linkerd::annotations::{INJECT, Inject};
use serde_json::Value;

use crate::pod::{annotation, containers, text};

pub(crate) const MODE_LABEL: &str = "istio.io/dataplane-mode";

/// Why an object gets no sidecar.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Skip {
    UnsupportedKind,
    NotEnabled,
    Disabled,
    InvalidOnPod,
    InvalidOnNamespace,
    HostNetwork,
    HasSidecar,
    Ambient,
}

impl Skip {
    /// The metric label. Linkerd's, where it has the reason.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::UnsupportedKind => "unsupported_resource",
            Self::NotEnabled => "injection_enable_annotation_absent",
            Self::Disabled => "injection_disable_annotation_present",
            Self::InvalidOnPod => "invalid_inject_annotation_at_workload",
            Self::InvalidOnNamespace => "invalid_inject_annotation_at_ns",
            Self::HostNetwork => "host_network_enabled",
            Self::HasSidecar => "sidecar_already_exists",
            Self::Ambient => "ambient_mode",
        }
    }

    /// Whether the pod stays outside the mesh although it was meant to join.
    pub fn is_unintended(self) -> bool {
        matches!(
            self,
            Self::InvalidOnPod | Self::InvalidOnNamespace | Self::HostNetwork
        )
    }
}

impl fmt::Display for Skip {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::UnsupportedKind => "it has no pod template",
            Self::NotEnabled => "linkerd.io/inject is not enabled on the pod or its namespace",
            Self::Disabled => "linkerd.io/inject is disabled on the pod",
            Self::InvalidOnPod => {
                "linkerd.io/inject on the pod is not enabled, ingress or disabled"
            }
            Self::InvalidOnNamespace => {
                "linkerd.io/inject on the namespace is not enabled, ingress or disabled"
            }
            Self::HostNetwork => "the pod uses the host's network",
            Self::HasSidecar => "the pod already has a sidecar",
            Self::Ambient => "the pod is in ambient mode",
        })
    }
}

/// Linkerd's precedence: the pod's annotation wins, and an invalid value at either level turns injection off.
pub(crate) fn requested(pod: &Value, namespace: &Value) -> Result<(), Skip> {
    match [namespace, pod].map(|object| Inject::parse(annotation(object, INJECT))) {
        [None, _] => Err(Skip::InvalidOnNamespace),
        [_, None] => Err(Skip::InvalidOnPod),
        [_, Some(Inject::Disabled)] => Err(Skip::Disabled),
        [Some(Inject::Unset | Inject::Disabled), Some(Inject::Unset)] => Err(Skip::NotEnabled),
        _ => Ok(()),
    }
}

/// The pod's label `istio.io/dataplane-mode`, or else its namespace's.
pub(crate) fn dataplane_mode<'a>(pod: &'a Value, namespace: &'a Value) -> &'a str {
    match text(&pod["metadata"]["labels"][MODE_LABEL]) {
        mode @ ("ambient" | "none") => mode,
        _ => text(&namespace["metadata"]["labels"][MODE_LABEL]),
    }
}

/// Whether the pod has a proxy or init container of Linkerd or Istio.
pub(crate) fn has_sidecar(pod: &Value) -> bool {
    const NAMES: [&str; 4] = ["linkerd-proxy", "linkerd-init", "istio-proxy", "istio-init"];
    const IMAGES: [&str; 4] = [
        "cr.l5d.io/linkerd/proxy:",
        "cr.l5d.io/linkerd/proxy-init:",
        "gcr.io/istio-release/proxyv2:",
        "gcr.io/istio-release/proxy_init:",
    ];
    containers(pod).any(|container| {
        NAMES.contains(&text(&container["name"]))
            || IMAGES
                .iter()
                .any(|image| text(&container["image"]).starts_with(image))
    })
}

/// What in the pod's spec rules out a sidecar.
pub(crate) fn obstacle(pod: &Value) -> Option<Skip> {
    let on_host = pod["spec"]["hostNetwork"] == true;
    (has_sidecar(pod).then_some(Skip::HasSidecar)).or(on_host.then_some(Skip::HostNetwork))
}
