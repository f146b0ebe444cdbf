// SPDX-License-Identifier: Apache-2.0
//! Translates a DestinationRule: load balancing, connection pools, outlier detection, TLS origination and subsets.
//!
//! An unsupported setting that only tunes traffic is reported and ignored. One that would change what is sent on the
//! wire blocks the port, subset or host that it applies to until the rule is fixed.

mod locality;
mod tls;
mod traffic_policy;

use std::collections::BTreeMap;

use kinds::{Defect, Loss, destination_rule as dr};
use proto::waypoint as wire;

use self::traffic_policy::PolicySpec;
use crate::input::istio::endpoint::is_hostname;
use crate::input::kubernetes::service::port_number;
use crate::input::route::{Host, istio_duration, parse_wildcard};
use crate::mesh::Mesh;
use crate::object::{Labels, Parsed, Problem, created, namespace_of};

const MAX_SUBSETS: usize = 256;
const MAX_PORTS: usize = 256;

const IGNORED: &str = "is an unknown field and is ignored";
const MISTAKEN_TLS: &str = "is not known, and may be a TLS setting: its traffic is refused";
const ANY_SERVER: &str = "accepts any server, so anyone on the path can read and change the traffic: \
                          set caCertificates instead";
const SELECTS_CLIENTS: &str = "selects client workloads, which waypoints do not support: the rule is ignored, \
                               but where it asks for TLS, nothing is sent in plaintext";

/// A validated DestinationRule.
#[derive(Debug, Clone, PartialEq)]
pub(crate) struct DestinationRule {
    /// The creation time. Among the rules of a namespace for one host, the oldest with a policy or a subset defines it.
    pub created: i64,
    /// The host or wildcard that the rule applies to; None if it is invalid.
    pub host: Option<Host>,
    /// The namespaces in `exportTo`; empty for all.
    pub export_to: Vec<String>,
    /// Whether it has a `workloadSelector`. Such a rule is never applied.
    pub selects_clients: bool,
    /// The top-level traffic policy.
    policy: TrafficPolicy,
    pub(crate) subsets: BTreeMap<String, Subset>,
    /// Why all traffic to the host is blocked; empty if it is not.
    block_reason: String,
    /// The fields that switch off the verification of servers.
    pub unverified: Vec<String>,
    /// The problems to report in its status.
    pub problems: Vec<Problem>,
}

/// The traffic policy of a host or subset.
#[derive(Debug, Clone, Default, PartialEq)]
struct TrafficPolicy {
    default: Option<PortSettings>,
    /// Port-level settings, which replace the default.
    ports: BTreeMap<u16, PortSettings>,
    /// Why all its ports are blocked; empty if they are not.
    block_reason: String,
}

#[derive(Debug, Clone, Default, PartialEq)]
struct PortSettings {
    /// All settings except TLS.
    message: wire::TrafficPolicy,
    tls: tls::TlsSettings,
    /// Why the ports that have these settings are blocked; empty if they are not.
    block_reason: String,
}

/// A subset of a host's endpoints.
#[derive(Debug, Clone, PartialEq)]
pub(crate) struct Subset {
    pub(crate) labels: Labels,
    policy: TrafficPolicy,
}

impl TrafficPolicy {
    fn for_port(&self, port: u16) -> Option<&PortSettings> {
        self.ports.get(&port).or(self.default.as_ref())
    }

    /// Why a port is blocked, if it is.
    fn blocked(&self, port: u16) -> Option<&str> {
        let own = self.for_port(port).map(|settings| &settings.block_reason);
        let mut reasons = [&self.block_reason].into_iter().chain(own);
        reasons
            .find(|reason| !reason.is_empty())
            .map(String::as_str)
    }

    fn has_blocked_port(&self) -> bool {
        let mut all = self.default.iter().chain(self.ports.values());
        !self.block_reason.is_empty() || all.any(|settings| !settings.block_reason.is_empty())
    }

    /// The settings of any port for which it originates TLS.
    fn any_tls(&self) -> Option<&tls::TlsSettings> {
        let all = self.default.iter().chain(self.ports.values());
        all.map(|settings| &settings.tls)
            .find(|tls| tls.originates())
    }
}

