// SPDX-License-Identifier: Apache-2.0
//! Renders the configuration that a waypoint receives for a service: ports, routes, filters and backends.

mod traffic;

use proto::waypoint as wire;
use serde_json::Value;

use super::Fields;
use super::policy::{policies, token_rules};
use super::telemetry::telemetry;

pub(super) fn service(service: &wire::Service) -> Value {
    let mut out = Fields::default();
    out.add("namespace", &service.namespace);
    out.add("hostname", &service.hostname);
    out.add("ports", service.ports.iter().map(port).collect::<Vec<_>>());
    out.add("policies", policies(&service.policies));
    out.add("tokenRules", token_rules(&service.token_rules));
    let backends = service.backends.iter().map(self::service);
    out.add("backends", backends.collect::<Vec<_>>());
    let retry = service.default_retry.as_ref();
    out.add(
        "defaultRetry",
        retry.map(|retry| format!("{} times on {:?}", retry.attempts, retry.codes)),
    );
    out.add("telemetry", service.telemetry.as_ref().map(telemetry));
    out.into()
}

fn port(port: &wire::Port) -> Value {
    let mut out = Fields::default();
    out.add("number", port.number);
    out.add_enum("protocol", port.protocol().as_str_name(), "DETECT");
    out.add("tables", port.tables.iter().map(table).collect::<Vec<_>>());
    out.add(
        "policy",
        port.traffic_policy.as_deref().map(traffic::policy),
    );
    out.into()
}

fn table(table: &wire::RouteTable) -> Value {
    let mut out = Fields::default();
    let clients = match table.client_namespace.as_str() {
        "" => "*",
        namespace => namespace,
    };
    out.add("clientsOf", clients);
    out.add("inOrder", table.in_order);
    out.add(
        "http",
        table.http.iter().map(http_route).collect::<Vec<_>>(),
    );
    out.add("tls", table.tls.iter().map(tls_route).collect::<Vec<_>>());
    out.add("tcp", table.tcp.iter().map(tcp_route).collect::<Vec<_>>());
    out.into()
}

fn http_route(route: &wire::HttpRoute) -> Value {
    let mut out = Fields::default();
    out.add(
        "route",
        format!("{} {}/{}", route.kind, route.namespace, route.name),
    );
    out.add(
        "created",
        Some(route.created).filter(|created| *created != 0),
    );
    out.add("rateLimit", route.rate_limit.as_ref().map(rate_limit));
    out.add("rules", route.rules.iter().map(rule).collect::<Vec<_>>());
    out.into()
}

fn rate_limit(limit: &wire::RateLimit) -> String {
    use wire::rate_limit::By;
    let key = match &limit.by {
        None => String::new(),
        Some(By::Identity(())) => " per client".to_owned(),
        Some(By::Header(name)) => format!(" per {name}"),
    };
    let per = limit.per.map(seconds).unwrap_or_default();
    let burst = match limit.burst {
        0 => String::new(),
        burst => format!(", burst {burst}"),
    };
    format!("{} in {per}{key}{burst}", limit.requests)
}

fn rule(rule: &wire::HttpRule) -> Value {
    let mut out = Fields::default();
    out.add("name", &rule.name);
    out.add(
        "matches",
        rule.matches.iter().map(matching).collect::<Vec<_>>(),
    );
    out.add(
        "filters",
        rule.filters.iter().map(filter).collect::<Vec<_>>(),
    );
    out.add(
        "backends",
        rule.backends.iter().map(backend).collect::<Vec<_>>(),
    );
    if let Some(fault) = &rule.fault {
        out.add("delay", fault.delay.as_ref().map(delay));
        out.add("abort", fault.abort.as_ref().map(abort));
    }
    if let Some(response) = &rule.direct_response {
        let body = String::from_utf8_lossy(&response.body);
        out.add("answer", format!("{} {body:?}", response.status));
    }
    if let Some(timeouts) = &rule.timeouts {
        out.add("timeout", timeouts.request.map(seconds));
        out.add("timeoutOfBackend", timeouts.backend_request.map(seconds));
        out.add("timeoutsSpareStreams", timeouts.spare_streams);
    }
    if let Some(retry) = &rule.retry {
        let backoff = retry
            .backoff
            .map(|time| format!(" after {}", seconds(time)));
        let backoff = backoff.unwrap_or_default();
        out.add(
            "retry",
            format!("{} times on {:?}{backoff}", retry.attempts, retry.codes),
        );
        let grpc = Some(&retry.grpc_codes).filter(|codes| !codes.is_empty());
        out.add("retryOnGrpc", grpc.map(|codes| format!("{codes:?}")));
        out.add("retryExceptResets", retry.except_resets);
        out.add("retryRateLimited", retry.rate_limited);
    }
    if let Some(session) = &rule.session_persistence {
        let mut text = format!("{} {}", session.carrier().as_str_name(), session.name);
        for (label, time) in [
            ("absolute", session.absolute_timeout),
            ("idle", session.idle_timeout),
        ] {
            if let Some(time) = time {
                text.push_str(&format!(", {} {label}", seconds(time)));
            }
        }
        if !session.cookie_path.is_empty() {
            text.push_str(&format!(", path {}", session.cookie_path));
        }
        if !session.session_cookie {
            text.push_str(", permanent");
        }
        out.add("session", text);
    }
    out.add("invalid", &rule.invalid);
    out.into()
}

