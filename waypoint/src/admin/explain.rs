// SPDX-License-Identifier: Apache-2.0
//! `/debug/explain`: shows how a hypothetical request would be authorized and routed, using the same code as real
//! requests. It calls no authorizer, and sends, counts and records nothing. The response notes what it cannot determine
//! (an ext_authz decision, whether a limit is exhausted).

use std::net::{IpAddr, SocketAddr};
use std::sync::OnceLock;

use admin_api::waypoint::Explanation;
use http::{HeaderName, HeaderValue, Method, StatusCode};
use l7_proxy::policy::{ConnectionAttrs, EffectivePolicies, inbound};
use l7_proxy::proxy::Proxy;
use l7_proxy::state::XdsState;
use l7_rules::authz::rbac;
use l7_rules::plugin::PluginKind;
use l7_rules::route::session::UnixTime;
use l7_rules::route::{LocalAction, RouteAction, Table};
use l7_rules::validate::path;
use l7_rules::{route, validate};
use mesh::NamespacedHostname;
use ops::admin::{AdminRequest, AdminResponse, json, text};
use spiffe::SpiffeId;

const USAGE: &str = "usage: GET /debug/explain?service=<namespace>/<host>&port=<port>&source=<SPIFFE id>\n\
optional: ip=<client IP> method=<GET> path=</> header=<name: value>, repeatable\n";

/// Maximum number of `header` parameters.
const MAX_HEADERS: usize = 64;

/// The hypothetical request, parsed from the query.
#[derive(Debug)]
struct ExplainRequest {
    service: NamespacedHostname,
    port: u16,
    source: SpiffeId,
    ip: Option<IpAddr>,
    head: http::request::Parts,
}

pub(super) fn handle(proxy: &Proxy, request: &AdminRequest) -> AdminResponse {
    match ExplainRequest::parse(&request.query) {
        Ok(input) => json(&explain(input, &proxy.state.read())),
        Err(reason) => text(StatusCode::BAD_REQUEST, format!("{reason}\n{USAGE}")),
    }
}

impl ExplainRequest {
    /// # Errors
    /// Names the missing or invalid parameter.
    fn parse(query: &[(String, String)]) -> Result<Self, String> {
        let (mut service, mut port, mut source, mut ip) = (None, None, None, None);
        let mut method = Method::GET;
        let mut path = "/";
        let mut headers = Vec::new();
        for (key, value) in query {
            let invalid = |kind: &str| format!("{key}: {value:?} is not a valid {kind}");
            match key.as_str() {
                "service" => {
                    let (namespace, host) = value
                        .split_once('/')
                        .ok_or_else(|| invalid("namespace/host"))?;
                    service = Some(NamespacedHostname {
                        namespace: namespace.into(),
                        hostname: host.into(),
                    });
                }
                "port" => port = Some(value.parse().map_err(|_| invalid("port"))?),
                "source" => source = Some(value.parse().map_err(|_| invalid("SPIFFE id"))?),
                "ip" => ip = Some(value.parse().map_err(|_| invalid("address"))?),
                "method" => method = value.parse().map_err(|_| invalid("method"))?,
                "path" => path = value,
                "header" if headers.len() < MAX_HEADERS => {
                    let (name, value) = value.split_once(':').ok_or_else(|| invalid("header"))?;
                    let name: HeaderName = name.trim().parse().map_err(|_| invalid("header"))?;
                    let value: HeaderValue = value.trim().parse().map_err(|_| invalid("header"))?;
                    headers.push((name, value));
                }
                "header" => return Err(format!("header: more than {MAX_HEADERS}")),
                _ => return Err(format!("unknown parameter {key}")),
            }
        }
        let service = service.ok_or("service is missing")?;
        let mut request = http::Request::builder().method(method).uri(path);
        if !headers.iter().any(|(name, _)| name == http::header::HOST) {
            request = request.header(http::header::HOST, &*service.hostname);
        }
        for (name, value) in headers {
            request = request.header(name, value);
        }
        let request = request.body(());
        let request = request.map_err(|error| format!("path: {path:?}: {error}"))?;
        Ok(Self {
            service,
            port: port.ok_or("port is missing")?,
            source: source.ok_or("source is missing")?,
            ip,
            head: request.into_parts().0,
        })
    }
}

