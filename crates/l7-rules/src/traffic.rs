// SPDX-License-Identifier: Apache-2.0
//! Compiles a service port's [`proto::waypoint::TrafficPolicy`] into settings for load balancing, outlier detection,
//! circuit breaking, connections and TLS. Unset fields get each module's defaults.

pub mod affinity;
pub mod circuit_breaker;
pub(crate) mod locality;
pub mod outlier;
pub mod retry;
pub mod retry_ratio;
pub(crate) mod slow_start;
pub mod timeouts;
pub mod tls;

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use proto::waypoint as wire;
use proto::waypoint::load_balancer::{Choice, Simple};

use crate::traffic::affinity::HashSource;
use crate::traffic::circuit_breaker::BreakerLimits;
use crate::traffic::locality::LocalityPolicy;
use crate::traffic::retry::RetryBudget;
use crate::traffic::slow_start::SlowStart;
use crate::traffic::tls::TlsSettings;

/// Longer durations are capped at this value.
const MAX_DURATION: Duration = Duration::from_secs(365 * 24 * 3600);

/// The traffic policy of one service port.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct TrafficPolicy {
    pub balancing: LbPolicy,
    pub slow_start: SlowStart,
    pub outliers: outlier::OutlierPolicy,
    /// Whether `outliers` is configured, and not the default.
    pub has_outlier_detection: bool,
    pub limits: BreakerLimits,
    pub budget: RetryBudget,
    pub connections: ConnectionSettings,
    /// The endpoint subset; `None` means all endpoints.
    pub subset: Option<Subset>,
    /// Locality settings; `None` uses the service's.
    pub locality: Option<LocalityPolicy>,
    /// TLS origination settings, if any.
    pub tls: Option<Arc<TlsSettings>>,
    /// The header that starts each connection, before TLS.
    pub proxy_protocol: Option<ProxyProtocol>,
    /// Whether endpoints outside the mesh are refused.
    pub requires_mesh_tls: bool,
    /// Whether a weighted route picks another backend while this one has no usable endpoint.
    pub skipped_if_unavailable: bool,
}

/// A version of the PROXY protocol.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ProxyProtocol {
    V1,
    V2,
}

/// A subset of a service's endpoints.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Subset {
    pub name: Arc<str>,
    /// The uids of its workloads.
    pub workloads: Arc<BTreeSet<String>>,
}

/// The configured load balancing algorithm.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub enum LbPolicy {
    #[default]
    PeakEwma,
    LeastRequest,
    RoundRobin,
    Random,
    /// Consistent hashing of a request attribute.
    Hash(HashSource),
}

/// Settings for upstream connections.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct ConnectionSettings {
    /// `None` uses the default.
    pub connect_timeout: Option<Duration>,
    /// `None` uses the pool's default.
    pub idle_timeout: Option<Duration>,
    /// Maximum requests per connection; `None` means unlimited.
    pub max_requests: Option<u32>,
    pub http_version: wire::connection_limits::HttpVersion,
}

impl TrafficPolicy {
    /// # Errors
    /// Names the invalid or unsupported field.
    pub fn compile(policy: Option<&wire::TrafficPolicy>) -> Result<Self, String> {
        let Some(policy) = policy else {
            return Ok(Self::default());
        };
        let balancer = policy.load_balancer.as_ref();
        let warmup = balancer.and_then(|balancer| balancer.warmup.as_ref());
        let limits = policy.limits.as_ref();
        let budget = policy.retry_budget.as_ref();
        let (proxy_protocol, tls) = match &policy.proxy_protocol {
            Some(header) => (Some(ProxyProtocol::compile(header.version)?), &header.tls),
            None => (None, &policy.tls),
        };

        Ok(Self {
            balancing: LbPolicy::compile(balancer.and_then(|balancer| balancer.choice.as_ref()))?,
            slow_start: warmup.map_or(Ok(SlowStart::default()), slow_start)?,
            outliers: match &policy.outlier_detection {
                Some(detection) => outlier_policy(detection)?,
                None => outlier::OutlierPolicy::default(),
            },
            has_outlier_detection: policy.outlier_detection.is_some(),
            limits: limits.map_or(BreakerLimits::default(), breaker_limits),
            budget: match budget {
                Some(budget) => RetryBudget {
                    percent: percent("retry_budget.percent", budget.percent)?,
                    min_retries: budget.least,
                },
                None => RetryBudget::default(),
            },
            connections: limits.map_or(Ok(ConnectionSettings::default()), connection_settings)?,
            subset: policy.members.as_ref().map(|subset| Subset {
                name: subset.name.as_str().into(),
                workloads: Arc::new(subset.workloads.iter().cloned().collect()),
            }),
            locality: balancer
                .and_then(|balancer| balancer.locality.as_ref())
                .map(LocalityPolicy::compile)
                .transpose()?,
            proxy_protocol,
            requires_mesh_tls: policy.requires_mesh_tls,
            skipped_if_unavailable: policy.skipped_if_unavailable,
            tls: tls
                .as_ref()
                .map(|tls| TlsSettings::compile(tls).map(Arc::new))
                .transpose()?,
        })
    }

