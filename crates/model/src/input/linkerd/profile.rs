// SPDX-License-Identifier: Apache-2.0
//! ServiceProfile: ordered routes with retries and timeouts, a retry budget, and weighted destination overrides.
//!
//! An invalid route or override is reported and left out. With an invalid budget, no route is retried.

use std::ops::RangeInclusive;
use std::time::Duration;

use kinds::linkerd as api;
use proto::waypoint as wire;
use proto::waypoint::request_condition::{Kind as Condition, List};

use super::traffic::{ERROR_STATUSES, MAX_RETRIES};
use crate::input::route::values::{self, proto_duration};
use crate::input::route::{
    Backend, BackendRef, HttpRule, Parent, ParentKey, Reachability, Reference, Route, Rules,
};
use crate::object::{NamespacedName, Problem};

const MAX_ROUTES: usize = 1024;
const MAX_OVERRIDES: usize = 64;
/// The maximum nesting of a request condition. Proxies limit the depth of the messages that they decode.
const MAX_DEPTH: usize = 8;
const STATUSES: RangeInclusive<u16> = 100..=599;
/// The gRPC statuses that Linkerd counts as failures.
const GRPC_FAILURES: [u32; 6] = [2, 4, 7, 13, 14, 15];

#[derive(Debug, Clone, PartialEq)]
pub struct Profile {
    /// The first that matches applies.
    pub routes: Vec<ProfileRoute>,
    pub budget: Budget,
    pub overrides: Vec<Override>,
    pub opaque_ports: Vec<RangeInclusive<u16>>,
}

#[derive(Debug, Clone, PartialEq)]
pub struct ProfileRoute {
    pub name: String,
    pub condition: wire::RequestCondition,
    /// The statuses that a response class matches, as disjoint ranges, and whether they are failures.
    pub failures: Vec<(RangeInclusive<u16>, bool)>,
    pub is_retryable: bool,
    pub timeout: Option<Duration>,
}

