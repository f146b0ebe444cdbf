// SPDX-License-Identifier: Apache-2.0
//! Merges Telemetry resources, from the broadest scope to the narrowest.

use proto::telemetry::{ConnectionLogs, Logs};
use proto::waypoint as wire;
use proto::waypoint::access_log::Format;

use super::provider::ENVOY;
use super::{AccessLogging, Sink, Telemetry, Tracing, TrafficMode};

/// Merges the levels, broadest first, into a proxy's config for its side. Returns None if they configure nothing.
pub(crate) fn merge(
    levels: &[&Telemetry],
    side: TrafficMode,
    provider: impl Fn(&str) -> Result<Sink, String>,
) -> Option<wire::Telemetry> {
    let metrics = levels.iter().flat_map(|level| match side {
        TrafficMode::Client => &level.client_metrics,
        _ => &level.metrics,
    });
    let merged = wire::Telemetry {
        access_logs: merge_logs(levels, side, &provider)
            .map(|logs| wire::AccessLogs { each: logs }),
        tracing: merge_tracing(levels, side, &provider),
        metrics: metrics.cloned().collect(),
    };
    (merged != wire::Telemetry::default()).then_some(merged)
}

/// The access logs of one side; None if no level configures them.
pub(crate) fn merge_logs(
    levels: &[&Telemetry],
    side: TrafficMode,
    provider: &impl Fn(&str) -> Result<Sink, String>,
) -> Option<Vec<wire::AccessLog>> {
    let (mut providers, mut sections): (Vec<String>, Vec<&AccessLogging>) =
        (vec![ENVOY.to_owned()], vec![]);
    for level in levels {
        let applicable = level.access_logs.iter();
        let applicable: Vec<&AccessLogging> = applicable
            .filter(|log| log.mode == TrafficMode::Both || log.mode == side)
            .collect();
        if applicable.is_empty() {
            continue;
        }
        let names = applicable
            .iter()
            .flat_map(|log| log.providers.iter().cloned());
        let names: Vec<String> = names.collect();
        if !names.is_empty() {
            providers = names;
        }
        sections = applicable;
    }
    if sections.is_empty() {
        return None;
    }
    let mut logs: Vec<wire::AccessLog> = Vec::new();
    for log in sections.into_iter().filter(|log| !log.disabled) {
        let explicit = Some(&log.providers).filter(|explicit| !explicit.is_empty());
        for name in explicit.unwrap_or(&providers) {
            let mut access_log = match provider(name) {
                Ok(Sink::Log(access_log)) => *access_log,
                // Without a usable provider, fall back to the proxy's native log format.
                _ => wire::AccessLog {
                    format: Some(Format::Own(())),
                    ..wire::AccessLog::default()
                },
            };
            access_log.filter.clone_from(&log.filter);
            if !logs.contains(&access_log) {
                logs.push(access_log);
            }
        }
    }
    Some(logs)
}

/// Merges the levels into the connection logging config of a namespace. Returns None if they configure no logs.
///
/// Filters on request attributes do not apply to connections. If all logs are filtered, the proxy writes its native log
/// line.
pub(crate) fn connection_logs(
    namespace: &str,
    everywhere: bool,
    levels: &[&Telemetry],
    provider: &impl Fn(&str) -> Result<Sink, String>,
) -> Option<ConnectionLogs> {
    let for_side = |side| {
        let all = merge_logs(levels, side, provider)?;
        let unfiltered = all.iter().filter(|log| log.filter.is_none());
        let collectors = unfiltered.clone().filter_map(|log| log.collector.clone());
        let mut collectors: Vec<wire::Collector> = collectors.collect();
        // Connections are always logged in the native format, so logs that differ only in format share a collector.
        let mut seen: Vec<wire::Collector> = Vec::new();
        collectors.retain(|collector| {
            let is_new = !seen.contains(collector);
            seen.push(collector.clone());
            is_new
        });
        let is_stdout = |log: &wire::AccessLog| log.collector.is_none();
        let only_filtered = !all.is_empty() && unfiltered.clone().next().is_none();
        Some(Logs {
            own_line: only_filtered || unfiltered.clone().any(is_stdout),
            collectors,
        })
    };
    let (outbound, inbound) = (for_side(TrafficMode::Client), for_side(TrafficMode::Server));
    (outbound.is_some() || inbound.is_some()).then(|| ConnectionLogs {
        namespace: namespace.to_owned(),
        everywhere,
        sent: outbound,
        taken: inbound,
    })
}

fn merge_tracing(
    levels: &[&Telemetry],
    side: TrafficMode,
    provider: &impl Fn(&str) -> Result<Sink, String>,
) -> Option<wire::Tracing> {
    /// The default sampling rate: 1 %.
    const DEFAULT_SAMPLED_PER_MILLION: u32 = 10_000;
    let mut merged: Option<Tracing> = None;
    let sections = levels.iter().filter_map(|level| match side {
        TrafficMode::Client => level.client_tracing.as_ref(),
        _ => level.tracing.as_ref(),
    });
    for level in sections {
        let broader = merged.take().unwrap_or_default();
        let tags = Some(&level.tags).filter(|tags| !tags.is_empty()).cloned();
        merged = Some(Tracing {
            provider: level.provider.clone().or(broader.provider),
            sampled_per_million: level.sampled_per_million.or(broader.sampled_per_million),
            disable_reporting: level.disable_reporting.or(broader.disable_reporting),
            mesh_tags: level.mesh_tags.or(broader.mesh_tags),
            propagation: level.propagation.or(broader.propagation),
            tags: tags.unwrap_or(broader.tags),
        });
    }
    let merged = merged?;
    let sink = merged.provider.as_deref().map(provider);
    let (collector, b3) = match sink {
        Some(Ok(Sink::Log(log))) => (log.collector, false),
        Some(Ok(Sink::Zipkin)) => (None, true),
        Some(Err(_)) | None => (None, false),
    };
    Some(wire::Tracing {
        collector,
        sampled_per_million: merged
            .sampled_per_million
            .unwrap_or(DEFAULT_SAMPLED_PER_MILLION),
        disable_reporting: merged.disable_reporting.unwrap_or_default(),
        b3,
        tags: merged.tags,
        no_mesh_tags: merged.mesh_tags == Some(false),
        no_propagation: merged.propagation == Some(false),
    })
}