fn delay(delay: &wire::fault::Delay) -> String {
    let time = delay.duration.map(seconds).unwrap_or_default();
    format!("{} for {time}", share(delay.share))
}

fn abort(abort: &wire::fault::Abort) -> String {
    use wire::fault::abort::Status;
    let status = match abort.status {
        Some(Status::Http(code)) => code.to_string(),
        Some(Status::Grpc(code)) => format!("gRPC {code}"),
        None => "?".to_owned(),
    };
    format!("{} with {status}", share(abort.share))
}

fn share(share: Option<wire::Share>) -> String {
    let share = share.unwrap_or_default();
    format!("{}/{}", share.numerator, share.denominator)
}

fn matching(matcher: &wire::HttpMatch) -> String {
    use wire::path_match::Kind;
    let mut parts = Vec::new();
    if !matcher.method.is_empty() {
        parts.push(matcher.method.clone());
    }
    match matcher.path.as_ref().and_then(|path| path.kind.as_ref()) {
        Some(Kind::Exact(path)) => parts.push(format!("={path}")),
        Some(Kind::Prefix(path)) => parts.push(format!("{path}…")),
        Some(Kind::Regex(path)) => parts.push(format!("~{path}")),
        Some(Kind::Start(path)) => parts.push(format!("{path}*")),
        None => {}
    }
    if let Some(grpc) = &matcher.grpc {
        let operator = if grpc.regex { "~" } else { "=" };
        parts.push(format!("grpc{operator}{}/{}", grpc.service, grpc.method));
    }
    for (label, values) in [("header", &matcher.headers), ("query", &matcher.query)] {
        parts.extend(
            values
                .iter()
                .map(|value| format!("{label} {}", value_match(value))),
        );
    }
    parts.join(" & ")
}

fn value_match(matcher: &wire::ValueMatch) -> String {
    use wire::value_match::Value;
    let not = if matcher.inverted { "!" } else { "" };
    match &matcher.value {
        Some(Value::Exact(value)) => format!("{}{not}={value}", matcher.name),
        Some(Value::Regex(value)) => format!("{}{not}~{value}", matcher.name),
        None => matcher.name.clone(),
    }
}

fn filter(filter: &wire::HttpFilter) -> String {
    use wire::http_filter::Kind;
    match &filter.kind {
        Some(Kind::RequestHeaders(headers)) => format!("request headers: {}", modifier(headers)),
        Some(Kind::ResponseHeaders(headers)) => format!("response headers: {}", modifier(headers)),
        Some(Kind::Redirect(to)) => {
            let port = if to.port == 0 {
                String::new()
            } else {
                format!(":{}", to.port)
            };
            let path = path(to.path.as_ref());
            format!(
                "redirect {} {}://{}{port}{path}",
                to.status, to.scheme, to.hostname
            )
        }
        Some(Kind::Rewrite(to)) => format!("rewrite {}{}", to.hostname, path(to.path.as_ref())),
        Some(Kind::Mirror(mirror)) => {
            let to = mirror.destination.as_ref().map(destination);
            let to = to.unwrap_or_else(|| "nowhere".to_owned());
            format!("mirror {}/{} to {to}", mirror.numerator, mirror.denominator)
        }
        Some(Kind::Cors(cors)) => {
            let mut text = format!(
                "cors: origins {:?}, methods {:?}, headers {:?}, exposed {:?}, credentials {}, {} s",
                cors.allow_origins,
                cors.allow_methods,
                cors.allow_headers,
                cors.expose_headers,
                cors.allow_credentials,
                cors.max_age
            );
            if !cors.origin_patterns.is_empty() {
                text.push_str(&format!(", origin patterns {:?}", cors.origin_patterns));
            }
            if cors.forward_preflights {
                text.push_str(", unmatched preflights are forwarded");
            }
            text
        }
        Some(Kind::Unknown(name)) => format!("unknown: {name}"),
        None => "?".to_owned(),
    }
}

