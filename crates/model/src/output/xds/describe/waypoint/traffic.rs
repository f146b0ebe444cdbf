// SPDX-License-Identifier: Apache-2.0
//! Renders a port's traffic policy on one line: subset, load balancing, outlier detection, circuit breakers and TLS.

use proto::waypoint as wire;
use proto::waypoint::hash_key::From;
use proto::waypoint::load_balancer::Choice;

use super::seconds;

pub(super) fn policy(policy: &wire::TrafficPolicy) -> String {
    let mut parts = Vec::new();
    if let Some(members) = &policy.members {
        parts.push(format!(
            "subset {} of {:?}",
            members.name, members.workloads
        ));
    }
    if let Some(balancer) = &policy.load_balancer {
        parts.extend(balancer.choice.as_ref().map(choice));
        parts.extend(balancer.warmup.as_ref().map(|warmup| {
            let duration = warmup.duration.map_or_else(String::new, seconds);
            format!("warmup {duration} from {} %", warmup.minimum_percent)
        }));
        parts.extend(balancer.locality.as_ref().map(locality));
    }
    if let Some(outliers) = &policy.outlier_detection {
        parts.push(format!(
            "outlier detection: {} consecutive 5xx or {} gateway errors, base ejection {}, max ejected {} %, min health {} %",
            outliers.consecutive_5xx,
            outliers.consecutive_gateway,
            outliers.base_ejection.map_or_else(|| "-".to_owned(), seconds),
            outliers.max_percent,
            outliers.min_health_percent
        ));
        parts.extend(
            outliers
                .interval
                .map(|time| format!("interval {}", seconds(time))),
        );
    }
    if let Some(limits) = &policy.limits {
        let maximums = [
            ("connections", limits.connections),
            ("pending", limits.pending),
            ("requests", limits.requests),
            ("retries", limits.retries),
            ("requests per connection", limits.requests_per_connection),
        ];
        let configured = maximums.into_iter().filter(|(_, max)| *max > 0);
        parts.extend(configured.map(|(label, max)| format!("at most {max} {label}")));
        for (label, time) in [
            ("connect", limits.connect_timeout),
            ("idle", limits.idle_timeout),
        ] {
            parts.extend(time.map(|time| format!("{label} {}", seconds(time))));
        }
        if limits.http_version != 0 {
            parts.push(format!(
                "HTTP version {}",
                limits.http_version().as_str_name()
            ));
        }
    }
    if let Some(budget) = &policy.retry_budget {
        parts.push(format!(
            "retry budget {} %, at least {}",
            budget.percent, budget.least
        ));
    }
    parts.extend(policy.tls.as_ref().map(tls));
    match parts.is_empty() {
        true => "defaults".to_owned(),
        false => parts.join("; "),
    }
}

fn locality(locality: &wire::LocalityPreference) -> String {
    let mut parts = Vec::new();
    for distribution in &locality.distribute {
        let to = distribution.to.iter();
        let to: Vec<_> = to
            .map(|share| format!("{} {}", share.to, share.weight))
            .collect();
        parts.push(format!(
            "from {} to {}",
            distribution.from,
            to.join(" and ")
        ));
    }
    let scopes: Vec<_> = locality.scopes().map(|scope| scope.as_str_name()).collect();
    if !scopes.is_empty() {
        parts.push(format!("by {}", scopes.join("/")));
    }
    let failover = locality.failover.iter();
    parts.extend(failover.map(|rule| format!("failover from {} to {}", rule.from, rule.to)));
    match parts.is_empty() {
        true => "no locality preference".to_owned(),
        false => format!("locality {}", parts.join(", ")),
    }
}

fn tls(tls: &wire::Tls) -> String {
    let prefix = if tls.server_name_from_request {
        "the requested host under "
    } else {
        ""
    };
    let mut text = format!("TLS with {prefix}{}", tls.server_name);
    if !tls.subject_alt_names.is_empty() {
        text += &format!(" as {:?}", tls.subject_alt_names);
    }
    text += &match (tls.given_authorities.as_str(), tls.authorities.as_str()) {
        ("", "") => " verified by the system roots".to_owned(),
        ("", file) => format!(" verified by {file}"),
        (inline, _) => {
            let count = inline.matches("-----BEGIN CERTIFICATE-----").count();
            format!(" verified by {count} inline CA certificates")
        }
    };
    if let Some(client_cert) = &tls.certificate {
        text += &format!(" with client certificate {}", client_cert.chain);
        if !client_cert.namespace.is_empty() {
            text += &format!(" for waypoints in {}", client_cert.namespace);
        }
    }
    text
}

fn choice(choice: &Choice) -> String {
    match choice {
        Choice::Simple(simple) => wire::load_balancer::Simple::try_from(*simple)
            .map_or("?", |simple| simple.as_str_name())
            .to_owned(),
        Choice::Hash(key) => match &key.from {
            Some(From::Header(name)) => format!("hash of header {name}"),
            Some(From::Cookie(cookie)) => format!("hash of cookie {}", cookie.name),
            Some(From::Query(name)) => format!("hash of parameter {name}"),
            Some(From::SourceIp(())) => "hash of the client's address".to_owned(),
            None => "?".to_owned(),
        },
    }
}
