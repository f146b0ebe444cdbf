// SPDX-License-Identifier: Apache-2.0
//! Parses the TLS and TCP rules of a VirtualService.

use kinds::virtual_service as vs;

use super::{HostContext, MAX_BACKENDS, MAX_MATCHES, ScopedMatch, VirtualL4Rule, port, weight};
use crate::input::route::{Backend, RouteErrors};
use crate::object::Labels;
use crate::status::summarize;

fn l4_backends(
    route: &[vs::RouteDestination],
    at: &str,
    context: HostContext<'_>,
    rule_errors: &mut RouteErrors,
) -> Vec<Backend> {
    rule_errors.check_len(MAX_BACKENDS, route.len(), &format!("{at}.route"));
    let is_only = route.len() == 1;
    let mut backends = Vec::new();
    for (position, entry) in route.iter().take(MAX_BACKENDS).enumerate() {
        let at = format!("{at}.route[{position}]");
        rule_errors.add_unknown(&at, &entry.unknown_fields);
        let weight = weight(entry.weight, is_only, &at, rule_errors);
        if weight > 0 {
            backends.push(Backend {
                weight,
                target: context.target(&entry.destination, at + ".destination", rule_errors),
                filters: Vec::new(),
            });
        }
    }
    backends
}

/// The fields that TLS and TCP matches have in common.
struct L4Match<'a> {
    sni_hosts: &'a [String],
    subnets: &'a [String],
    port: Option<i64>,
    source_labels: &'a Labels,
    source_namespace: &'a Option<String>,
    gateways: &'a [String],
    unknown: &'a kinds::UnknownFields,
}

fn parse_rule<'a>(
    matches: impl ExactSizeIterator<Item = L4Match<'a>>,
    route: &[vs::RouteDestination],
    unknown: &kinds::UnknownFields,
    at: &str,
    context: HostContext<'_>,
    errors: &mut RouteErrors,
) -> Option<VirtualL4Rule> {
    let mut rule_errors = RouteErrors::default();
    rule_errors.add_unknown(at, unknown);
    let match_count = matches.len();
    rule_errors.check_len(MAX_MATCHES, match_count, &format!("{at}.match"));
    let mut parsed = Vec::new();
    for (position, spec) in matches.take(MAX_MATCHES).enumerate() {
        let at = format!("{at}.match[{position}]");
        rule_errors.add_unknown(&at, spec.unknown);
        if !spec.subnets.is_empty() {
            rule_errors.add(format!("{at}.destinationSubnets"), "is not supported");
        }
        let source = (spec.gateways, spec.source_labels);
        let proxies = context.proxies(source, [true; 2], &at, errors);
        if let (Ok(port), Some(proxies)) = (port(spec.port, &at, &mut rule_errors), proxies) {
            parsed.push(ScopedMatch {
                proxies,
                port,
                client_namespace: spec
                    .source_namespace
                    .clone()
                    .filter(|name| !name.is_empty()),
                condition: spec.sni_hosts.to_vec(),
            });
        }
    }
    let backends = l4_backends(route, at, context, &mut rule_errors);
    let invalid = match rule_errors.0.as_slice() {
        [] if backends.is_empty() => "has no backend with a non-zero weight".to_owned(),
        [] => String::new(),
        errors => summarize(errors),
    };
    errors.0.extend(rule_errors.0);
    // An empty list of matches would match everything.
    (match_count == 0 || !parsed.is_empty()).then_some(VirtualL4Rule {
        matches: parsed,
        backends,
        invalid,
    })
}

pub(super) fn tls(
    rule: &vs::TlsRoute,
    at: &str,
    context: HostContext<'_>,
    errors: &mut RouteErrors,
) -> Option<VirtualL4Rule> {
    let matches = rule.r#match.iter().map(|spec| L4Match {
        sni_hosts: &spec.sni_hosts,
        subnets: &spec.destination_subnets,
        port: spec.port,
        source_labels: &spec.source_labels,
        source_namespace: &spec.source_namespace,
        gateways: &spec.gateways,
        unknown: &spec.unknown_fields,
    });
    parse_rule(
        matches,
        &rule.route,
        &rule.unknown_fields,
        at,
        context,
        errors,
    )
}

pub(super) fn tcp(
    rule: &vs::TcpRoute,
    at: &str,
    context: HostContext<'_>,
    errors: &mut RouteErrors,
) -> Option<VirtualL4Rule> {
    let matches = rule.r#match.iter().map(|spec| L4Match {
        sni_hosts: &[],
        subnets: &spec.destination_subnets,
        port: spec.port,
        source_labels: &spec.source_labels,
        source_namespace: &spec.source_namespace,
        gateways: &spec.gateways,
        unknown: &spec.unknown_fields,
    });
    parse_rule(
        matches,
        &rule.route,
        &rule.unknown_fields,
        at,
        context,
        errors,
    )
}