#[derive(Debug, Clone, Copy, PartialEq)]
pub struct Budget {
    pub ratio: f32,
    pub min_per_second: u32,
    pub ttl: Duration,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Override {
    pub host: String,
    /// `None` for the port that the client connected to.
    pub port: Option<u16>,
    /// In ten-thousandths.
    pub weight: u32,
    /// Its index in `spec.dstOverrides`.
    position: usize,
}

impl Default for Budget {
    fn default() -> Self {
        Self {
            ratio: 0.2,
            min_per_second: 10,
            ttl: Duration::from_secs(10),
        }
    }
}

/// Parses the first `max` entries of a list, and reports those that are left out.
fn parse_list<S, T>(
    (field, max): (&str, usize),
    specs: &[S],
    problems: &mut Vec<Problem>,
    parse: impl Fn(usize, &S) -> Result<T, Problem>,
) -> Vec<T> {
    if specs.len() > max {
        let reason = format!("has {} entries: only the first {max} are used", specs.len());
        problems.push(Problem::new(field, reason));
    }
    let mut parsed = Vec::new();
    for (position, spec) in specs.iter().take(max).enumerate() {
        match parse(position, spec) {
            Ok(value) => parsed.push(value),
            Err(problem) => problems.push(Problem::new(
                format!("{field}[{position}]{}", problem.field),
                format!("{}: the entry is left out", problem.reason),
            )),
        }
    }
    parsed
}

pub(crate) fn parse(spec: &api::ServiceProfileSpec, problems: &mut Vec<Problem>) -> Profile {
    let mut routes = parse_list(
        ("spec.routes", MAX_ROUTES),
        &spec.routes,
        problems,
        |_, spec| route(spec),
    );
    let budget = spec.retry_budget.as_ref().map(budget).transpose();
    let budget = budget.unwrap_or_else(|problem| {
        let reason = format!("{}: no route is retried", problem.reason);
        problems.push(Problem::new(
            format!("spec.retryBudget{}", problem.field),
            reason,
        ));
        routes
            .iter_mut()
            .for_each(|route| route.is_retryable = false);
        None
    });
    for route in routes.iter().filter(|route| route.is_retryable) {
        let mut failures = route.failures.iter();
        if failures.any(|(range, fails)| *fails && !ERROR_STATUSES.contains(range.start())) {
            let reason = format!(
                "route {:?}: waypoints do not retry statuses below 400",
                route.name
            );
            problems.push(Problem::new("spec.routes", reason));
        }
    }
    let overrides = ("spec.dstOverrides", MAX_OVERRIDES);
    let overrides = parse_list(overrides, &spec.dst_overrides, problems, destination);
    if !overrides.is_empty() && overrides.iter().all(|entry| entry.weight == 0) {
        let reason = "all weights are zero: every request fails";
        problems.push(Problem::new("spec.dstOverrides", reason));
    }
    let ports =
        |_, text: &String| linkerd_policy::parse_ports(text).map_err(|e| Problem::new("", e));
    let opaque_ports = parse_list(
        ("spec.opaquePorts", 1024),
        &spec.opaque_ports,
        problems,
        ports,
    );
    Profile {
        routes,
        budget: budget.unwrap_or_default(),
        overrides,
        opaque_ports: opaque_ports.concat(),
    }
}

fn route(spec: &api::ProfileRoute) -> Result<ProfileRoute, Problem> {
    if spec.name.is_empty() {
        return Err(Problem::new(".name", "is missing"));
    }
    let timeout = spec.timeout.as_deref().filter(|text| !text.is_empty());
    let timeout = timeout.map(values::istio_duration).transpose();
    let timeout = timeout.map_err(|reason| Problem::new(".timeout", reason))?;
    let condition = spec
        .condition
        .as_ref()
        .ok_or_else(|| "is missing".to_owned());
    let condition = condition.and_then(|condition| request_condition(condition, MAX_DEPTH));
    let mut classes = Vec::new();
    for (position, class) in spec.response_classes.iter().enumerate() {
        let invalid =
            |reason| Problem::new(format!(".responseClasses[{position}].condition"), reason);
        let condition = class
            .condition
            .as_ref()
            .ok_or_else(|| invalid("is missing"))?;
        check_response_match(condition).map_err(invalid)?;
        classes.push((condition, class.is_failure));
    }
    let mut failures: Vec<(RangeInclusive<u16>, bool)> = Vec::new();
    for status in STATUSES {
        let Some(&(_, fails)) = classes
            .iter()
            .find(|(class, _)| matches_status(class, status))
        else {
            continue;
        };
        match failures.last_mut() {
            Some((range, last)) if *last == fails && range.end() + 1 == status => {
                *range = *range.start()..=status;
            }
            _ => failures.push((status..=status, fails)),
        }
    }
    Ok(ProfileRoute {
        name: spec.name.clone(),
        condition: condition.map_err(|reason| Problem::new(".condition", reason))?,
        failures,
        is_retryable: spec.is_retryable,
        timeout: timeout.filter(|timeout| !timeout.is_zero()),
    })
}

fn request_condition(
    spec: &api::RequestMatch,
    depth: usize,
) -> Result<wire::RequestCondition, String> {
    let depth = depth.checked_sub(1);
    let depth = depth.ok_or_else(|| format!("is nested more than {MAX_DEPTH} levels deep"))?;
    let list = |specs: &[api::RequestMatch]| {
        let conditions = specs.iter().map(|spec| request_condition(spec, depth));
        let conditions: Result<_, _> = conditions.collect();
        conditions.map(|conditions| List { conditions })
    };
    let mut parts = Vec::new();
    if let Some(method) = spec.method.as_deref().filter(|method| !method.is_empty()) {
        if !values::is_token(method) {
            return Err(format!("{method:?} is not a method"));
        }
        parts.push(Condition::Method(method.to_ascii_uppercase()));
    }
    if let Some(regex) = spec.path_regex.as_deref().filter(|regex| !regex.is_empty()) {
        values::check_regex(regex.trim())?;
        parts.push(Condition::PathRegex(regex.trim().to_owned()));
    }
    parts.extend(
        spec.all
            .as_deref()
            .map(list)
            .transpose()?
            .map(Condition::All),
    );
    parts.extend(
        spec.any
            .as_deref()
            .map(list)
            .transpose()?
            .map(Condition::Any),
    );
    let not = spec.not.as_deref().map(std::slice::from_ref);
    parts.extend(not.map(list).transpose()?.map(Condition::None));
    let wrap = |kind| wire::RequestCondition { kind: Some(kind) };
    let mut conditions: Vec<_> = parts.into_iter().map(wrap).collect();
    match conditions.len() {
        0 => Err("has none of pathRegex, method, all, any and not".to_owned()),
        1 => Ok(conditions.remove(0)),
        _ => Ok(wrap(Condition::All(List { conditions }))),
    }
}

/// Both bounds of a status range. A missing one is open.
fn bounds(range: &api::StatusRange) -> (i64, i64) {
    let given = |bound: Option<i64>| bound.filter(|bound| *bound != 0);
    (
        given(range.min).unwrap_or(100),
        given(range.max).unwrap_or(599),
    )
}

fn check_response_match(spec: &api::ResponseMatch) -> Result<(), &'static str> {
    if *spec == api::ResponseMatch::default() {
        return Err("has none of status, all, any and not");
    }
    let range = spec.status.as_ref().map(bounds);
    if range.is_some_and(|(min, max)| min < 100 || max > 599 || min > max) {
        return Err("has a status range that is not ascending within 100 to 599");
    }
    let lists = spec.all.iter().chain(&spec.any).flatten();
    lists
        .chain(spec.not.as_deref())
        .try_for_each(check_response_match)
}

