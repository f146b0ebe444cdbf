// SPDX-License-Identifier: Apache-2.0
//! Reads from a Gateway's addresses and parameters how it is deployed. No I/O.

use std::net::IpAddr;

use kinds::{Kind, ObjectKey};

use super::class::Role;
use crate::object::namespace_of;

/// How a Gateway is deployed.
pub(super) enum DeployMode {
    /// The controller creates all its objects.
    Managed,
    /// Manual deployment: the user provides this Service.
    Manual(ObjectKey),
    /// Its addresses are not supported, for this reason.
    Unsupported(&'static str),
}

pub(super) fn deploy_mode(gateway: &kinds::Gateway, role: Role, domain: &str) -> DeployMode {
    let addresses = &gateway.spec.addresses[..];
    // An address without a value asks for any address of its type.
    let is_ip = |address: &kinds::GatewayAddress| {
        matches!(address.address_type.as_deref(), None | Some("IPAddress"))
            && (address.value.is_empty() || address.value.parse::<IpAddr>().is_ok())
    };
    let mut scopes = addresses.iter().flat_map(|address| &address.routability);
    match addresses {
        _ if scopes.any(|scope| !scope.is_empty()) => {
            DeployMode::Unsupported("routability is not supported")
        }
        [address] if address.address_type.as_deref() == Some("Hostname") => {
            let own_namespace = namespace_of(&gateway.metadata);
            let host = address
                .value
                .strip_suffix(domain)
                .and_then(|rest| rest.strip_suffix(".svc."));
            let host = host.unwrap_or(&address.value);
            let (name, namespace) = host.split_once('.').unwrap_or((host, own_namespace));
            if [name, namespace].iter().any(|part| !is_dns_label(part)) {
                return DeployMode::Unsupported("does not name a Service of this cluster");
            }
            DeployMode::Manual(ObjectKey::namespaced(Kind::Service, namespace, name))
        }
        [_, _, ..] if role != Role::Ingress => {
            DeployMode::Unsupported("only one address is supported")
        }
        _ if addresses.iter().all(is_ip) => DeployMode::Managed,
        _ => DeployMode::Unsupported("is neither an IP address nor the Hostname of a Service"),
    }
}

/// The IP addresses in `spec.addresses`.
pub(super) fn requested_ips(gateway: &kinds::Gateway) -> Vec<IpAddr> {
    let addresses = gateway.spec.addresses.iter();
    addresses
        .filter_map(|address| address.value.parse().ok())
        .collect()
}

/// Whether the text has the length and characters of a DNS label, which makes it safe in an API path.
fn is_dns_label(text: &str) -> bool {
    let is_allowed = |c: char| c.is_ascii_lowercase() || c.is_ascii_digit() || c == '-';
    (1..=63).contains(&text.len()) && text.chars().all(is_allowed)
}

/// The overlay ConfigMap that `parametersRef` references.
pub(super) fn parameters(gateway: &kinds::Gateway) -> Result<Option<ObjectKey>, String> {
    let reference = gateway.spec.infrastructure.as_ref();
    let Some(reference) =
        reference.and_then(|infrastructure| infrastructure.parameters_ref.as_ref())
    else {
        return Ok(None);
    };
    if !reference.group.is_empty() || reference.kind != "ConfigMap" {
        return Err(format!(
            "{} of group {:?} is not a ConfigMap",
            reference.kind, reference.group
        ));
    }
    if !reference.name.split('.').all(is_dns_label) {
        return Err(format!(
            "{:?} is not a valid ConfigMap name",
            reference.name
        ));
    }
    let namespace = namespace_of(&gateway.metadata);
    Ok(Some(ObjectKey::namespaced(
        Kind::ConfigMap,
        namespace,
        reference.name.as_str(),
    )))
}
