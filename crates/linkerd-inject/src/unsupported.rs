// SPDX-License-Identifier: Apache-2.0
//! The values of a Linkerd installation that change what it does, and that Culvert does not follow.
//!
//! All keys that are neither read nor listed here only shape the pods of Linkerd's own control plane.

use serde_json::{Value, json};

use crate::values::{CLOCK_SKEW, LIFETIME, Values};

/// The sections that configure sidecars, each with the keys that injection reads or that only Linkerd's own pods use.
#[rustfmt::skip]
const KNOWN_KEYS: [(&str, &[&str]); 2] = [
    ("proxy", &[
        "accessLog", "additionalEnv", "await", "capabilities", "component", "control", "cores", "defaultInboundPolicy",
        "disableInboundProtocolDetectTimeout", "disableOutboundProtocolDetectTimeout", "enableExternalProfiles",
        "enableShutdownEndpoint", "experimentalEnv", "gid", "image", "inbound", "inboundConnectTimeout",
        "inboundDiscoveryCacheUnusedTimeout", "isGateway", "isIngress", "livenessProbe", "logFormat", "logHTTPHeaders", "logLevel",
        "metrics", "nativeSidecar", "opaquePorts", "outbound", "outboundConnectTimeout", "outboundDiscoveryCacheUnusedTimeout",
        "outboundTransportMode", "podInboundPorts", "ports", "readinessProbe", "requireIdentityOnInboundPorts",
        "requireTLSOnInboundPorts", "resources", "runtime", "securityContext", "shutdownGracePeriod", "startupProbe", "tracing",
        "uid", "waitBeforeExitSeconds",
    ]),
    ("proxyInit", &[
        "closeWaitTimeoutSecs", "ignoreInboundPorts", "ignoreOutboundPorts", "image", "iptablesMode", "kubeAPIServerPorts",
        "lacksIPv6", "logFormat", "logLevel", "privileged", "resources", "runAsGroup", "runAsRoot", "runAsUser", "skipSubnets",
        "xtMountPath",
    ]),
];

impl Values {
    /// A message for each value that is set and has no effect.
    pub fn unsupported(&self) -> Vec<String> {
        let mut paths = Vec::new();
        for (section, known) in KNOWN_KEYS {
            let keys = self
                .get(section)
                .as_object()
                .into_iter()
                .flat_map(|map| map.keys());
            paths.extend(
                keys.filter(|key| !known.contains(&key.as_str()))
                    .map(|key| format!("{section}.{key}")),
            );
        }
        for controller in [
            "destinationController",
            "identity",
            "policyController",
            "proxyInjector",
        ] {
            let extras = [
                "additionalArgs",
                "experimentalArgs",
                "additionalEnv",
                "experimentalEnv",
            ];
            paths.extend(extras.map(|key| format!("{controller}.{key}")));
        }
        paths.retain(|path| self.is_set(path));

        let keep_alive =
            json!({"interval": {"seconds": 10}, "timeout": {"seconds": 3}, "while_idle": true});
        let only_defaults = [
            ("enableH2Upgrade", json!(true)),
            (
                "destinationController.meshedHttp2ClientProtobuf",
                json!({"keep_alive": keep_alive}),
            ),
            ("proxyInit.xtMountPath.mountPath", json!("/run")),
        ];
        let changed = only_defaults
            .iter()
            .filter(|(path, default)| ![&Value::Null, default].contains(&self.get(path)));
        paths.extend(changed.map(|(path, _)| (*path).to_owned()));

        let invalid = [LIFETIME, CLOCK_SKEW]
            .into_iter()
            .filter(|path| self.is_set(path) && self.duration(path).is_none());
        let invalid = invalid
            .map(|path| format!("{path} is not a positive duration such as 24h, and is ignored"));
        let unsupported = paths
            .iter()
            .map(|path| format!("{path} is not supported, and has no effect after the takeover"));
        unsupported.chain(invalid).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_values_that_would_change_behaviour_are_reported() {
        let paths = |yaml| {
            let messages = Values::parse(yaml).unwrap().unsupported();
            Vec::from_iter(
                messages
                    .iter()
                    .map(|message| message.split(' ').next().unwrap().to_owned()),
            )
        };
        assert_eq!(
            paths(
                "{enableH2Upgrade: true, controllerReplicas: 3, proxy: {saMountPath: null, uid: 7}}"
            ),
            [""; 0]
        );
        assert_eq!(
            paths(
                "{enableH2Upgrade: false, proxy: {later: 1}, policyController: {additionalArgs: [-x]},
                  identity: {issuer: {issuanceLifetime: 1 day}}}"
            ),
            ["proxy.later", "policyController.additionalArgs", "enableH2Upgrade", LIFETIME]
        );
    }
}
