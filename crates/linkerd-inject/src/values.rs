// SPDX-License-Identifier: Apache-2.0
//! The Helm values of Linkerd's control plane, as far as Culvert reads them.

use std::ops::RangeInclusive;
use std::time::Duration;

use kinds::linkerd::annotations::{SKIP_INBOUND_PORTS, SKIP_OUTBOUND_PORTS, SKIP_SUBNETS};
use linkerd_policy::{Release, Settings, parse_ports};
use serde_json::{Value, json};

use crate::pod::text;

/// The ConfigMap in Linkerd's namespace whose key `values` holds the installation's values.
pub const CONFIG_MAP: &str = "linkerd-config";

/// Linkerd's defaults. The proxy's version has none: it is that of the installation.
const DEFAULTS: &str = r#"{
  "clusterDomain": "cluster.local", "imagePullPolicy": "IfNotPresent", "disableIPv6": true, "cniEnabled": false,
  "egress": {"globalEgressNetworkNamespace": "linkerd-egress"},
  "identity": {"serviceAccountTokenProjection": true},
  "policyController": {"probeNetworks": ["0.0.0.0/0", "::/0"]},
  "debugContainer": {"image": {"name": "cr.l5d.io/linkerd/debug"}},
  "networkValidator": {"logLevel": "debug", "logFormat": "plain", "timeout": "10s"},
  "proxyInit": {
    "iptablesMode": "nft", "ignoreInboundPorts": "4567,4568", "ignoreOutboundPorts": "4567,4568",
    "runAsUser": 65534, "runAsGroup": 65534
  },
  "proxy": {
    "image": {"name": "cr.l5d.io/linkerd/proxy"},
    "uid": 2102, "gid": -1, "await": true, "nativeSidecar": true, "enableShutdownEndpoint": false,
    "logLevel": "warn,linkerd=info,hickory=error", "logFormat": "plain", "metrics": {"hostnameLabels": false},
    "ports": {"admin": 4191, "control": 4190, "inbound": 4143, "outbound": 4140},
    "outboundConnectTimeout": "1000ms", "inboundConnectTimeout": "100ms",
    "outboundDiscoveryCacheUnusedTimeout": "5s", "inboundDiscoveryCacheUnusedTimeout": "90s",
    "control": {"streams": {"initialTimeout": "3s", "idleTimeout": "5m", "lifetime": "1h"}},
    "runtime": {"workers": {"minimum": 1}},
    "resources": {"cpu": {}, "memory": {}, "ephemeral-storage": {}},
    "livenessProbe": {"initialDelaySeconds": 10, "timeoutSeconds": 1},
    "readinessProbe": {"initialDelaySeconds": 2, "timeoutSeconds": 1},
    "startupProbe": {"initialDelaySeconds": 0, "periodSeconds": 1, "failureThreshold": 120},
    "inbound": {"server": {"http2": {"keepAliveInterval": "10s", "keepAliveTimeout": "3s"}}},
    "outbound": {"server": {"http2": {"keepAliveInterval": "10s", "keepAliveTimeout": "3s"}}}
  }
}"#;

pub(crate) const LIFETIME: &str = "identity.issuer.issuanceLifetime";
pub(crate) const CLOCK_SKEW: &str = "identity.issuer.clockSkewAllowance";
/// Longer values would overflow a certificate's dates.
const MAX_DURATION: Duration = Duration::from_secs(10 * 365 * 24 * 3600);

/// Values over Linkerd's defaults. Paths are dotted, as in `proxy.image.name`.
#[derive(Debug, Clone, PartialEq)]
pub struct Values(Value);

/// A value that keeps traffic out of the mesh, and the annotation that does the same for one pod.
#[derive(Debug)]
pub struct Skipped {
    pub key: &'static str,
    pub annotation: &'static str,
    pub list: String,
}

impl Default for Values {
    fn default() -> Self {
        let mut values = Self(serde_json::from_str(DEFAULTS).expect("the defaults are JSON"));
        values.apply_settings(&Settings::default());
        values.set("identityTrustDomain", Value::Null);
        values
    }
}