fn explain(mut input: ExplainRequest, state: &XdsState) -> Explanation {
    let mut explanation = Explanation::default();
    if input.ip.is_none() {
        explanation
            .notes
            .push("no ip was given: IP rules are evaluated against 0.0.0.0".to_owned());
    }
    match evaluate(&mut input, state, &mut explanation) {
        Ok(reason) => (explanation.allowed, explanation.reason) = (true, reason),
        Err(reason) => explanation.reason = reason,
    }
    explanation
}

/// Authorizes and routes the request, filling in `explanation`. Returns the verdict.
///
/// # Errors
/// The reason why the request would be rejected.
fn evaluate(
    input: &mut ExplainRequest,
    state: &XdsState,
    explanation: &mut Explanation,
) -> Result<String, String> {
    let policies = EffectivePolicies::lookup(state, Some(&input.service))
        .map_err(|error| error.to_string())?;
    let served = state.served.get(&input.service);
    let plugins = served.map_or(&policies.settings.plugins, |service| &service.plugins);
    let applies = |kind| plugins.select(kind, input.port).next().is_some();
    if applies(PluginKind::Http) || applies(PluginKind::Network) {
        let note = "Wasm plugins apply to this request, and are not evaluated here";
        explanation.notes.push(note.to_owned());
    }
    let head = &mut input.head;
    let target = validate::request(&head.method, head.version, &head.uri, &head.headers);
    let target = target.map_err(|error| error.to_string())?;
    let normalization = policies.settings.normalization;
    let path = path::normalize(target.path, normalization).map_err(|error| error.to_string())?;
    let (authority, path) = (target.authority.to_owned(), path.into_owned());
    let query = target.query.map(str::to_owned);
    let upgrade = validate::upgrade(head.version, &head.headers);
    validate::remove_hop_by_hop(&mut head.headers);
    if let Some(protocol) = upgrade {
        head.headers.insert(http::header::UPGRADE, protocol);
    }
    let now = std::time::SystemTime::now().duration_since(std::time::UNIX_EPOCH);
    let now = now.map_or(0, |since| since.as_secs());
    let seconds = i64::try_from(now).unwrap_or(i64::MAX);
    let jwt = policies.authenticate(head, seconds);
    let jwt = jwt.map_err(|error| format!("JWT rejected: {error}"))?;
    let ip = input.ip.unwrap_or(IpAddr::from([0, 0, 0, 0]));
    let name = &input.service;
    let service = state.mesh.service(&name.namespace, &name.hostname);
    let addresses = service.map(|service| service.vips.iter().map(|vip| vip.address));
    let destination_ips: Vec<IpAddr> = addresses.into_iter().flatten().collect();
    let connection = ConnectionAttrs {
        source_ip: ip,
        identity: Some(input.source.clone()),
        destination: SocketAddr::new(destination_ips.first().copied().unwrap_or(ip), input.port),
        destination_ips: destination_ips.into(),
        service: Some(name.clone()),
        server_name: OnceLock::new(),
        routed: OnceLock::new(),
        endpoint: OnceLock::new(),
        flow: OnceLock::new(),
        protocol: network_policy::Protocol::Tcp,
    };
    let claims = jwt.as_ref().map(|jwt| &jwt.claims);
    let access = policies.http_context(
        &connection,
        rbac::RequestAttrs {
            method: head.method.as_str(),
            authority: &authority,
            path: &path,
            query: head.uri.query(),
            headers: &head.headers,
            jwt: claims,
            assumption: None,
        },
    );
    for custom in policies.custom_matches(&access) {
        let suffix = if custom.dry_run { " (dry run)" } else { "" };
        explanation
            .authorizers
            .push(format!("{} by {}{suffix}", custom.authorizer, custom.rule));
    }
    let decision = policies.decide(&access);
    explanation.dry_run = decision.dry_run.as_ref().map(ToString::to_string);
    let verdict = decision.verdict.to_string();
    if decision.verdict.is_denied() {
        return Err(verdict);
    }
    let port = served.and_then(|served| served.port(input.port));
    let port = port.ok_or_else(|| format!("the service has no port {}", input.port))?;
    let request = route::RouteRequest {
        method: &head.method,
        scheme: "http",
        authority: &authority,
        port: input.port,
        path: &path,
        query: query.as_deref(),
        headers: &head.headers,
        downstream: None,
        claims,
    };
    let is_opaque = matches!(port.protocol, route::Protocol::Tcp | route::Protocol::Tls);
    let mut backend = Some((input.service.clone(), input.port));
    match port.table(input.source.namespace()) {
        None => explanation.destination = Some(format!("{}:{}", input.service, input.port)),
        Some(Table::Http(table)) => {
            let now = UnixTime(now.try_into().unwrap_or(u32::MAX));
            let action = table.route(&request, now, &mut rand::rng());
            explanation.route = action.rule().map(|rule| rule.name.to_string());
            backend = None;
            explanation.destination = Some(match &action {
                RouteAction::Forward(forward) => {
                    let to = forward.destination;
                    backend = Some((
                        NamespacedHostname::new(&*to.namespace, &*to.hostname),
                        to.port,
                    ));
                    if forward.rule.name.namespace != input.service.namespace {
                        explanation.notes.push("the route is from another namespace: the backend's policies apply too, and are not evaluated here".to_owned());
                    }
                    format!("{}/{}:{}", to.namespace, to.hostname, to.port)
                }
                RouteAction::Local(LocalAction::Redirect {
                    status, location, ..
                }) => {
                    let location = location.to_str().unwrap_or("?");
                    format!("{} to {location}", status.as_u16())
                }
                RouteAction::Local(LocalAction::Preflight { status, .. }) => {
                    format!("{} (CORS preflight)", status.as_str())
                }
                RouteAction::Local(LocalAction::Direct { .. }) => "direct response".to_owned(),
                RouteAction::Local(LocalAction::Reject { reason, .. }) => {
                    return Err(format!("{}: {reason}", reason.status().as_u16()));
                }
            });
        }
        Some(Table::Tls(_) | Table::Tcp(_)) => {
            backend = None;
            explanation
                .notes
                .push("the port is TCP or TLS, so routing is per connection".to_owned());
        }
    }
    if let Some((service, port)) = &backend {
        let request = Some(&request).filter(|_| !is_opaque);
        let audited = inbound::check_service(state, (service, *port), &connection, request);
        if let Some(policy) = audited.map_err(|failure| failure.to_string())? {
            explanation.dry_run = Some(format!("denied by policy {policy}"));
        }
    }
    Ok(verdict)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn notes_are_present_even_if_empty() {
        let response = serde_json::to_value(Explanation::default()).unwrap();
        assert!(response["notes"].is_array());
    }

    #[test]
    fn query_is_parsed_and_errors_name_the_parameter() {
        let parse = |query: &[(&str, &str)]| {
            let pairs = query.iter();
            let pairs: Vec<_> = pairs
                .map(|(key, value)| ((*key).to_owned(), (*value).to_owned()))
                .collect();
            ExplainRequest::parse(&pairs)
        };
        let valid = [
            ("service", "shop/cart.shop.svc.cluster.local"),
            ("port", "80"),
            ("source", "spiffe://cluster.local/ns/shop/sa/web"),
            ("method", "POST"),
            ("path", "/a?b=c"),
            ("header", "x-canary: yes"),
        ];
        let input = parse(&valid).unwrap();
        assert_eq!(input.head.headers["x-canary"], "yes");
        assert_eq!(input.head.headers["host"], "cart.shop.svc.cluster.local");
        assert_eq!((input.head.method, input.port), (Method::POST, 80));
        for (param, expected) in [
            (("port", "http"), "port: \"http\" is not a valid port"),
            (
                ("service", "cart"),
                "service: \"cart\" is not a valid namespace/host",
            ),
            (
                ("source", "web"),
                "source: \"web\" is not a valid SPIFFE id",
            ),
            (("header", "x"), "header: \"x\" is not a valid header"),
            (("ip", "x"), "ip: \"x\" is not a valid address"),
            (("nonsense", ""), "unknown parameter nonsense"),
        ] {
            let query: Vec<_> = valid.iter().copied().chain([param]).collect();
            assert_eq!(parse(&query).unwrap_err(), expected);
        }
        assert_eq!(parse(&valid[1..]).unwrap_err(), "service is missing");
    }
}
