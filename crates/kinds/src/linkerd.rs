// SPDX-License-Identifier: Apache-2.0
//! Linkerd's kinds and annotations. A kind whose name another API group also uses has the prefix `Linkerd`.

pub mod annotations;
mod policy;
mod ports;
mod profile;
mod workload;

pub use policy::*;
pub use ports::PortSet;
pub use profile::*;
pub use workload::*;

/// The API group of the policy kinds.
pub const POLICY_GROUP: &str = "policy.linkerd.io";
/// The Secret with the issuer's certificate and key, in Linkerd's namespace.
pub const ISSUER_SECRET: &str = "linkerd-identity-issuer";
/// The issuer's certificate in the scheme `linkerd.io/tls`. The scheme `kubernetes.io/tls` uses `tls.crt`.
pub const ISSUER_CERTIFICATE_KEY: &str = "crt.pem";
/// The issuer's private key in the scheme `linkerd.io/tls`. The scheme `kubernetes.io/tls` uses `tls.key`.
pub const ISSUER_PRIVATE_KEY: &str = "key.pem";
/// The ConfigMap with the trust anchors, in Linkerd's namespace.
pub const TRUST_ROOTS_CONFIG_MAP: &str = "linkerd-identity-trust-roots";
/// The key of the trust anchors in [`TRUST_ROOTS_CONFIG_MAP`].
pub const TRUST_ROOTS_KEY: &str = "ca-bundle.crt";

/// Declares a kind with its spec, and its status if it has one. Unknown fields of the spec become defects.
macro_rules! resource {
    ($(#[$doc:meta])* $name:ident, $spec:ty $(, $status:ty)?) => {
        $(#[$doc])*
        #[derive(Clone, Debug, Default, PartialEq, serde::Serialize, serde::Deserialize)]
        #[serde(default)]
        pub struct $name {
            pub metadata: $crate::kubernetes::ObjectMeta,
            pub spec: $spec,
            $(
                #[serde(skip_serializing_if = "Option::is_none")]
                pub status: Option<$status>,
            )?
            #[serde(rename = "x-defects", skip_serializing_if = "Vec::is_empty")]
            pub defects: Vec<$crate::defect::Defect>,
        }
    };
}

use resource;

/// The webhook configurations that `ambient migrate linkerd takeover` creates, and the control plane keeps current.
pub mod webhooks {
    pub const INJECTOR: &str = "culvert-linkerd-injector";
    pub const VALIDATOR: &str = "culvert-linkerd-validator";
    /// Linkerd's own. A takeover by hand points it at the control plane.
    pub const LINKERD_INJECTOR: &str = "linkerd-proxy-injector-webhook-config";

    pub const VALIDATE_PATH: &str = "/validate";
    /// Rejects every object with [`PROBE_ANSWER`].
    pub const PROBE_PATH: &str = "/probe";
    pub const PROBE_ANSWER: &str = "the webhook is reachable";
}
