// SPDX-License-Identifier: Apache-2.0
//! The `config.linkerd.io` annotations: their syntax, the values that they override, and their inheritance from the
//! namespace.

use std::fmt;

use kinds::linkerd::annotations::INJECT;
use linkerd_policy::{DefaultPolicy, parse_ports};
use serde_json::Value;

use self::Syntax::*;
use crate::duration::seconds;
use crate::pod::{annotation, container_ports, items, text};
use crate::values::{Values, format_ports};

const ADDITIONAL_ENV: &str = "config.linkerd.io/proxy-additional-env";
const PREFIXES: [&str; 3] = [
    "config.linkerd.io/",
    "config.alpha.linkerd.io/",
    "config.beta.linkerd.io/",
];

#[derive(Clone, Copy)]
enum Syntax {
    Text,
    OneOf(&'static [&'static str]),
    Boolean,
    /// `enabled` or `disabled`.
    Switch,
    Port,
    Integer,
    Ports,
    /// Ports, ranges and names of container ports.
    NamedPorts,
    Networks,
    Policy,
    /// A duration, for a value in milliseconds with the unit.
    Milliseconds,
    /// A duration, for a value that is a number of seconds.
    Seconds,
    Quantity,
    /// A quantity, which also sets this number of worker threads.
    Cores(&'static str),
    Ratio,
    Environment,
}

const PULL_POLICY: Syntax = OneOf(&["Always", "IfNotPresent", "Never"]);

/// Name, value and syntax. A name without a slash has the prefix `config.linkerd.io/`. A later row wins.
#[rustfmt::skip]
const OVERRIDES: &[(&str, &str, Syntax)] = &[
    ("proxy-image", "proxy.image.name", Text),
    ("proxy-version", "proxy.image.version", Text),
    ("image-pull-policy", "proxy.image.pullPolicy", PULL_POLICY),
    ("enable-debug-sidecar", "debugContainer.enabled", Boolean),
    ("debug-image", "debugContainer.image.name", Text),
    ("debug-image-version", "debugContainer.image.version", Text),
    ("debug-image-pull-policy", "debugContainer.image.pullPolicy", PULL_POLICY),
    ("control-port", "proxy.ports.control", Port),
    ("inbound-port", "proxy.ports.inbound", Port),
    ("admin-port", "proxy.ports.admin", Port),
    ("outbound-port", "proxy.ports.outbound", Port),
    ("pod-inbound-ports", "proxy.podInboundPorts", Ports),
    ("skip-inbound-ports", "proxyInit.ignoreInboundPorts", Ports),
    ("skip-outbound-ports", "proxyInit.ignoreOutboundPorts", Ports),
    ("skip-subnets", "proxyInit.skipSubnets", Networks),
    ("opaque-ports", "proxy.opaquePorts", NamedPorts),
    ("close-wait-timeout", "proxyInit.closeWaitTimeoutSecs", Seconds),
    ("proxy-cpu-request", "proxy.resources.cpu.request", Cores("proxy.runtime.workers.minimum")),
    ("proxy-cpu-limit", "proxy.resources.cpu.limit", Cores("proxy.runtime.workers.maximum")),
    ("proxy-cpu-ratio-limit", "proxy.runtime.workers.maximumCPURatio", Ratio),
    ("proxy-memory-request", "proxy.resources.memory.request", Quantity),
    ("proxy-memory-limit", "proxy.resources.memory.limit", Quantity),
    ("proxy-ephemeral-storage-request", "proxy.resources.ephemeral-storage.request", Quantity),
    ("proxy-ephemeral-storage-limit", "proxy.resources.ephemeral-storage.limit", Quantity),
    ("proxy-uid", "proxy.uid", Integer),
    ("proxy-gid", "proxy.gid", Integer),
    ("default-inbound-policy", "proxy.defaultInboundPolicy", Policy),
    ("proxy-require-identity-inbound-ports", "proxy.requireIdentityOnInboundPorts", Ports),
    ("proxy-admin-shutdown", "proxy.enableShutdownEndpoint", Switch),
    ("proxy-log-level", "proxy.logLevel", Text),
    ("proxy-log-format", "proxy.logFormat", OneOf(&["plain", "json"])),
    ("proxy-log-http-headers", "proxy.logHTTPHeaders", OneOf(&["off", "insecure", ""])),
    ("access-log", "proxy.accessLog", OneOf(&["apache", "json", ""])),
    ("proxy-metrics-hostname-labels", "proxy.metrics.hostnameLabels", Boolean),
    ("enable-external-profiles", "proxy.enableExternalProfiles", Boolean),
    ("enable-gateway", "proxy.isGateway", Boolean),
    ("proxy-outbound-connect-timeout", "proxy.outboundConnectTimeout", Milliseconds),
    ("proxy-inbound-connect-timeout", "proxy.inboundConnectTimeout", Milliseconds),
    ("proxy-outbound-discovery-cache-unused-timeout", "proxy.outboundDiscoveryCacheUnusedTimeout", Milliseconds),
    ("proxy-inbound-discovery-cache-unused-timeout", "proxy.inboundDiscoveryCacheUnusedTimeout", Milliseconds),
    ("proxy-disable-outbound-protocol-detect-timeout", "proxy.disableOutboundProtocolDetectTimeout", Boolean),
    ("proxy-disable-inbound-protocol-detect-timeout", "proxy.disableInboundProtocolDetectTimeout", Boolean),
    ("shutdown-grace-period", "proxy.shutdownGracePeriod", Milliseconds),
    ("config.alpha.linkerd.io/proxy-wait-before-exit-seconds", "proxy.waitBeforeExitSeconds", Integer),
    ("proxy-await", "proxy.await", Switch),
    ("config.alpha.linkerd.io/proxy-enable-native-sidecar", "proxy.nativeSidecar", Boolean),
    ("config.beta.linkerd.io/proxy-enable-native-sidecar", "proxy.nativeSidecar", Boolean),
    ("proxy-enable-native-sidecar", "proxy.nativeSidecar", Boolean),
    ("proxy-additional-env", "proxy.additionalEnv", Environment),
];