    /// The subset's name, or `None` if the policy covers the whole service.
    pub fn subset_name(&self) -> Option<&Arc<str>> {
        self.subset.as_ref().map(|subset| &subset.name)
    }

    /// The subset's workload uids; `None` means all endpoints.
    pub fn workloads(&self) -> Option<&Arc<BTreeSet<String>>> {
        self.subset.as_ref().map(|subset| &subset.workloads)
    }
}

impl ProxyProtocol {
    fn compile(version: u32) -> Result<Self, String> {
        match version {
            1 => Ok(Self::V1),
            2 => Ok(Self::V2),
            _ => Err(format!("proxy_protocol.version: unknown value {version}")),
        }
    }
}

impl LbPolicy {
    fn compile(choice: Option<&Choice>) -> Result<Self, String> {
        Ok(match choice {
            None => Self::PeakEwma,
            Some(Choice::Simple(simple)) => match Simple::try_from(*simple) {
                Ok(Simple::PeakEwma) => Self::PeakEwma,
                Ok(Simple::LeastRequest) => Self::LeastRequest,
                Ok(Simple::RoundRobin) => Self::RoundRobin,
                Ok(Simple::Random) => Self::Random,
                Err(_) => return Err(format!("load_balancer.simple: unknown value {simple}")),
            },
            Some(Choice::Hash(key)) => Self::Hash(HashSource::compile(key)?),
        })
    }
}

fn slow_start(warmup: &wire::Warmup) -> Result<SlowStart, String> {
    let defaults = SlowStart::default();
    Ok(SlowStart {
        window: duration("load_balancer.warmup.duration", warmup.duration)?
            .unwrap_or(defaults.window),
        min_percent: match percent(
            "load_balancer.warmup.minimum_percent",
            warmup.minimum_percent,
        )? {
            0 => defaults.min_percent,
            min => min,
        },
    })
}

fn outlier_policy(detection: &wire::OutlierDetection) -> Result<outlier::OutlierPolicy, String> {
    let defaults = outlier::OutlierPolicy::default();
    let base_ejection = duration("outlier_detection.base_ejection", detection.base_ejection)?;
    let base_ejection = base_ejection.unwrap_or(defaults.base_ejection);
    let probation = duration(
        "outlier_detection.max_probation_ejection",
        detection.max_probation_ejection,
    )?;
    Ok(outlier::OutlierPolicy {
        probation: probation.is_some(),
        consecutive_gateway: detection.consecutive_gateway,
        consecutive_5xx: detection.consecutive_5xx,
        base_ejection,
        max_ejection: probation
            .unwrap_or(defaults.max_ejection)
            .max(base_ejection),
        interval: duration("outlier_detection.interval", detection.interval)?,
        max_percent: percent("outlier_detection.max_percent", detection.max_percent)?,
        min_health_percent: percent(
            "outlier_detection.min_health_percent",
            detection.min_health_percent,
        )?,
    })
}

fn breaker_limits(limits: &wire::ConnectionLimits) -> BreakerLimits {
    let or_unlimited = |limit: u32| if limit == 0 { u32::MAX } else { limit };
    BreakerLimits {
        connections: or_unlimited(limits.connections),
        pending: or_unlimited(limits.pending),
        requests: or_unlimited(limits.requests),
        retries: or_unlimited(limits.retries),
    }
}

fn connection_settings(limits: &wire::ConnectionLimits) -> Result<ConnectionSettings, String> {
    Ok(ConnectionSettings {
        connect_timeout: duration("limits.connect_timeout", limits.connect_timeout)?,
        idle_timeout: duration("limits.idle_timeout", limits.idle_timeout)?,
        max_requests: Some(limits.requests_per_connection).filter(|requests| *requests > 0),
        http_version: limits.http_version(),
    })
}

fn percent(field: &str, percent: u32) -> Result<u32, String> {
    match percent {
        0..=100 => Ok(percent),
        _ => Err(format!("{field}: {percent} is more than 100")),
    }
}