fn matches_status(spec: &api::ResponseMatch, status: u16) -> bool {
    let matches = |spec: &api::ResponseMatch| matches_status(spec, status);
    let range = spec.status.as_ref().map(bounds);
    range.is_none_or(|(min, max)| (min..=max).contains(&status.into()))
        && spec.all.iter().flatten().all(matches)
        && spec.any.as_ref().is_none_or(|any| any.iter().any(matches))
        && !spec.not.as_deref().is_some_and(matches)
}

#[expect(clippy::cast_possible_truncation, reason = "the range is checked")]
fn budget(spec: &api::RetryBudget) -> Result<Budget, Problem> {
    if !(0.0..=1000.0).contains(&spec.retry_ratio) {
        return Err(Problem::new(".retryRatio", "is not from 0 to 1000"));
    }
    let min_per_second = i32::try_from(spec.min_retries_per_second).ok();
    let min_per_second = min_per_second.and_then(|rate| u32::try_from(rate).ok());
    let allowed = Duration::from_secs(1)..=Duration::from_secs(60);
    let ttl = values::istio_duration(&spec.ttl).ok();
    let ttl = ttl.filter(|ttl| allowed.contains(ttl));
    Ok(Budget {
        ratio: spec.retry_ratio as f32,
        min_per_second: min_per_second
            .ok_or_else(|| Problem::new(".minRetriesPerSecond", "is negative or too large"))?,
        ttl: ttl.ok_or_else(|| Problem::new(".ttl", "is not a duration from 1s to 60s"))?,
    })
}

fn destination(position: usize, spec: &api::DestinationOverride) -> Result<Override, Problem> {
    let authority = spec.authority.replace(".:", ":").to_ascii_lowercase();
    let (host, port) = values::authority(authority.trim_end_matches('.'))
        .map_err(|reason| Problem::new(".authority", reason))?;
    let text = match &spec.weight {
        serde_json::Value::Null => "0".to_owned(),
        serde_json::Value::String(text) => text.clone(),
        other => other.to_string(),
    };
    let (number, factor) = match (text.strip_suffix('m'), text.strip_suffix('k')) {
        (Some(number), _) => (number, 10.0),
        (_, Some(number)) => (number, 1e7),
        _ => (&*text, 1e4),
    };
    let weight = number.parse::<f64>().ok();
    let weight = weight.and_then(|number| whole(number * factor));
    let invalid = || {
        Problem::new(
            ".weight",
            format!("{text:?} is not a quantity from 0 to 429496"),
        )
    };
    Ok(Override {
        host: host.to_owned(),
        port,
        weight: weight.ok_or_else(invalid)?,
        position,
    })
}

