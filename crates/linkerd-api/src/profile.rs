// SPDX-License-Identifier: Apache-2.0
//! The profile of a destination: a Service's ServiceProfile, or the endpoint behind any other address.

use std::net::SocketAddr;

use linkerd2_proxy_api::destination::{
    self as api, DestinationProfile, request_match, response_match,
};
use model::index::Index;
use model::index::linkerd::{Declared, Dependencies, Endpoint, ServiceTarget, Target};
use model::linkerd_routes::{Profile, ProfileRoute};
use proto::waypoint::{RequestCondition, request_condition};

use crate::convert::{self, duration, labels, seconds};
use crate::endpoint::describe;
use crate::topics::Query;

const DEFAULT_BUDGET: api::RetryBudget = api::RetryBudget {
    retry_ratio: 0.2,
    min_retries_per_second: 10,
    ttl: Some(seconds(10)),
};

#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub(crate) struct ProfileQuery {
    pub(crate) target: Target,
    pub(crate) client_namespace: String,
    pub(crate) client_zone: String,
}

impl Query for ProfileQuery {
    type Answer = DestinationProfile;

    fn answer(&self, index: &Index) -> (DestinationProfile, Dependencies) {
        let no_workloads = Dependencies::WorkloadsIn(Vec::new());
        match (index.linkerd_resolve(&self.target), &self.target) {
            (Some(target), _) if target.pod.is_some() => {
                let (set, dependencies) = index.linkerd_endpoints(&target);
                let endpoint = set.and_then(|set| set.endpoints.into_iter().next());
                (
                    endpoint
                        .map(|endpoint| self.of_endpoint(index, &endpoint))
                        .unwrap_or_default(),
                    dependencies,
                )
            }
            (Some(target), _) => (
                self.of_service(index, &target).unwrap_or_default(),
                no_workloads,
            ),
            (None, Target::Address(address)) => {
                (self.of_address(index, *address), Dependencies::AllWorkloads)
            }
            (None, Target::Host(..)) => (DestinationProfile::default(), no_workloads),
        }
    }
}

impl ProfileQuery {
    fn of_address(&self, index: &Index, address: SocketAddr) -> DestinationProfile {
        let endpoint = index.linkerd_endpoint(address);
        self.of_endpoint(
            index,
            &endpoint.unwrap_or_else(|| Endpoint::unknown(address)),
        )
    }

    fn of_endpoint(&self, index: &Index, endpoint: &Endpoint) -> DestinationProfile {
        DestinationProfile {
            endpoint: Some(describe(endpoint, &self.client_zone)),
            opaque_protocol: index.linkerd_is_opaque(endpoint.address),
            retry_budget: Some(DEFAULT_BUDGET),
            ..DestinationProfile::default()
        }
    }

    /// `None` if the Service or its port does not exist.
    fn of_service(&self, index: &Index, target: &ServiceTarget) -> Option<DestinationProfile> {
        let (service, port) = (&target.service, index.linkerd_service_port(target)??);
        let mut message = DestinationProfile {
            fully_qualified_name: port.host,
            opaque_protocol: port.protocol == Declared::Opaque,
            retry_budget: Some(DEFAULT_BUDGET),
            parent_ref: Some(convert::service(
                &service.namespace,
                &service.name,
                target.port,
            )),
            ..DestinationProfile::default()
        };
        if let Some((name, profile)) = index.linkerd_profile(service, &self.client_namespace) {
            message.opaque_protocol |= profile
                .opaque_ports
                .iter()
                .any(|range| range.contains(&target.port));
            if !port.has_waypoint {
                let kind = ("linkerd.io", "ServiceProfile");
                message.profile_ref = Some(convert::resource(kind, &name.namespace, &name.name, 0));
                add_routes(&mut message, profile, target.port);
            }
        }
        Some(message)
    }
}

fn add_routes(message: &mut DestinationProfile, profile: &Profile, port: u16) {
    message.routes = profile.routes.iter().map(route).collect();
    message.retry_budget = Some(api::RetryBudget {
        retry_ratio: profile.budget.ratio,
        min_retries_per_second: profile.budget.min_per_second,
        ttl: Some(duration(profile.budget.ttl)),
    });
    let overrides = profile.overrides.iter().map(|to| api::WeightedDst {
        authority: format!("{}:{}", to.host, to.port.unwrap_or(port)),
        weight: to.weight,
        backend_ref: None,
    });
    message.dst_overrides = overrides.collect();
}

fn route(route: &ProfileRoute) -> api::Route {
    let classes = route.failures.iter().map(|(statuses, is_failure)| {
        let (min, max) = ((*statuses.start()).into(), (*statuses.end()).into());
        api::ResponseClass {
            condition: Some(api::ResponseMatch {
                r#match: Some(response_match::Match::Status(api::HttpStatusRange {
                    min,
                    max,
                })),
            }),
            is_failure: *is_failure,
        }
    });
    api::Route {
        condition: Some(condition(&route.condition)),
        response_classes: classes.collect(),
        metrics_labels: labels([("route", route.name.as_str())]),
        is_retryable: route.is_retryable,
        timeout: route.timeout.map(duration),
    }
}

fn condition(of: &RequestCondition) -> api::RequestMatch {
    use request_condition::Kind;
    use request_match::{Match, Seq};
    let message = |kind| api::RequestMatch {
        r#match: Some(kind),
    };
    let list = |list: &request_condition::List| Seq {
        matches: list.conditions.iter().map(condition).collect(),
    };
    message(match &of.kind {
        None => Match::All(Seq::default()),
        Some(Kind::All(all)) => Match::All(list(all)),
        Some(Kind::Any(any)) => Match::Any(list(any)),
        Some(Kind::None(none)) => Match::Not(Box::new(message(Match::Any(list(none))))),
        Some(Kind::PathRegex(regex)) => Match::Path(api::PathMatch {
            regex: regex.clone(),
        }),
        Some(Kind::Method(method)) => Match::Method(convert::method(method)),
    })
}
