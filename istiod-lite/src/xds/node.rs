// SPDX-License-Identifier: Apache-2.0
//! A client's self-reported xDS node metadata, and its verification against the token.

use ca::authenticate::Caller;
use model::index::Index;
use model::input::gateway_api::names::label_value;
use model::input::kubernetes::pod::PodPhase;
use model::{NamespacedName, wellknown};
use proto::ads;

/// A client's node metadata, unverified.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct NodeMetadata {
    /// `ztunnel~<ip>~<pod>.<namespace>~<domain>`.
    pub id: String,
    /// Its `NAMESPACE`.
    pub namespace: Option<String>,
    /// Its `SERVICE_ACCOUNT`.
    pub service_account: Option<String>,
    /// Its `NODE_NAME`: the Kubernetes node.
    pub node_name: Option<String>,
    /// The Gateway that it claims to be an instance of, from its labels.
    pub gateway: Option<String>,
    /// Its `CLUSTER_ID`.
    pub cluster_id: Option<String>,
    /// Its `ISTIO_VERSION`.
    pub istio_version: Option<String>,
    /// Its `CULVERT_VERSION`, which Istio's proxies do not send.
    pub culvert_version: Option<String>,
    /// Its `WASM_MODULE_SOURCE`.
    pub module_source: ModuleSource,
}

/// Who fetches the modules of a client's plugins.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum ModuleSource {
    #[default]
    Proxy,
    ControlPlane,
}

/// Why a client is not accepted as an instance of the Gateway that it names.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum GatewayClaimError {
    /// Its pod is not known yet.
    UnknownPod,
    /// Its pod belongs to another Gateway, or to none.
    Mismatch {
        /// The Gateway that it names.
        claimed: String,
    },
}

impl NodeMetadata {
    /// Parses a node. `None` if it has no id.
    pub fn from_proto(node: Option<&ads::Node>) -> Option<Self> {
        let node = node.filter(|node| !node.id.is_empty())?;
        let text = |key: &str| match &node.metadata.as_ref()?.fields.get(key)?.kind {
            Some(prost_types::value::Kind::StringValue(text)) if !text.is_empty() => {
                Some(text.clone())
            }
            _ => None,
        };
        Some(Self {
            id: node.id.clone(),
            namespace: text("NAMESPACE"),
            service_account: text("SERVICE_ACCOUNT"),
            node_name: text("NODE_NAME"),
            gateway: label(node, wellknown::GATEWAY_NAME),
            cluster_id: text("CLUSTER_ID"),
            istio_version: text("ISTIO_VERSION"),
            culvert_version: text("CULVERT_VERSION"),
            module_source: match text(proto::SERVED_MODULES.0) {
                Some(value) if value == proto::SERVED_MODULES.1 => ModuleSource::ControlPlane,
                _ => ModuleSource::Proxy,
            },
        })
    }

    /// All of its texts.
    pub(super) fn texts(&self) -> impl Iterator<Item = &String> {
        let optional = [
            &self.namespace,
            &self.service_account,
            &self.node_name,
            &self.gateway,
            &self.cluster_id,
            &self.istio_version,
            &self.culvert_version,
        ];
        optional.into_iter().flatten().chain([&self.id])
    }

    /// The first part of the id: `ztunnel`, `waypoint`, `sidecar` or `router`.
    pub fn proxy_type(&self) -> &str {
        self.id.split('~').next().unwrap_or_default()
    }

    /// `<pod>.<namespace>`, as istioctl names a proxy.
    pub fn proxy_id(&self) -> &str {
        self.id.split('~').nth(2).unwrap_or(&self.id)
    }

    /// Whether the client names a Gateway, or is an ingress gateway that is deployed without one.
    pub fn claims_gateway(&self) -> bool {
        self.gateway.is_some() || self.proxy_type() == "router"
    }

    /// The waypoint or ingress gateway whose resources the client receives, if it claims one. The claim is verified
    /// against the caller's pod.
    ///
    /// # Errors
    /// The pod is unknown, or is not an instance of that Gateway.
    pub fn waypoint(
        &self,
        caller: &Caller,
        pods: &impl GatewayLookup,
    ) -> Result<Option<NamespacedName>, GatewayClaimError> {
        if !self.claims_gateway() {
            return Ok(None);
        }
        let namespace = &caller.namespace;
        // A machine is never a gateway, so it gets no keys and no pull secrets.
        let pod = caller.pod().ok_or_else(|| GatewayClaimError::Mismatch {
            claimed: self.gateway.clone().unwrap_or_default(),
        })?;
        let label = pods.gateway_of(namespace, &pod.name, &pod.uid);
        let label = label.ok_or(GatewayClaimError::UnknownPod)?;
        let Some(claimed) = &self.gateway else {
            // An east-west gateway is a `router` too. It needs only the resources that all clients get.
            if label.is_some() {
                return Ok(None);
            }
            let gateway = pods.workload_gateway(namespace, &pod.name);
            let claimed = String::new();
            return gateway
                .map(Some)
                .ok_or(GatewayClaimError::Mismatch { claimed });
        };
        match label {
            Some(label) if label == label_value(claimed) => Ok(Some(NamespacedName::new(
                namespace.as_str(),
                claimed.as_str(),
            ))),
            _ => Err(GatewayClaimError::Mismatch {
                claimed: claimed.clone(),
            }),
        }
    }