impl Values {
    /// Parses a Helm values file, or the key `values` of [`CONFIG_MAP`].
    ///
    /// # Errors
    /// If it is not YAML, or a value has another type than its default.
    pub fn parse(yaml: &str) -> Result<Self, String> {
        // The parser's message goes on to quote the input, which may hold a private key.
        let given: Value =
            serde_saphyr::from_str(yaml).map_err(|error| match error.location() {
                Some(at) => format!("not valid YAML in line {}", at.line()),
                None => "not valid YAML".to_owned(),
            })?;
        let mut values = Self::default();

        // Only older releases have a separate init image. A key that they lack is a feature that they lack.
        if given["proxyInit"]["image"].is_object() {
            values.set("proxyInit.lacksIPv6", given["disableIPv6"].is_null().into());
            values.set("proxy.nativeSidecar", false.into());
            values.set("proxy.outboundTransportMode", "transparent".into());
        }
        merge(&mut values.0, given, "values")?;
        Ok(values)
    }

    /// The control plane's settings that match these values.
    ///
    /// # Errors
    /// Names the invalid value.
    pub fn settings(&self, namespace: &str) -> Result<Settings, String> {
        let networks = self.text("clusterNetworks");
        let networks = networks.split(',').filter(|network| !network.is_empty());
        let networks: Result<_, _> = networks.map(|network| network.trim().parse()).collect();
        let opaque = self.text("proxy.opaquePorts");
        let opaque =
            Vec::from_iter(opaque.split(',').filter(|entry| !is_port_name(entry))).join(",");
        let probes = self.get("policyController.probeNetworks").as_array();
        let probes: Result<_, _> = probes
            .into_iter()
            .flatten()
            .map(|network| text(network).parse())
            .collect();

        Ok(Settings {
            probe_networks: probes
                .map_err(|error| format!("policyController.probeNetworks: {error}"))?,
            namespace: namespace.to_owned(),
            trust_domain: self.text_or("identityTrustDomain", "clusterDomain"),
            default_policy: (self.text("proxy.defaultInboundPolicy").parse())
                .map_err(|error| format!("proxy.defaultInboundPolicy: {error}"))?,
            cluster_networks: networks.map_err(|error| format!("clusterNetworks: {error}"))?,
            opaque_ports: parse_ports(&opaque)
                .map_err(|error| format!("proxy.opaquePorts: {error}"))?,
            egress_namespace: self.text("egress.globalEgressNetworkNamespace"),
            always_uses_inbound_port: self.text("proxy.outboundTransportMode") != "transparent",
            ..Settings::default()
        })
    }

    /// The lifetime of a sidecar's certificate and the allowance for clock skew, if the values have a lifetime.
    pub fn certificate_validity(&self) -> Option<(Duration, Duration)> {
        let clock_skew = self.duration(CLOCK_SKEW).unwrap_or(Duration::from_secs(10));
        Some((self.duration(LIFETIME)?, clock_skew))
    }

    /// `None` unless it is a positive duration.
    pub(crate) fn duration(&self, path: &str) -> Option<Duration> {
        let duration =
            Duration::try_from_secs_f64(crate::duration::seconds(&self.text(path))?).ok();
        duration.filter(|duration| !duration.is_zero() && *duration <= MAX_DURATION)
    }

    /// The release of the installation, if its version names one.
    pub fn release(&self) -> Option<Release> {
        Release::parse(&self.text("linkerdVersion"))
    }

    /// The ports and subnets that every pod of the installation keeps out of the mesh.
    pub fn skipped(&self) -> impl Iterator<Item = Skipped> {
        let keys = [
            ("proxyInit.ignoreInboundPorts", SKIP_INBOUND_PORTS),
            ("proxyInit.ignoreOutboundPorts", SKIP_OUTBOUND_PORTS),
            ("proxyInit.skipSubnets", SKIP_SUBNETS),
        ];

        // Without an installation's own values, nothing leaves the mesh.
        let set = keys
            .into_iter()
            .filter(|(key, _)| self.is_set("linkerdVersion") && self.is_set(key));
        set.map(|(key, annotation)| Skipped {
            key,
            annotation,
            list: self.text(key),
        })
    }

    /// The same values with another DNS domain.
    #[must_use]
    pub fn in_cluster_domain(mut self, domain: &str) -> Self {
        self.set("clusterDomain", domain.into());
        self
    }

    pub(crate) fn apply_settings(&mut self, settings: &Settings) {
        let networks = settings.cluster_networks.iter().map(ToString::to_string);
        self.set("clusterNetworks", Vec::from_iter(networks).join(",").into());
        self.set("identityTrustDomain", settings.trust_domain.as_str().into());
        self.set(
            "proxy.defaultInboundPolicy",
            settings.default_policy.as_str().into(),
        );
        self.set(
            "proxy.opaquePorts",
            format_ports(&settings.opaque_ports).into(),
        );
    }

