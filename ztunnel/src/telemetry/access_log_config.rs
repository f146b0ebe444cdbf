// SPDX-License-Identifier: Apache-2.0
//! Access log configuration per namespace, from Istio's Telemetry API.
//!
//! The control plane pushes [`ConnectionLogs`] resources. They decide whether a finished connection is logged locally
//! and which OTLP collectors receive it. Without any such resource, the lookup is skipped.

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use mesh::Collector;
use parking_lot::RwLock;
use prost::Message as _;
use proto::telemetry::{ConnectionLogs, Logs};
use proto::{CONNECTION_LOGS_TYPE_URL, waypoint as wire};
use tracing::warn;
use xds::{Handler, Rejection, Resource};

use super::Reporter;

/// Where the access logs of one direction go.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct LogSinks {
    pub local_log: bool,
    pub collectors: Vec<Arc<Collector>>,
}

/// The sinks for outbound and inbound connections. `None` means the default: the local log only.
type SinksByDirection = [Option<Arc<LogSinks>>; 2];

/// The current access log configuration.
#[derive(Default)]
pub(crate) struct AccessLogConfig {
    is_configured: AtomicBool,
    state: RwLock<ConfigState>,
}

#[derive(Default)]
struct ConfigState {
    /// By resource name: whether it is mesh-wide, its namespace, and its sinks.
    by_name: HashMap<Arc<str>, (bool, Arc<str>, SinksByDirection)>,
    by_namespace: HashMap<Arc<str>, SinksByDirection>,
    mesh_wide: SinksByDirection,
}

impl AccessLogConfig {
    /// The sinks for a connection of a pod in this namespace. `None` means the default: the local log only.
    pub(crate) fn sinks(&self, reporter: Reporter, namespace: &str) -> Option<Arc<LogSinks>> {
        if !self.is_configured.load(Ordering::Relaxed) {
            return None;
        }
        let state = self.state.read();
        let sinks = state.by_namespace.get(namespace);
        sinks.unwrap_or(&state.mesh_wide)[reporter as usize].clone()
    }

    fn apply(&self, resources: &[Resource], removed: &[String]) -> Vec<Rejection> {
        let mut rejections = Vec::new();
        let mut state = self.state.write();
        for resource in resources {
            let decoded = ConnectionLogs::decode(&*resource.body);
            match decoded
                .map_err(|error| error.to_string())
                .and_then(parse_resource)
            {
                Ok(sinks) => {
                    state.by_name.insert(resource.name.clone(), sinks);
                }
                Err(reason) => {
                    let name = resource.name.to_string();
                    warn!(resource = name, reason, "connection logs rejected");
                    rejections.push(Rejection { name, reason });
                }
            }
        }
        for name in removed {
            state.by_name.remove(name.as_str());
        }
        let all: Vec<_> = state.by_name.values().cloned().collect();
        (state.by_namespace, state.mesh_wide) = Default::default();
        for (mesh_wide, namespace, sinks) in all {
            if mesh_wide {
                state.mesh_wide = sinks.clone();
            }
            state.by_namespace.insert(namespace, sinks);
        }
        let is_configured = !state.by_name.is_empty();
        self.is_configured.store(is_configured, Ordering::Relaxed);
        rejections
    }
}

fn parse_resource(logs: ConnectionLogs) -> Result<(bool, Arc<str>, SinksByDirection), String> {
    let direction = |logs: &Option<Logs>| logs.as_ref().map(parse_sinks).transpose();
    let sinks = [direction(&logs.sent)?, direction(&logs.taken)?];
    Ok((logs.everywhere, logs.namespace.into(), sinks))
}

fn parse_sinks(logs: &Logs) -> Result<Arc<LogSinks>, String> {
    let collector = |collector: &wire::Collector| {
        let wire::Collector { hostname, port, .. } = collector;
        Collector::from_proto(collector)
            .ok_or_else(|| format!("collector {hostname} has invalid port {port}"))
    };
    Ok(Arc::new(LogSinks {
        local_log: logs.own_line,
        collectors: logs
            .collectors
            .iter()
            .map(collector)
            .collect::<Result<_, _>>()?,
    }))
}

/// The xDS handler that updates the configuration.
pub(crate) struct AccessLogHandler(pub Arc<AccessLogConfig>);

impl Handler for AccessLogHandler {
    fn type_url(&self) -> &'static str {
        CONNECTION_LOGS_TYPE_URL
    }

    /// Istio's control plane does not serve this type.
    fn is_required(&self) -> bool {
        false
    }

    fn apply(&mut self, resources: Vec<Resource>, removed: Vec<String>) -> Vec<Rejection> {
        self.0.apply(&resources, &removed)
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;

    use super::*;

    fn resource(name: &str, mesh_wide: bool, port: u32) -> Resource {
        let collectors = vec![wire::Collector {
            namespace: String::new(),
            hostname: "otel.obs".to_owned(),
            port,
            ..wire::Collector::default()
        }];
        let logs = ConnectionLogs {
            namespace: name.to_owned(),
            everywhere: mesh_wide,
            sent: Some(Logs {
                own_line: mesh_wide,
                collectors,
            }),
            taken: None,
        };
        Resource {
            name: name.into(),
            version: String::new(),
            body: Bytes::from(logs.encode_to_vec()),
        }
    }

    #[test]
    fn namespace_config_overrides_the_mesh_default() {
        let config = AccessLogConfig::default();
        let local_log = |namespace: &str| {
            let sinks = config.sinks(Reporter::Source, namespace);
            sinks.map(|sinks| sinks.local_log)
        };
        assert_eq!(local_log("shop"), None);
        let all = [resource("root", true, 4317), resource("shop", false, 4317)];
        assert!(config.apply(&all, &[]).is_empty());
        assert_eq!(
            ["shop", "root", "other"].map(local_log),
            [Some(false), Some(true), Some(true)]
        );
        assert_eq!(config.sinks(Reporter::Destination, "shop"), None);
        let rejected = config.apply(&[resource("shop", false, 0)], &["root".to_owned()]);
        assert_eq!(rejected[0].reason, "collector otel.obs has invalid port 0");
        assert_eq!(["shop", "other"].map(local_log), [Some(false), None]);
        assert!(config.apply(&[], &["shop".to_owned()]).is_empty());
        assert_eq!(local_log("shop"), None);
    }
}
