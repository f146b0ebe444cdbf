// SPDX-License-Identifier: Apache-2.0
//! What the keys of Cilium's configuration mean here, where they are not the name of a flag.

use super::Values;

pub(super) enum Class {
    /// Culvert behaves as the value says.
    Satisfied,
    /// It tunes a part of Cilium that has no counterpart, and does not decide where packets may go.
    Tuning,
    Unsupported,
}

/// The values that turn a feature off.
const OFF: [&str; 6] = ["false", "none", "disabled", "0", "0s", "0-0"];

const SATISFIED: [(&str, &str); 24] = [
    ("auto-create-cilium-node-resource", "true"),
    ("bgp-router-id-allocation-mode", "default"),
    ("cni-chaining-mode", "portmap"),
    ("datapath-mode", "veth"),
    ("enable-bandwidth-manager", "true"),
    ("enable-bgp-control-plane-status-report", "true"),
    ("enable-endpoint-routes", "true"),
    ("enable-external-ips", "true"),
    ("enable-health-check-nodeport", "true"),
    ("enable-host-legacy-routing", "true"),
    ("enable-host-port", "true"),
    ("enable-internal-traffic-policy", "true"),
    ("enable-metrics", "true"),
    ("enable-no-service-endpoints-routable", "true"),
    ("enable-policy", "default"),
    ("enable-runtime-device-detection", "true"),
    ("enable-sctp", "true"),
    ("enable-svc-source-range-check", "true"),
    ("k8s-require-ipv4-pod-cidr", "true"),
    ("k8s-require-ipv6-pod-cidr", "true"),
    ("service-no-backend-response", "reject"),
    ("synchronize-k8s-nodes", "true"),
    ("underlay-protocol", "ipv4"),
    ("update-ec2-adapter-limit-via-api", "true"),
];

/// The prefixes of the keys for eBPF, Envoy, Hubble, identities, and Cilium's own operation.
const TUNING: &str = "
    agent-health-port arping- bpf- cgroup-root cilium-endpoint-gc- cluster-id clustermesh- cni-exclusive cni-log-file controller-group-metrics
    datapath-plugins-state-dir debug-verbose dnsproxy- egress-gateway-reconciliation- enable-auto-protect-node-port-range enable-bpf-
    enable-drift-checker enable-dynamic-config enable-hubble enable-k8s-terminating-endpoint enable-l2-neigh-discovery
    enable-l7-proxy enable-non-default-deny-policies enable-policy-secrets-sync enable-tcx enable-xt-socket-fallback envoy- external-envoy-proxy
    health-check-icmp- http- hubble- identity- k8s-client- max-connected-clusters mesh-auth-enabled mesh-auth-gc- mesh-auth-queue- mesh-auth-rotated-
    metrics monitor- nat-map-stats- node-port-bind-protection operator- packetization-layer-pmtud-mode policy-default-local-cluster policy-secrets-
    preallocate-bpf-maps proxy- set-cilium-node-taints tofqdns- unmanaged-pod-watcher-
";

pub(super) fn classify(key: &str, value: &str) -> Class {
    if SATISFIED.contains(&(key, value)) {
        Class::Satisfied
    } else if OFF.contains(&value)
        || TUNING
            .split_whitespace()
            .any(|prefix| key.starts_with(prefix))
    {
        Class::Tuning
    } else {
        Class::Unsupported
    }
}

/// Rewrites the keys that have another name or syntax here, and drops the empty ones.
pub(super) fn translate(config: Values) -> Values {
    let mut translated = Values::new();
    for (key, value) in &config {
        let (key, value) = match (key.as_str(), value.trim()) {
            (_, "") | ("tunnel-port", "0") | ("debug", "false") => continue,
            ("enable-policy", "never") => {
                translated.insert("enable-k8s-networkpolicy".to_owned(), "false".to_owned());
                continue;
            }
            ("debug", "true") => ("log", "debug".to_owned()),
            ("custom-cni-conf", "true") => ("write-cni-conf-when-ready", String::new()),
            // Before Cilium 1.14.
            ("tunnel", "disabled") => ("routing-mode", "native".to_owned()),
            ("tunnel", "vxlan") => ("routing-mode", "tunnel".to_owned()),
            (key @ "prometheus-serve-addr", port) if port.starts_with(':') => {
                (key, format!("[::]{port}"))
            }
            (key @ "excess-ip-release-delay", seconds) if seconds.parse::<u32>().is_ok() => {
                (key, format!("{seconds}s"))
            }
            (key, value) => (key, value.to_owned()),
        };
        translated.entry(key.to_owned()).or_insert(value);
    }
    translated
}