/// The nearest whole number, if it fits.
#[expect(
    clippy::cast_possible_truncation,
    clippy::cast_sign_loss,
    reason = "the range is checked"
)]
fn whole(number: f64) -> Option<u32> {
    ((0.0..=f64::from(u32::MAX)).contains(&number)).then_some(number.round() as u32)
}

impl Profile {
    /// Whether it replaces the routes and annotations of its service.
    pub fn takes_precedence(&self) -> bool {
        !self.routes.is_empty() || !self.overrides.is_empty()
    }

    /// The overrides as backends. Without any, traffic goes to the service itself.
    pub(crate) fn backends(&self) -> Vec<Backend> {
        let backend = |entry: &Override| Backend {
            weight: entry.weight,
            target: BackendRef {
                field: format!("spec.dstOverrides[{}]", entry.position),
                reference: Reference::Destination {
                    host: entry.host.as_str().into(),
                    port: entry.port,
                    subset: None,
                },
            },
            filters: Vec::new(),
        };
        self.overrides.iter().map(backend).collect()
    }

    /// The route that makes the index track the profile's service and backends. Its one rule is for the requests that
    /// match none of the profile's routes.
    pub(crate) fn default_route(&self, service: NamespacedName) -> Route {
        let mut message = wire::HttpRule {
            name: "default".to_owned(),
            ..wire::HttpRule::default()
        };
        if !self.overrides.is_empty() && self.overrides.iter().all(|entry| entry.weight == 0) {
            "has no destination override with a non-zero weight".clone_into(&mut message.invalid);
        }
        Route {
            created: 0,
            parents: vec![Parent {
                reference: kinds::ParentReference::default(),
                object: ParentKey::Service(service),
            }],
            hosts: Vec::new(),
            rules: Rules::Http(vec![HttpRule {
                message,
                filters: Vec::new(),
                backends: self.backends(),
                reachability: Reachability::Reachable,
                invalid: false,
            }]),
            rate_limit: None,
            errors: Vec::new(),
        }
    }

    /// One rule for each route, with the backends of the resolved default rule.
    pub(crate) fn rules(&self, default: &wire::HttpRule) -> Vec<wire::HttpRule> {
        let rule = |route: &ProfileRoute| wire::HttpRule {
            name: route.name.clone(),
            matches: vec![wire::HttpMatch {
                condition: Some(route.condition.clone()),
                ..wire::HttpMatch::default()
            }],
            timeouts: route.timeout.map(|timeout| wire::Timeouts {
                request: Some(proto_duration(timeout)),
                until_headers: true,
                ..wire::Timeouts::default()
            }),
            retry: route.is_retryable.then(|| route.retry(self.budget)),
            ..default.clone()
        };
        self.routes.iter().map(rule).collect()
    }
}

impl ProfileRoute {
    /// Failures are retried at once, for as long as the budget allows.
    fn retry(&self, budget: Budget) -> wire::Retry {
        let class = |status: u16| {
            let found = self
                .failures
                .iter()
                .find(|(range, _)| range.contains(&status));
            found.map(|(_, is_failure)| *is_failure)
        };
        let codes = ERROR_STATUSES.filter(|status| class(*status).unwrap_or(*status >= 500));
        wire::Retry {
            attempts: MAX_RETRIES.into(),
            codes: codes.map(u32::from).collect(),
            backoff: Some(proto_duration(Duration::ZERO)),
            grpc_codes: match class(200) {
                None => GRPC_FAILURES.to_vec(),
                Some(_) => Vec::new(),
            },
            except_resets: true,
            ratio: Some(wire::RetryRatio {
                per_thousand: whole(f64::from(budget.ratio) * 1000.0).unwrap_or_default(),
                min_per_second: budget.min_per_second,
                window: Some(proto_duration(budget.ttl)),
            }),
            ..wire::Retry::default()
        }
    }
}