impl PortSettings {
    /// Merges the settings: unset fields are inherited from `parent`.
    fn inherit(&self, parent: &Self) -> wire::TrafficPolicy {
        let (own, inherited) = (self.message.clone(), parent.message.clone());
        wire::TrafficPolicy {
            load_balancer: own.load_balancer.or(inherited.load_balancer),
            outlier_detection: own.outlier_detection.or(inherited.outlier_detection),
            limits: own.limits.or(inherited.limits),
            retry_budget: own.retry_budget.or(inherited.retry_budget),
            members: own.members,
            tls: self.tls.or(&parent.tls).cloned(),
            requires_mesh_tls: self.tls.requires_mesh(&parent.tls),
            skipped_if_unavailable: false,
            proxy_protocol: own.proxy_protocol.or(inherited.proxy_protocol),
        }
    }
}

impl DestinationRule {
    /// Why no traffic may be sent to a port of the host, or of one of its subsets.
    pub(crate) fn blocked(&self, port: u16, subset: Option<&str>) -> Option<&str> {
        let subset = subset.and_then(|name| self.subsets.get(name));
        Some(self.block_reason.as_str())
            .filter(|reason| !reason.is_empty())
            .or_else(|| self.policy.blocked(port))
            .or_else(|| subset?.policy.blocked(port))
    }

    /// Why the ports without settings of their own are blocked.
    pub(crate) fn blocked_by_default(&self) -> Option<&str> {
        // No settings are for port 0.
        self.blocked(0, None)
    }

    /// Whether it would send no plaintext to a port of the host, or of one of its subsets.
    pub(crate) fn forbids_plaintext(&self, port: u16, subset: Option<&str>) -> bool {
        self.blocked(port, subset).is_some() || self.tls(port, subset).is_some()
    }

    /// The TLS that it originates to a port of the host, or of one of its subsets.
    pub(crate) fn tls(&self, port: u16, subset: Option<&str>) -> Option<wire::Tls> {
        let own = subset.and_then(|name| self.subset(name, port, self));
        let policy = own.map(|(_, policy)| policy).or_else(|| self.policy(port));
        policy?.tls
    }

    /// Whether it sets a TLS mode for a port that originates none.
    pub(crate) fn declines_tls(&self, port: u16) -> bool {
        let settings = self.policy.for_port(port);
        settings.is_some_and(|settings| settings.tls.declines())
    }

    /// Whether it only asks for the mesh's own TLS, which needs no waypoint.
    pub(crate) fn is_only_mesh_tls(&self) -> bool {
        let mesh_tls = TrafficPolicy {
            default: Some(PortSettings {
                tls: tls::TlsSettings::Mesh,
                ..PortSettings::default()
            }),
            ..TrafficPolicy::default()
        };
        self.policy == mesh_tls && self.subsets.is_empty()
    }

    /// Whether [`Self::forbids_plaintext`] holds for any port of the host.
    pub(crate) fn forbids_any_plaintext(&self) -> bool {
        !self.block_reason.is_empty()
            || self.policy.has_blocked_port()
            || self.policy.any_tls().is_some()
    }

    /// Whether [`Self::forbids_plaintext`] holds for any port of the host or of a subset.
    pub(crate) fn may_forbid_plaintext(&self) -> bool {
        let mut subsets = self.subsets.values().map(|subset| &subset.policy);
        self.forbids_any_plaintext()
            || subsets.any(|policy| policy.has_blocked_port() || policy.any_tls().is_some())
    }

    /// Whether a rule of the root namespace ranks after those of the host's namespace for every client.
    ///
    /// In Istio every exported one does. Here a tenant cannot take from the operator's proxies the TLS for an exact host.
    pub(crate) fn is_mesh_default(&self, root: &str, port: u16) -> bool {
        let is_private = matches!(&self.export_to[..], [only] if only == "." || only == root);
        let is_wildcard = self.host.as_ref().is_some_and(|host| host.starts_with('*'));
        !is_private && (is_wildcard || !self.forbids_plaintext(port, None))
    }

    /// The ports whose own settings originate TLS.
    pub(crate) fn tls_ports(&self) -> impl Iterator<Item = u16> {
        let ports = self.policy.ports.iter();
        ports
            .filter(|(_, settings)| settings.tls.originates())
            .map(|(port, _)| *port)
    }

    /// The traffic policy for a port of the host.
    pub(crate) fn policy(&self, port: u16) -> Option<wire::TrafficPolicy> {
        let settings = self.policy.for_port(port)?;
        Some(settings.inherit(&PortSettings::default()))
    }

    /// Whether it has a top-level traffic policy, valid or not.
    pub(crate) fn has_policy(&self) -> bool {
        self.policy != TrafficPolicy::default() || !self.block_reason.is_empty()
    }

