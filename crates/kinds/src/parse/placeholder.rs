// SPDX-License-Identifier: Apache-2.0
//! The placeholder of an object that cannot be read, and whose absence would allow more than the object does.

use super::names::key_of;
use super::{read, readable, repair, select_keys};
use crate::defect::{Defect, Loss};
use crate::linkerd::POLICY_GROUP;
use crate::object::Kind;
use crate::packed::PackedObject;
use crate::tree::{DecodeError, Node};

/// What the mesh would fail to enforce if the invalid text were dropped.
#[derive(Clone, Debug, PartialEq)]
pub enum SecurityImpact {
    /// No security resource is lost.
    None,
    /// A security resource is lost. This placeholder has its metadata and status, and [`Loss::Spec`]. Plugins, GatewayPolicies and
    /// the kinds of `policy.linkerd.io` count as such, as do objects with TLS origination, an ExternalAuth filter, a Server as parent or listeners that
    /// ask for client certificates. These also keep the readable fields of their spec.
    Policy(PackedObject),
    /// The text may contain any security resource, in any namespace.
    Unknown,
}

impl SecurityImpact {
    pub(super) fn assess(node: &Node<'_>, kind: Kind, failure: &DecodeError) -> Self {
        let is_server_route = readable::is_server_route(node, kind);
        let has_security_settings = node.field("spec").is_some_and(|spec| match kind {
            Kind::BackendTLSPolicy => true,
            Kind::DestinationRule | Kind::IstioGateway | Kind::ListenerSet => {
                readable::has_key(spec, "tls")
            }
            Kind::HTTPRoute => is_server_route || readable::has_key(spec, "externalAuth"),
            Kind::GRPCRoute => is_server_route,
            _ => false,
        });

        // The parser does not know whether Linkerd support is enabled, so Linkerd's kinds never block other objects.
        let unidentified = match kind {
            _ if kind.group() == POLICY_GROUP || has_security_settings => Self::None,
            Kind::NetworkPolicy | Kind::CiliumNetworkPolicy => Self::None,
            _ if kind.restricts_access() => Self::Unknown,
            _ => return Self::None,
        };
        let Ok(key) = key_of(node, kind) else {
            let needs_placeholder = is_server_route
                || matches!(
                    kind,
                    Kind::LinkerdServer | Kind::NetworkPolicy | Kind::CiliumNetworkPolicy
                );
            return match readable::with_valid_name(node) {
                Some(named) if needs_placeholder && key_of(&named, kind).is_ok() => {
                    Self::assess(&named, kind, failure)
                }
                _ => unidentified,
            };
        };

        let mut rest = select_keys(node, &repair::SECTIONS);
        let mut dropped = Vec::new();
        let mut listeners = None;
        if kind.is_plugin()
            || kind.is_linkerd()
            || kind == Kind::GatewayPolicy
            || has_security_settings
        {
            rest = select_keys(node, &["metadata", "spec", "status"]);
            match kind {
                Kind::HTTPRoute | Kind::BackendTLSPolicy => readable::keep_scope(&mut rest),
                Kind::IstioGateway | Kind::ListenerSet => {
                    listeners = readable::take_listeners(&mut rest)
                }
                _ if is_server_route => readable::keep_scope(&mut rest),
                _ => {}
            }
            let decodes = |part: Node<'_>| read(&part, &key).is_ok();
            readable::drop_unreadable(&mut rest, "", &decodes, &mut dropped);
        }
        let Ok((mut placeholder, _)) = read(&rest, &key) else {
            return unidentified;
        };

        if let Some(defects) = placeholder.defects_mut() {
            let lost = |field, reason: &str| Defect {
                field,
                reason: reason.to_owned(),
                loss: Loss::Spec,
            };
            let failed = failure.field().unwrap_or_else(|| "spec".to_owned());
            dropped.retain(|field| *field != failed);
            defects.push(lost(failed, &failure.reason));
            defects.extend(
                dropped
                    .into_iter()
                    .map(|field| lost(field, "cannot be read")),
            );
            defects.extend(listeners);
        }
        Self::Policy(PackedObject::new(&placeholder))
    }
}