/// Those that Linkerd reads only on the pod.
const NOT_INHERITED: [&str; 7] = [
    "debug-image",
    "debug-image-version",
    "debug-image-pull-policy",
    "close-wait-timeout",
    "proxy-cpu-ratio-limit",
    "enable-gateway",
    "config.beta.linkerd.io/proxy-enable-native-sidecar",
];

/// Those that also apply to a pod in ambient mode.
const AMBIENT: [&str; 6] = [
    "skip-subnets",
    "opaque-ports",
    "skip-inbound-ports",
    "skip-outbound-ports",
    "default-inbound-policy",
    "proxy-require-identity-inbound-ports",
];

/// An annotation that is invalid or unknown.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct AnnotationProblem {
    pub name: String,
    pub reason: String,
}

impl AnnotationProblem {
    /// Whether ignoring the annotation would admit clients that it is meant to deny.
    pub(crate) fn is_fatal(&self) -> bool {
        row_name(&self.name) == "proxy-require-identity-inbound-ports"
    }
}

impl fmt::Display for AnnotationProblem {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "annotation {}: {}", self.name, self.reason)
    }
}

/// The problems that injection would report for a pod or pod template.
pub fn check_annotations(pod: &Value) -> Vec<AnnotationProblem> {
    apply(&mut Values::default(), pod, &Value::Null)
}

/// Whether an annotation configures the sidecar, and has no effect on a pod in ambient mode.
pub fn is_sidecar_only(name: &str) -> bool {
    is_known(name) && !AMBIENT.contains(&row_name(name))
}

fn row_name(name: &str) -> &str {
    name.strip_prefix(PREFIXES[0]).unwrap_or(name)
}

pub(crate) fn full_name(name: &str) -> String {
    match name.contains('/') {
        true => name.to_owned(),
        false => format!("{}{name}", PREFIXES[0]),
    }
}

fn is_known(name: &str) -> bool {
    name.contains('/') && OVERRIDES.iter().any(|row| row.0 == row_name(name))
}

/// Copies the namespace's annotations that the pod does not set.
pub(crate) fn inherit(pod: &mut Value, namespace: &Value) {
    let names = OVERRIDES.iter().map(|row| row.0);
    let names = names.filter(|name| !NOT_INHERITED.contains(name));
    for name in names.chain([INJECT]).map(full_name) {
        if let (None, Some(value)) = (annotation(pod, &name), annotation(namespace, &name)) {
            pod["metadata"]["annotations"][name] = value.into();
        }
    }
}