    pub(crate) fn has_subset(&self, name: &str) -> bool {
        self.subsets.contains_key(name)
    }

    pub(crate) fn subset_names(&self) -> impl Iterator<Item = &str> {
        self.subsets.keys().map(|name| &**name)
    }

    /// The labels of a subset, and its traffic policy for a port. It inherits from the top-level policy of `parent`.
    pub(crate) fn subset(
        &self,
        name: &str,
        port: u16,
        parent: &Self,
    ) -> Option<(&Labels, wire::TrafficPolicy)> {
        let subset = self.subsets.get(name)?;
        let unset = PortSettings::default();
        let inherited = parent.policy.for_port(port).unwrap_or(&unset);
        let own = subset.policy.for_port(port).unwrap_or(&unset);
        Some((&subset.labels, own.inherit(inherited)))
    }
}

/// Collects warnings, and errors that block traffic.
#[derive(Default)]
struct Diagnostics {
    problems: Vec<Problem>,
    block_reasons: Vec<String>,
    unverified: Vec<String>,
}

impl Diagnostics {
    fn warn(&mut self, field: impl Into<String>, reason: &str) {
        self.problems.push(Problem::new(field, reason));
    }

    fn block(&mut self, field: impl Into<String>, reason: &str) {
        let problem = Problem::new(field, reason);
        self.block_reasons.push(problem.to_string());
        self.problems.push(problem);
    }

    /// Runs `parse`, and returns its errors apart, so that they block only what it has parsed.
    fn scoped<T>(&mut self, parse: impl FnOnce(&mut Self) -> T) -> (T, String) {
        let outer = std::mem::take(&mut self.block_reasons);
        let parsed = parse(self);
        let own = std::mem::replace(&mut self.block_reasons, outer);
        (parsed, own.join("; "))
    }

    /// Widens the errors of an entry that is not used to the scope around it.
    fn block_all(&mut self, reason: String) {
        if !reason.is_empty() {
            self.block_reasons.push(reason);
        }
    }

    fn accept_any_server(&mut self, field: String) {
        self.warn(&field, ANY_SERVER);
        self.unverified.push(field);
    }

    fn warn_unused(&mut self, at: &str, fields: &[(bool, &str)]) {
        for (is_set, field) in fields {
            if *is_set {
                self.warn(format!("{at}.{field}"), "is not used by waypoints");
            }
        }
    }

    fn warn_unknown(&mut self, at: &str, fields: &kinds::UnknownFields) {
        for (key, value) in fields {
            let field = format!("{at}.{key}");
            if tls::may_be_setting(key, value) {
                self.block(field, MISTAKEN_TLS);
            } else {
                self.warn(field, IGNORED);
            }
        }
    }

    /// Blocks the host if the parser may have dropped a TLS setting. The index reports the defect itself.
    fn check_defect(&mut self, defect: &Defect) {
        let may_hide_tls = match &defect.loss {
            Loss::Spec => true,
            Loss::Field { key, value } => {
                defect.field.ends_with(".tls.mode")
                    || value.is_null() && defect.field.contains(".tls.")
                    || defect.field.ends_with(".tls")
                    || defect.field.contains(".proxyProtocol")
                    || tls::may_be_setting(key, value)
            }
            Loss::Nothing => false,
        };
        if may_hide_tls {
            self.block_reasons.push(Problem::from(defect).to_string());
        }
    }

    /// Reports a list entry that is not used. If it asks for TLS, that blocks the host.
    fn discard(&mut self, field: String, reason: &str, tls: Option<&tls::TlsSettings>) {
        if tls.is_some_and(tls::TlsSettings::originates) {
            let reason = format!("{reason}, so TLS settings are lost: its traffic is refused");
            self.block(field, &reason);
        } else {
            self.warn(field, reason);
        }
    }

    /// Converts a value to `u32`; 0 if it is unset or out of range.
    fn number(&mut self, at: &str, field: &str, value: Option<i64>) -> u32 {
        let Some(value) = value else { return 0 };
        u32::try_from(value).unwrap_or_else(|_| {
            self.warn(format!("{at}.{field}"), &format!("{value} is out of range"));
            0
        })
    }

    fn percent(&mut self, at: &str, field: &str, value: Option<i64>) -> u32 {
        match self.number(at, field, value) {
            percent @ 0..=100 => percent,
            other => {
                self.warn(
                    format!("{at}.{field}"),
                    &format!("{other} is more than 100"),
                );
                100
            }
        }
    }

