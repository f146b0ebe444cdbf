// SPDX-License-Identifier: Apache-2.0
//! MeshConfig's defaults for waypoints: retries, locality and telemetry. They apply where no route, DestinationRule or
//! Telemetry has a setting of its own.

use proto::waypoint as wire;

use super::{Settings, field};
use crate::input::istio::telemetry::Telemetry;
use crate::input::istio::{destination_rule, telemetry, virtual_service};
use crate::object::Problem;

/// The defaults, translated.
#[derive(Debug, Clone, PartialEq, Default)]
pub(crate) struct MeshDefaults {
    pub retry: Option<wire::Retry>,
    locality: Option<wire::LocalityPreference>,
    /// The broadest level of a waypoint's telemetry.
    pub telemetry: Option<Telemetry>,
    /// The format of the built-in provider `envoy`; None for Istio's default format.
    pub log_format: Option<wire::access_log::Format>,
}

impl MeshDefaults {
    /// Translates the settings, and adds unsupported ones to `problems`.
    pub(crate) fn new(settings: &Settings, problems: &mut Vec<Problem>) -> Self {
        let retries = settings.retries.as_ref();
        let locality = settings.locality.as_ref();
        Self {
            retry: retries.and_then(|spec| {
                virtual_service::default_retry(spec, &field("defaultHttpRetryPolicy"), problems)
            }),
            locality: locality
                .map(|spec| {
                    destination_rule::default_locality(spec, &field("localityLbSetting"), problems)
                })
                .filter(|preference| *preference != wire::LocalityPreference::default()),
            telemetry: telemetry::defaults(settings, problems),
            log_format: telemetry::default_format(settings, problems),
        }
    }

    /// Gives the default retry policy to a service, and to those of its rules that have none.
    pub(crate) fn add_retry(&self, service: &mut wire::Service) {
        service.default_retry.clone_from(&self.retry);
        let tables = service.ports.iter_mut().flat_map(|port| &mut port.tables);
        for route in tables.flat_map(|table| &mut table.http) {
            self.add_route_retry(route);
        }
    }

    /// Gives the default retry policy to the rules of a route that have none.
    pub(crate) fn add_route_retry(&self, route: &mut wire::HttpRoute) {
        let Some(retry) = &self.retry else { return };
        for rule in &mut route.rules {
            rule.retry.get_or_insert_with(|| retry.clone());
        }
    }

    /// The locality preference of a destination that has none. As in Istio, failover needs outlier detection.
    pub(crate) fn locality(
        &self,
        policy: Option<&wire::TrafficPolicy>,
    ) -> Option<&wire::LocalityPreference> {
        let balancer = policy.and_then(|policy| policy.load_balancer.as_ref());
        let has_own = balancer.is_some_and(|balancer| balancer.locality.is_some());
        let detects_outliers = policy.is_some_and(|policy| policy.outlier_detection.is_some());
        let applies =
            |mesh: &&wire::LocalityPreference| detects_outliers || !mesh.distribute.is_empty();
        self.locality.as_ref().filter(applies).filter(|_| !has_own)
    }
}