/// Applies the pod's annotations. Those that it returns are left out.
pub(crate) fn apply(values: &mut Values, pod: &Value, namespace: &Value) -> Vec<AnnotationProblem> {
    let mut problems = Vec::new();
    let mut report = |name: &str, reason: String| {
        problems.push(AnnotationProblem {
            name: name.to_owned(),
            reason,
        });
    };
    // The pod's variables add to the namespace's.
    if let Some(given) = annotation(namespace, ADDITIONAL_ENV)
        && annotation(pod, ADDITIONAL_ENV) != Some(given)
        && let Err(reason) = set(values, "proxy.additionalEnv", Environment, given, pod)
    {
        report(ADDITIONAL_ENV, format!("on the namespace, {reason}"));
    }
    for (name, path, syntax) in OVERRIDES {
        let name = full_name(name);
        if let Some(given) = annotation(pod, &name)
            && let Err(reason) = set(values, path, *syntax, given, pod)
        {
            report(&name, reason);
        }
    }
    if values.is_set("proxyInit.closeWaitTimeoutSecs") && !values.is_set("proxyInit.runAsRoot") {
        values.set("proxyInit.closeWaitTimeoutSecs", Value::Null);
        let reason = "requires Linkerd's value proxyInit.runAsRoot";
        report(&full_name("close-wait-timeout"), reason.to_owned());
    }
    for (name, _) in pod["metadata"]["annotations"]
        .as_object()
        .into_iter()
        .flatten()
    {
        if PREFIXES.iter().any(|prefix| name.starts_with(prefix)) && !is_known(name) {
            report(name, "unknown or not supported".to_owned());
        }
    }
    problems
}

fn set(
    values: &mut Values,
    path: &str,
    syntax: Syntax,
    given: &str,
    pod: &Value,
) -> Result<(), String> {
    let expected = |what: &str| format!("{given:?} is not {what}");
    let duration = || seconds(given).ok_or_else(|| expected("a duration such as 500ms"));
    let amount =
        || kinds::quantity::parse(given).ok_or_else(|| expected("a quantity such as 100m or 64Mi"));
    let list = || {
        given
            .split(',')
            .map(str::trim)
            .filter(|item| !item.is_empty())
    };
    let value = match syntax {
        Text => given.into(),
        OneOf(choices) if choices.contains(&given) => given.into(),
        OneOf(choices) => return Err(expected(&format!("one of {choices:?}"))),
        Boolean => match given {
            "1" | "t" | "T" | "true" | "True" | "TRUE" => true.into(),
            "0" | "f" | "F" | "false" | "False" | "FALSE" => false.into(),
            _ => return Err(expected("true or false")),
        },
        Switch if ["enabled", "disabled"].contains(&given) => (given == "enabled").into(),
        Switch => return Err(expected("enabled or disabled")),
        Port => match given.parse::<u16>() {
            Ok(port @ 1..) => port.into(),
            _ => return Err(expected("a port")),
        },
        Integer => (given.parse::<u32>())
            .map_err(|_| expected("a non-negative integer"))?
            .into(),
        Ports => format_ports(&parse_ports(given)?).into(),
        NamedPorts => {
            let number = |item: &str| match container_ports(pod).find(|port| port["name"] == item) {
                Some(port) => Some(port["containerPort"].to_string()),
                // A namespace's list may name the ports of other pods.
                None if item.contains(char::is_alphabetic) => None,
                None => Some(item.to_owned()),
            };
            let numbers = Vec::from_iter(list().filter_map(number)).join(",");
            format_ports(&parse_ports(&numbers)?).into()
        }
        Networks if list().all(|item| item.parse::<ipnet::IpNet>().is_ok()) => {
            Vec::from_iter(list()).join(",").into()
        }
        Networks => return Err(expected("a list of CIDR ranges")),
        Policy => given.parse::<DefaultPolicy>()?.as_str().into(),
        Milliseconds => format!("{}ms", (duration()? * 1e3).round() as u64).into(),
        Seconds => (duration()? as u64).into(),
        Quantity => amount().map(|_| given)?.into(),
        Cores(workers) => {
            values.set(workers, (amount()?.ceil() as u64).into());
            given.into()
        }
        Ratio => match given.parse::<f64>() {
            Ok(ratio) if ratio > 0.0 && ratio < 1.0 => ratio.into(),
            _ => return Err(expected("a number between 0 and 1")),
        },
        Environment => merge_environment(values.get(path), given)
            .ok_or("the value is not a JSON list of environment variables")?,
    };
    values.set(path, value);
    Ok(())
}

fn merge_environment(current: &Value, given: &str) -> Option<Value> {
    let mut merged: Vec<Value> = items(current).cloned().collect();
    let given = if given.is_empty() { "[]" } else { given };
    for variable in serde_json::from_str::<Vec<Value>>(given).ok()? {
        let name = Some(text(&variable["name"])).filter(|name| !name.is_empty())?;
        match merged.iter().position(|other| other["name"] == name) {
            Some(position) => merged[position] = variable,
            None => merged.push(variable),
        }
    }
    Some(merged.into())
}
