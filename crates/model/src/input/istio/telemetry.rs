// SPDX-License-Identifier: Apache-2.0
//! Translates Telemetry resources, and merges them into the telemetry config of a service.
//!
//! ```text
//! root namespace ─► waypoint's namespace ─► service's namespace ─► class ─► Gateway ─► Service, ServiceEntry
//! ```
//!
//! The narrower scope wins, per section (access logs, tracing) and per field within it. In the same scope the older
//! resource wins. Unsupported settings are reported and the rest applies: an invalid filter logs everything.

pub(crate) mod defaults;
pub(crate) mod merge;
pub(crate) mod otlp;
mod parse;
mod provider;

use proto::waypoint as wire;

pub(crate) use self::defaults::{default_format, defaults};
pub(crate) use self::merge::{connection_logs, merge};
pub use self::otlp::Environment;
pub(crate) use self::parse::parse;
pub(crate) use self::provider::{Sink, ignored_settings, lookup_sink, parse_provider};
use crate::input::istio::target_refs::Target;
use crate::object::{Labels, Problem};

#[derive(Debug, Clone, PartialEq)]
pub(crate) struct Telemetry {
    /// The creation time, in seconds.
    pub created: i64,
    /// What it applies to.
    pub scope: TelemetryScope,
    /// The access log sections; empty if unset.
    pub access_logs: Vec<AccessLogging>,
    /// The effective tracing section.
    pub tracing: Option<Tracing>,
    /// The metric overrides.
    pub metrics: Vec<wire::MetricOverride>,
    /// The same two for the client side.
    pub client_tracing: Option<Tracing>,
    pub client_metrics: Vec<wire::MetricOverride>,
    /// Its references to providers.
    pub provider_refs: Vec<ProviderRef>,
    /// Its unsupported settings, regardless of the providers.
    pub problems: Vec<Problem>,
}

/// What a Telemetry applies to.
#[derive(Debug, Clone, PartialEq)]
pub(crate) enum TelemetryScope {
    /// Its namespace, or the mesh.
    All,
    /// Its `targetRefs`.
    Targets(Vec<Target>),
    /// The gateways whose pods have these labels, and no waypoint.
    Selected(Labels),
}

/// An `accessLogging` section.
#[derive(Debug, Clone, PartialEq)]
pub(crate) struct AccessLogging {
    /// The traffic that it applies to. Waypoints count as servers, and gateways as clients.
    pub mode: TrafficMode,
    /// The providers; if empty, those of the broader scope.
    pub providers: Vec<String>,
    /// Whether logging is disabled.
    pub disabled: bool,
    /// The filter; None logs everything.
    pub filter: Option<wire::Expression>,
}

/// The client or server side of traffic (`match.mode`).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum TrafficMode {
    /// Outbound traffic.
    Client,
    /// Inbound traffic.
    Server,
    /// Both directions.
    Both,
}

/// A `tracing` section.
#[derive(Debug, Clone, Default, PartialEq)]
pub(crate) struct Tracing {
    /// The provider; if None, that of the broader scope.
    pub provider: Option<String>,
    /// The sampling rate, in parts per million.
    pub sampled_per_million: Option<u32>,
    /// Whether span reporting is disabled.
    pub disable_reporting: Option<bool>,
    /// Whether spans get Istio's workload tags.
    pub mesh_tags: Option<bool>,
    /// Whether the trace context is propagated upstream.
    pub propagation: Option<bool>,
    /// The custom tags; if empty, those of the broader scope.
    pub tags: Vec<wire::CustomTag>,
}

/// A reference to a provider.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct ProviderRef {
    /// The field path.
    pub field: String,
    pub name: String,
    /// The signal that is sent to it.
    pub signal: Signal,
}

/// A kind of telemetry data.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Signal {
    /// Access logs.
    Logs,
    /// Spans.
    Traces,
    Metrics,
}

/// Whether a metric's tag says whose traffic it counts.
fn names_namespace(tag: &str) -> bool {
    [
        "source_workload_namespace",
        "source_principal",
        "destination_workload_namespace",
        "destination_principal",
        "destination_service",
        "destination_service_namespace",
    ]
    .contains(&tag)
}

impl Telemetry {
    /// The first tag that it sets and that names a namespace.
    pub(crate) fn namespace_tag(&self) -> Option<&str> {
        let tags = self.metrics.iter().flat_map(|metric| metric.tags.keys());
        tags.map(String::as_str).find(|tag| names_namespace(tag))
    }

    /// What applies at another namespace's waypoint, where such a tag would add to the series of others.
    pub(crate) fn without_namespace_tags(&self) -> Self {
        let mut config = self.clone();
        for metric in &mut config.metrics {
            metric.tags.retain(|tag, _| !names_namespace(tag));
        }
        config
    }

    /// Its target references.
    pub(crate) fn targets(&self) -> &[Target] {
        match &self.scope {
            TelemetryScope::Targets(targets) => targets,
            TelemetryScope::All | TelemetryScope::Selected(_) => &[],
        }
    }

    /// Reports the referenced providers that are missing or do not support their signal.
    pub(crate) fn provider_problems(
        &self,
        provider: impl Fn(&str) -> Result<Sink, String>,
    ) -> Vec<Problem> {
        let check = |reference: &ProviderRef| {
            let reason = provider::unsupported_reason(reference, &provider)?;
            Some(Problem::new(
                &*reference.field,
                format!("{:?} {reason}", reference.name),
            ))
        };
        self.provider_refs.iter().filter_map(check).collect()
    }

    /// Reports the providers of access logs for which there is a reason.
    pub(crate) fn log_provider_problems(
        &self,
        reason: impl Fn(&str) -> Option<&'static str>,
    ) -> impl Iterator<Item = Problem> {
        let references = self.provider_refs.iter();
        let of_logs = references.filter(|reference| reference.signal == Signal::Logs);
        of_logs.filter_map(move |ProviderRef { field, name, .. }| {
            Some(
                Problem::new(field, format!("{name:?} {}", reason(name)?))
                    .of_kind(kinds::ProblemKind::NoEffect),
            )
        })
    }
}

#[cfg(test)]
mod tests;