/// Converts a duration. Zero is treated as unset.
fn duration<D: TryInto<Duration>>(
    field: &str,
    wire: Option<D>,
) -> Result<Option<Duration>, String> {
    let duration = wire.map(TryInto::try_into).transpose();
    let duration = duration.map_err(|_| format!("{field} is negative"))?;
    Ok(duration
        .filter(|duration| !duration.is_zero())
        .map(|duration| duration.min(MAX_DURATION)))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn seconds(seconds: i64) -> Option<prost_types::Duration> {
        Some(prost_types::Duration { seconds, nanos: 0 })
    }

    #[test]
    fn unset_fields_use_the_defaults() {
        let default = Ok(TrafficPolicy::default());
        assert_eq!(TrafficPolicy::compile(None), default);
        let configured = wire::TrafficPolicy {
            load_balancer: Some(wire::LoadBalancer {
                choice: None,
                warmup: Some(wire::Warmup::default()),
                locality: None,
            }),
            limits: Some(wire::ConnectionLimits::default()),
            ..wire::TrafficPolicy::default()
        };
        assert_eq!(TrafficPolicy::compile(Some(&configured)), default);
    }

    #[test]
    fn configured_fields_are_compiled() {
        let configured = wire::TrafficPolicy {
            skipped_if_unavailable: false,
            proxy_protocol: None,
            requires_mesh_tls: false,
            load_balancer: Some(wire::LoadBalancer {
                choice: Some(Choice::Simple(Simple::RoundRobin.into())),
                warmup: Some(wire::Warmup {
                    duration: seconds(60),
                    minimum_percent: 20,
                }),
                locality: None,
            }),
            outlier_detection: Some(wire::OutlierDetection {
                max_probation_ejection: None,
                consecutive_5xx: 7,
                consecutive_gateway: 0,
                base_ejection: seconds(600),
                max_percent: 50,
                min_health_percent: 30,
                interval: seconds(15),
            }),
            limits: Some(wire::ConnectionLimits {
                http_version: 1,
                connections: 1,
                pending: 2,
                requests: 3,
                retries: 0,
                requests_per_connection: 5,
                connect_timeout: seconds(6),
                idle_timeout: seconds(i64::MAX),
            }),
            retry_budget: Some(wire::RetryBudget {
                percent: 0,
                least: 1,
            }),
            members: Some(wire::Members {
                name: "v1".to_owned(),
                workloads: vec!["a".to_owned()],
            }),
            tls: None,
        };
        let policy = TrafficPolicy::compile(Some(&configured)).unwrap();
        assert_eq!(policy.balancing, LbPolicy::RoundRobin);
        assert_eq!(policy.slow_start.window, Duration::from_secs(60));
        assert_eq!(policy.slow_start.min_percent, 20);
        assert_eq!(
            (
                policy.outliers.consecutive_gateway,
                policy.outliers.consecutive_5xx
            ),
            (0, 7)
        );
        assert_eq!(policy.outliers.max_ejection, Duration::from_secs(600));
        assert_eq!(
            (
                policy.outliers.max_percent,
                policy.outliers.min_health_percent
            ),
            (50, 30)
        );
        assert_eq!(policy.outliers.interval, Some(Duration::from_secs(15)));
        assert_eq!(
            policy.limits,
            BreakerLimits {
                connections: 1,
                pending: 2,
                requests: 3,
                retries: u32::MAX,
            }
        );
        let expected = ConnectionSettings {
            http_version: wire::connection_limits::HttpVersion::AsClient,
            connect_timeout: Some(Duration::from_secs(6)),
            idle_timeout: Some(MAX_DURATION),
            max_requests: Some(5),
        };
        assert_eq!(policy.connections, expected);
        let expected_budget = RetryBudget {
            percent: 0,
            min_retries: 1,
        };
        assert_eq!(policy.budget, expected_budget);
        assert_eq!(policy.subset_name().map(|name| &**name), Some("v1"));
        let workloads = policy.workloads().unwrap();
        assert!(workloads.contains("a") && workloads.len() == 1);
    }

    #[test]
    fn errors_name_the_invalid_field() {
        let check = |policy: wire::TrafficPolicy, expected: &str| {
            let error = TrafficPolicy::compile(Some(&policy)).unwrap_err();
            assert_eq!(error, expected);
        };
        check(
            wire::TrafficPolicy {
                retry_budget: Some(wire::RetryBudget {
                    percent: 101,
                    least: 0,
                }),
                ..Default::default()
            },
            "retry_budget.percent: 101 is more than 100",
        );
        check(
            wire::TrafficPolicy {
                limits: Some(wire::ConnectionLimits {
                    connect_timeout: seconds(-1),
                    ..Default::default()
                }),
                ..Default::default()
            },
            "limits.connect_timeout is negative",
        );
        let balanced = |choice| wire::TrafficPolicy {
            load_balancer: Some(wire::LoadBalancer {
                choice: Some(choice),
                ..Default::default()
            }),
            ..Default::default()
        };
        check(
            balanced(Choice::Simple(77)),
            "load_balancer.simple: unknown value 77",
        );
        check(
            balanced(Choice::Hash(wire::HashKey { from: None })),
            "load_balancer.hash: no key source is set",
        );
    }
}