    /// Checks the metadata against the token. The trust domain is not compared.
    ///
    /// # Errors
    /// A message that names the field that differs.
    pub fn verify(&self, caller: &Caller) -> Result<(), String> {
        let checks = [
            ("NAMESPACE", &self.namespace, &caller.namespace),
            (
                "SERVICE_ACCOUNT",
                &self.service_account,
                &caller.service_account,
            ),
        ];
        for (field, claimed, verified) in checks {
            if let Some(claimed) = claimed.as_ref().filter(|claimed| *claimed != verified) {
                return Err(format!(
                    "metadata {field} is {claimed:?}, the token is for {verified:?}"
                ));
            }
        }
        Ok(())
    }
}

/// Looks up the Gateway that a pod is an instance of.
pub trait GatewayLookup {
    /// The name of the pod's Gateway, in the pod's namespace. `Some(None)` if it has no Gateway, `None` if the pod is
    /// unknown.
    fn gateway_of(&self, namespace: &str, name: &str, uid: &str) -> Option<Option<&str>>;

    /// The gateway of a pod that runs in gateway mode without a Gateway.
    fn workload_gateway(&self, namespace: &str, name: &str) -> Option<NamespacedName>;
}

impl GatewayLookup for Index {
    fn workload_gateway(&self, namespace: &str, name: &str) -> Option<NamespacedName> {
        Self::workload_gateway(self, namespace, name)
    }

    fn gateway_of(&self, namespace: &str, name: &str, uid: &str) -> Option<Option<&str>> {
        let pod = self.pod(namespace, name)?;
        let is_active = pod.uid == uid && pod.phase == PodPhase::Active;
        is_active.then(|| pod.labels.get(wellknown::GATEWAY_NAME).map(String::as_str))
    }
}

/// A label from the `LABELS` metadata.
fn label(node: &ads::Node, key: &str) -> Option<String> {
    use prost_types::value::Kind;
    let labels = node.metadata.as_ref()?.fields.get("LABELS")?;
    let Some(Kind::StructValue(labels)) = &labels.kind else {
        return None;
    };
    match &labels.fields.get(key)?.kind {
        Some(Kind::StringValue(text)) if !text.is_empty() => Some(text.clone()),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use ca::authenticate::{BoundPod, CallerWorkload};

    #[test]
    fn node_metadata_must_match_the_token() {
        let caller = Caller {
            namespace: "istio-system".into(),
            service_account: "ztunnel".into(),
            workload: CallerWorkload::Pod(BoundPod {
                name: "z".into(),
                uid: "u".into(),
            }),
            node: None,
        };
        let node = |namespace: Option<&str>, account: Option<&str>| NodeMetadata {
            id: "ztunnel~1.1.1.1~z.istio-system~istio-system.svc.cluster.local".into(),
            namespace: namespace.map(Into::into),
            service_account: account.map(Into::into),
            ..NodeMetadata::default()
        };
        assert_eq!(
            node(Some("istio-system"), Some("ztunnel")).verify(&caller),
            Ok(())
        );
        assert_eq!(node(None, None).verify(&caller), Ok(()));
        assert!(
            node(Some("default"), None)
                .verify(&caller)
                .is_err_and(|e| e.contains("NAMESPACE"))
        );
        assert!(
            node(None, Some("web"))
                .verify(&caller)
                .is_err_and(|e| e.contains("SERVICE_ACCOUNT"))
        );
    }

    struct OnePod;

    impl GatewayLookup for OnePod {
        fn workload_gateway(&self, _: &str, _: &str) -> Option<NamespacedName> {
            None
        }

        fn gateway_of(&self, namespace: &str, name: &str, uid: &str) -> Option<Option<&str>> {
            (namespace == "shop" && name == "w" && uid == "u").then_some(Some("gate"))
        }
    }

    #[test]
    fn a_machine_is_never_a_gateway() {
        let machine = Caller {
            namespace: "shop".into(),
            service_account: "gate".into(),
            workload: CallerWorkload::Machine { entry: "w".into() },
            node: None,
        };
        for (id, gateway) in [("waypoint~", Some("gate")), ("router~", None)] {
            let node = NodeMetadata {
                id: id.into(),
                gateway: gateway.map(Into::into),
                ..NodeMetadata::default()
            };
            let claim = node.waypoint(&machine, &OnePod);
            assert!(
                matches!(claim, Err(GatewayClaimError::Mismatch { .. })),
                "{claim:?}"
            );
        }
    }

    #[test]
    fn a_waypoint_is_the_one_that_its_pod_is_an_instance_of() {
        let resolve = |gateway: Option<&str>, namespace: &str, uid: &str| {
            let node = NodeMetadata {
                id: "waypoint~1.1.1.1~w.shop~shop.svc.cluster.local".into(),
                gateway: gateway.map(Into::into),
                ..NodeMetadata::default()
            };
            let caller = Caller {
                namespace: namespace.into(),
                service_account: "gate".into(),
                workload: CallerWorkload::Pod(BoundPod {
                    name: "w".into(),
                    uid: uid.into(),
                }),
                node: None,
            };
            node.waypoint(&caller, &OnePod)
        };
        let own = NamespacedName::new("shop", "gate");
        assert_eq!(resolve(Some("gate"), "shop", "u"), Ok(Some(own)));
        assert_eq!(resolve(None, "shop", "u"), Ok(None));
        let mismatch = GatewayClaimError::Mismatch {
            claimed: "other".into(),
        };
        assert_eq!(resolve(Some("other"), "shop", "u"), Err(mismatch));
        for (namespace, uid) in [("shop", "v"), ("bank", "u")] {
            assert_eq!(
                resolve(Some("gate"), namespace, uid),
                Err(GatewayClaimError::UnknownPod)
            );
        }
    }
}