    fn duration(
        &mut self,
        at: &str,
        field: &str,
        value: Option<&str>,
    ) -> Option<prost_types::Duration> {
        match istio_duration(value?) {
            Ok(duration) => prost_types::Duration::try_from(duration).ok(),
            Err(reason) => {
                self.warn(format!("{at}.{field}"), &reason);
                None
            }
        }
    }
}

/// Parses the mesh-wide locality setting at the field `at`, and adds unsupported settings to `problems`.
pub(crate) fn default_locality(
    spec: &dr::LocalitySetting,
    at: &str,
    problems: &mut Vec<Problem>,
) -> wire::LocalityPreference {
    let mut diag = Diagnostics::default();
    let preference = locality::parse(spec, at, &mut diag);
    problems.append(&mut diag.problems);
    preference
}

/// Parses and validates a DestinationRule.
pub(crate) fn parse(rule: &kinds::DestinationRule, mesh: &Mesh) -> Parsed<DestinationRule> {
    let spec = &rule.spec;
    let mut diag = Diagnostics::default();
    diag.warn_unknown("spec", &spec.unknown_fields);
    for defect in &rule.defects {
        diag.check_defect(defect);
    }
    if spec.workload_selector.is_some() {
        diag.warn("spec.workloadSelector", SELECTS_CLIENTS);
    }
    let namespace = namespace_of(&rule.metadata);
    let host = spec.host.to_ascii_lowercase();
    let host = host
        .strip_suffix('.')
        .filter(|name| name.contains('.'))
        .map_or(host.clone(), str::to_owned);
    let host: Option<Host> = match is_hostname(&host) {
        _ if host.starts_with('*') => {
            let wildcard = parse_wildcard(&host);
            if wildcard.is_none() {
                diag.warn(
                    "spec.host",
                    &format!("{host:?} is not a supported wildcard"),
                );
            }
            wildcard
        }
        true if host.contains('.') => Some(host.into()),
        true => Some(mesh.hostname(namespace, &host).into()),
        false => {
            diag.warn("spec.host", &format!("{host:?} is not a valid hostname"));
            None
        }
    };
    // The waypoints of any namespace may use the client certificate of a rule in the root namespace.
    let cert_namespace = match namespace == mesh.root_namespace {
        true => "",
        false => namespace,
    };
    let policy = parse_policy(
        spec.traffic_policy.as_ref(),
        "spec.trafficPolicy",
        cert_namespace,
        &mut diag,
    );
    if spec.subsets.len() > MAX_SUBSETS {
        let reason = format!(
            "has {} entries, at most {MAX_SUBSETS} are allowed",
            spec.subsets.len()
        );
        diag.warn("spec.subsets", &reason);
    }
    let mut subsets = BTreeMap::new();
    for (position, subset) in spec.subsets.iter().take(MAX_SUBSETS).enumerate() {
        let at = format!("spec.subsets[{position}]");
        diag.warn_unknown(&at, &subset.unknown_fields);
        let parsed = Subset {
            labels: subset.labels.clone(),
            policy: parse_policy(
                subset.traffic_policy.as_ref(),
                &format!("{at}.trafficPolicy"),
                cert_namespace,
                &mut diag,
            ),
        };
        if let Some(earlier) = subsets.insert(subset.name.clone(), parsed) {
            let reason = format!("{:?} is duplicated: the last entry is used", subset.name);
            diag.discard(format!("{at}.name"), &reason, earlier.policy.any_tls());
            if earlier.policy.has_blocked_port() {
                diag.block_all(format!("{at}.name: {reason}, and the other is invalid"));
            }
        }
    }

    // A value that names no namespace would hide the rule from all proxies, and its TLS settings with it.
    let mut export_to = spec.export_to.clone();
    let is_valid = |to: &String| {
        ["*", ".", "~"].contains(&to.as_str()) || kinds::parse::check_label(to).is_ok()
    };
    if let Some(position) = export_to.iter().position(|to| !is_valid(to)) {
        let reason = format!(
            "{:?} is not a namespace, \".\", \"*\" or \"~\": it counts as \"*\"",
            export_to[position]
        );
        diag.warn(format!("spec.exportTo[{position}]"), &reason);
        export_to.clear();
    }
    Parsed {
        value: DestinationRule {
            created: created(&rule.metadata).unwrap_or_default(),
            host,
            export_to,
            selects_clients: spec.workload_selector.is_some(),
            policy,
            subsets,
            block_reason: diag.block_reasons.join("; "),
            unverified: diag.unverified,
            problems: diag.problems.clone(),
        },
        problems: diag.problems,
    }
}