    pub(crate) fn get(&self, path: &str) -> &Value {
        path.split('.').fold(&self.0, |value, key| &value[key])
    }

    /// The parents in `path` must be maps of the defaults.
    pub(crate) fn set(&mut self, path: &str, value: Value) {
        *path.split('.').fold(&mut self.0, |map, key| &mut map[key]) = value;
    }

    /// A scalar as text; empty if it is not set.
    pub fn text(&self, path: &str) -> String {
        scalar(self.get(path))
    }

    pub(crate) fn text_or(&self, path: &str, fallback: &str) -> String {
        self.text(if self.is_set(path) { path } else { fallback })
    }

    /// Helm's notion of truth: not absent, false, zero or empty.
    pub(crate) fn is_set(&self, path: &str) -> bool {
        match self.get(path) {
            Value::Null => false,
            Value::Bool(value) => *value,
            Value::Number(number) => number.as_f64() != Some(0.0),
            Value::String(text) => !text.is_empty(),
            Value::Array(list) => !list.is_empty(),
            Value::Object(map) => !map.is_empty(),
        }
    }

    /// The tag of the image of `proxy` or `debugContainer`; empty if it is not known.
    pub(crate) fn version(&self, section: &str) -> String {
        self.text_or(&format!("{section}.image.version"), "linkerdVersion")
    }

    /// A container with the image of `proxy` or `debugContainer`.
    pub(crate) fn container(&self, name: &str, section: &str) -> Value {
        let mut image = self.text(&format!("{section}.image.name"));
        let version = self.version(section);
        if !version.is_empty() {
            image = format!("{image}:{version}");
        }
        json!({
            "name": name,
            "image": image,
            "imagePullPolicy": self.text_or(&format!("{section}.image.pullPolicy"), "imagePullPolicy"),
            "terminationMessagePolicy": "FallbackToLogsOnError",
        })
    }

    /// A container with the proxy's image and resources.
    pub(crate) fn proxy_image_container(&self, name: &str) -> Value {
        let mut container = self.container(name, "proxy");

        // Until Linkerd 2.15, init containers had resources of their own.
        let has_own = name != kinds::linkerd::PROXY_NAME && self.is_set("proxyInit.lacksIPv6");
        let section = if has_own { "proxyInit" } else { "proxy" };
        for resource in ["cpu", "memory", "ephemeral-storage"] {
            for (bound, field) in [("request", "requests"), ("limit", "limits")] {
                let path = format!("{section}.resources.{resource}.{bound}");
                if self.is_set(&path) {
                    container["resources"][field][resource] = self.text(&path).into();
                }
            }
        }
        container
    }

    /// The address of a listener for all of the pod's addresses.
    pub(crate) fn unspecified_address(&self) -> &'static str {
        match self.is_set("disableIPv6") {
            true => "0.0.0.0",
            false => "[::]",
        }
    }

    pub(crate) fn proxy_group(&self) -> Option<u64> {
        self.get("proxy.gid").as_u64()
    }
}

pub(crate) fn is_port_name(entry: &str) -> bool {
    entry.contains(|c: char| c.is_ascii_lowercase())
}

pub(crate) fn scalar(value: &Value) -> String {
    match value {
        Value::Bool(_) | Value::Number(_) => value.to_string(),
        _ => text(value).to_owned(),
    }
}

/// Writes ports as annotations and values list them.
pub(crate) fn format_ports(ranges: &[RangeInclusive<u16>]) -> String {
    let ranges = ranges
        .iter()
        .map(|range| match (range.start(), range.end()) {
            (first, last) if first == last => first.to_string(),
            (first, last) => format!("{first}-{last}"),
        });
    Vec::from_iter(ranges).join(",")
}

fn merge(current: &mut Value, given: Value, path: &str) -> Result<(), String> {
    match (current, given) {
        (_, Value::Null) => {}
        (Value::Object(map), Value::Object(given)) => {
            for (key, value) in given {
                let path = format!("{path}.{key}");
                merge(map.entry(key).or_insert(Value::Null), value, &path)?;
            }
        }
        (Value::Object(_), _) => return Err(format!("{path} is not a map")),
        (Value::Bool(_), given) if !given.is_boolean() => {
            return Err(format!("{path} is not a boolean"));
        }
        (Value::Number(_), given) if !given.is_number() => {
            return Err(format!("{path} is not a number"));
        }
        (current, given) => *current = given,
    }
    Ok(())
}
