// SPDX-License-Identifier: Apache-2.0
//! What an east-west Gateway must have before it is deployed. No I/O.

use super::plan::is_hbone;
use crate::object::label;
use crate::wellknown;

const TERMINATE_MODE: &str = "gateway.istio.io/tls-terminate-mode";

pub(super) const INVALID_LISTENER: &str = "an east-west gateway needs a listener with port 15008, protocol HBONE, TLS mode \
    Terminate, no certificateRefs and no option but gateway.istio.io/tls-terminate-mode: ISTIO_MUTUAL. Its other \
    listeners must have the protocol TLS and the mode Passthrough, and need the control plane's ingress support";

pub(super) fn is_supported(listener: &kinds::Listener) -> bool {
    is_hbone(listener)
        && listener.tls.as_ref().is_none_or(|tls| {
            let mut options = tls.options.iter();
            tls.mode.as_deref().is_none_or(|mode| mode == "Terminate")
                && tls.certificate_refs.is_empty()
                && options.all(|(name, value)| name == TERMINATE_MODE && value == "ISTIO_MUTUAL")
        })
}

/// The reason and message of the `Accepted` condition, if the Gateway could not serve `network`, the cluster's.
pub(super) fn rejection(gateway: &kinds::Gateway, network: &str) -> Option<(&'static str, String)> {
    if !gateway.spec.listeners.iter().any(is_supported) {
        return Some(("ListenersNotValid", INVALID_LISTENER.to_owned()));
    }
    let key = wellknown::NETWORK;
    let message = if network.is_empty() {
        format!("this cluster has no network: set the label {key} on the mesh's root namespace")
    } else if label(&gateway.metadata, key) != Some(network) {
        format!("metadata.labels[{key}]: must be {network:?}, this cluster's network")
    } else {
        return None;
    };
    Some(("Invalid", message))
}