fn modifier(headers: &wire::HeaderModifier) -> String {
    let set = headers
        .set
        .iter()
        .map(|h| format!("{}={}", h.name, h.value));
    let add = headers
        .add
        .iter()
        .map(|h| format!("{}+={}", h.name, h.value));
    let remove = headers.remove.iter().map(|name| format!("-{name}"));
    let templates = headers.templates.iter().map(template);
    set.chain(add)
        .chain(remove)
        .chain(templates)
        .collect::<Vec<_>>()
        .join(", ")
}

fn template(template: &wire::HeaderTemplate) -> String {
    use wire::header_template::Variable;
    use wire::header_template::part::Kind;
    let parts = template.parts.iter().filter_map(|part| part.kind.as_ref());
    let parts = parts.map(|part| match part {
        Kind::Text(text) => text.replace('%', "%%"),
        Kind::RequestHeader(name) => format!("%REQ({name})%"),
        Kind::Variable(number) => format!(
            "%{}%",
            Variable::try_from(*number).map_or("?", |known| known.as_str_name())
        ),
    });
    format!("{}+={}", template.name, parts.collect::<String>())
}

fn path(path: Option<&wire::PathRewrite>) -> String {
    use wire::path_rewrite::Kind;
    match path.and_then(|path| path.kind.as_ref()) {
        Some(Kind::Full(path)) => format!(" path {path}"),
        Some(Kind::Prefix(path)) => format!(" prefix {path:?}"),
        Some(Kind::Regex(change)) => {
            format!(" ~{} by {:?}", change.pattern, change.substitution)
        }
        None => String::new(),
    }
}

fn backend(backend: &wire::HttpBackend) -> Value {
    use wire::http_backend::Target;
    let target = match &backend.target {
        Some(Target::Destination(to)) => destination(to),
        Some(Target::Invalid(reason)) => format!("invalid: {reason}"),
        None => "?".to_owned(),
    };
    let share = format!("{} to {target}", backend.weight);
    if backend.filters.is_empty() {
        return share.into();
    }
    let mut out = Fields::default();
    out.add("share", share);
    out.add(
        "filters",
        backend.filters.iter().map(filter).collect::<Vec<_>>(),
    );
    out.into()
}

fn tls_route(route: &wire::TlsRoute) -> Value {
    let mut out = Fields::default();
    out.add(
        "route",
        format!("TLSRoute {}/{}", route.namespace, route.name),
    );
    out.add(
        "created",
        Some(route.created).filter(|created| *created != 0),
    );
    out.add("hostnames", &route.hostnames);
    out.add(
        "backends",
        route.backends.iter().map(tcp_backend).collect::<Vec<_>>(),
    );
    out.into()
}

fn tcp_route(route: &wire::TcpRoute) -> Value {
    let mut out = Fields::default();
    out.add(
        "route",
        format!("TCPRoute {}/{}", route.namespace, route.name),
    );
    out.add(
        "created",
        Some(route.created).filter(|created| *created != 0),
    );
    out.add(
        "backends",
        route.backends.iter().map(tcp_backend).collect::<Vec<_>>(),
    );
    out.into()
}

fn tcp_backend(backend: &wire::TcpBackend) -> String {
    use wire::tcp_backend::Target;
    let target = match &backend.target {
        Some(Target::Destination(to)) => destination(to),
        Some(Target::Invalid(reason)) => format!("invalid: {reason}"),
        None => "?".to_owned(),
    };
    format!("{} to {target}", backend.weight)
}

fn destination(target: &wire::Destination) -> String {
    let protocol = target.protocol().as_str_name();
    let policy = target.traffic_policy.as_deref().map(traffic::policy);
    let policy = policy.map_or_else(String::new, |policy| format!(" ({policy})"));
    format!(
        "{}/{}:{} {protocol}{policy}",
        target.namespace, target.hostname, target.port
    )
}

pub(super) fn seconds(time: prost_types::Duration) -> String {
    format!("{}.{:03}s", time.seconds, time.nanos / 1_000_000)
}