fn parse_policy(
    spec: Option<&dr::TrafficPolicy>,
    at: &str,
    cert_namespace: &str,
    diag: &mut Diagnostics,
) -> TrafficPolicy {
    let Some(spec) = spec else {
        return TrafficPolicy::default();
    };
    let (policy, block_reason) = diag.scoped(|diag| parse_ports(spec, at, cert_namespace, diag));
    TrafficPolicy {
        block_reason,
        ..policy
    }
}

fn parse_ports(
    spec: &dr::TrafficPolicy,
    at: &str,
    cert_namespace: &str,
    diag: &mut Diagnostics,
) -> TrafficPolicy {
    diag.warn_unknown(at, &spec.unknown_fields);
    if spec.tunnel.is_some() {
        diag.block(
            format!("{at}.tunnel"),
            "is not supported: its traffic is refused",
        );
    }
    let parts = PolicySpec {
        balancer: spec.load_balancer.as_ref(),
        pool: spec.connection_pool.as_ref(),
        outliers: spec.outlier_detection.as_ref(),
        budget: spec.retry_budget.as_ref(),
    };
    if spec.port_level_settings.len() > MAX_PORTS {
        let length = spec.port_level_settings.len();
        let reason = format!(
            "has {length} entries, at most {MAX_PORTS} are allowed: the others are ignored"
        );
        diag.block(format!("{at}.portLevelSettings"), &reason);
    }
    let mut ports = BTreeMap::new();
    for (position, entry) in spec.port_level_settings.iter().take(MAX_PORTS).enumerate() {
        let at = format!("{at}.portLevelSettings[{position}]");
        let (tls, block_reason) = diag.scoped(|diag| {
            diag.warn_unknown(&at, &entry.unknown_fields);
            tls::parse(entry.tls.as_ref(), &at, cert_namespace, diag)
        });
        let number = entry.port.as_ref().and_then(|port| port.number);
        let Some(port) = number.and_then(port_number) else {
            diag.discard(format!("{at}.port"), "is not a valid port", Some(&tls));
            diag.block_all(block_reason);
            continue;
        };

        let parts = PolicySpec {
            balancer: entry.load_balancer.as_ref(),
            pool: entry.connection_pool.as_ref(),
            outliers: entry.outlier_detection.as_ref(),
            budget: None,
        };
        let settings = PortSettings {
            message: parts.to_proto(&at, diag),
            tls,
            block_reason,
        };
        if let Some(earlier) = ports.insert(port, settings) {
            let reason = format!("{port} is duplicated: the last entry is used");
            diag.discard(format!("{at}.port"), &reason, Some(&earlier.tls));
            diag.block_all(earlier.block_reason);
        }
    }

    let mut message = parts.to_proto(at, diag);
    // Port-level settings have no retry budget to replace it with.
    for settings in ports.values_mut() {
        settings.message.retry_budget = message.retry_budget;
    }

    // As in Istio, a port with settings of its own has no PROXY protocol header.
    let (tls, block_reason) = diag.scoped(|diag| {
        let header = spec.proxy_protocol.as_ref();
        message.proxy_protocol = header.map(|header| parse_proxy_protocol(header, at, diag));
        tls::parse(spec.tls.as_ref(), at, cert_namespace, diag)
    });
    TrafficPolicy {
        default: Some(PortSettings {
            message,
            tls,
            block_reason,
        }),
        ports,
        block_reason: String::new(),
    }
}

fn parse_proxy_protocol(
    spec: &dr::ProxyProtocol,
    at: &str,
    diag: &mut Diagnostics,
) -> wire::ProxyProtocol {
    let at = format!("{at}.proxyProtocol");
    diag.warn_unknown(&at, &spec.unknown_fields);
    let version = match &spec.version {
        None | Some(dr::ProxyProtocolVersion::V1) => 1,
        Some(dr::ProxyProtocolVersion::V2) => 2,
        Some(version @ dr::ProxyProtocolVersion::Unknown(_)) => {
            let reason = format!("{version} is not supported: its traffic is refused");
            diag.block(format!("{at}.version"), &reason);
            0
        }
    };
    wire::ProxyProtocol { version, tls: None }
}

#[cfg(test)]
mod tests;
