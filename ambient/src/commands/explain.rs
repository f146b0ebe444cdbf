// SPDX-License-Identifier: Apache-2.0
//! `ambient explain`: builds `/debug/explain` queries and formats the responses. Pure: the proxies make the decisions.

mod command;
mod findings;

use std::fmt::{self, Write as _};

use admin_api::waypoint;
use admin_api::ztunnel::{Explanation, HopTarget, WorkloadSummary};
use clap::Args;

pub(crate) use self::command::{evaluate, run};
use crate::client::admin;

/// An HTTP request to evaluate at a waypoint.
#[derive(Debug, Args)]
pub(crate) struct RequestArgs {
    /// Method of the request to evaluate at --waypoint
    #[arg(long, requires = "waypoint", default_value = "GET")]
    pub(crate) method: String,
    /// Path of the request, with the query
    #[arg(long, requires = "waypoint", default_value = "/")]
    pub(crate) path: String,
    /// A request header, "name: value"; may be repeated
    #[arg(long, requires = "waypoint", value_name = "NAME: VALUE")]
    pub(crate) header: Vec<String>,
}

impl RequestArgs {
    /// The `/debug/explain` path for the waypoint, if the connection goes to a service through one. `Host` defaults to
    /// the destination as given on the command line.
    pub(crate) fn query_path(&self, response: &Explanation, destination: &str) -> Option<String> {
        let hop = response.hop_to_waypoint()?;
        let service = response.service.as_ref()?;
        let (_, port) = response.destination.rsplit_once(':')?;
        let mut path = format!(
            "/debug/explain?service={}&port={port}&source={}&method={}&path={}",
            percent_encode(service),
            percent_encode(hop.client_identity.as_deref().unwrap_or_default()),
            percent_encode(&self.method),
            percent_encode(&self.path),
        );
        if let Some(ip) = response.source_ip {
            let _written = write!(path, "&ip={}", percent_encode(&ip.to_string()));
        }
        let is_host = |header: &String| {
            let name = header.split(':').next().unwrap_or_default();
            name.trim().eq_ignore_ascii_case("host")
        };
        let host = format!("host: {destination}");
        let host = (!self.header.iter().any(is_host)).then_some(&host);
        for header in host.into_iter().chain(&self.header) {
            let _written = write!(path, "&header={}", percent_encode(header));
        }
        Some(path)
    }

    /// Formats the waypoint's verdict, to be printed below the hops.
    pub(crate) fn table(&self, waypoint: &str, verdict: &waypoint::Explanation) -> String {
        let mut lines = String::new();
        let mut line = |name: &str, value: String| {
            let _written = writeln!(lines, "{name:<12} {value}");
        };
        line(
            "request",
            format!("{} {} at {waypoint}", self.method, self.path),
        );
        for provider in &verdict.authorizers {
            line("  ext_authz", provider.clone());
        }
        for (name, value) in [
            ("  route", &verdict.route),
            ("  backend", &verdict.destination),
            ("  dry run", &verdict.dry_run),
        ] {
            if let Some(value) = value {
                line(name, with_plain_rule_numbers(value));
            }
        }
        for note in &verdict.notes {
            line("  note", note.clone());
        }
        line("  verdict", Verdict::of_request(verdict).to_string());
        lines
    }
}

/// Picks the first response that `is_preferred`, or else the first.
pub(crate) fn best_response<T>(
    responses: impl IntoIterator<Item = Result<T, admin::Error>>,
    is_preferred: impl Fn(&T) -> bool,
) -> Result<T, admin::Error> {
    let mut failed = None;
    let mut other = None;
    for response in responses {
        match response {
            Ok(response) if is_preferred(&response) => return Ok(response),
            Ok(response) => other = other.or(Some(response)),
            Err(error) => failed = failed.or(Some(error)),
        }
    }
    match (other, failed) {
        (Some(response), _) => Ok(response),
        (None, Some(error)) => Err(without_http_details(error)),
        (None, None) => Err(admin::Error {
            target: "explain".to_owned(),
            cause: "no ztunnel was specified".to_owned(),
        }),
    }
}

/// A ztunnel responds 404 to a source or destination that it cannot resolve. Only its message concerns the user.
fn without_http_details(error: admin::Error) -> admin::Error {
    match error.cause.split_once(" 404 Not Found: ") {
        Some((_, message))
            if message.starts_with("source") || message.starts_with("destination") =>
        {
            admin::Error {
                target: "explain".to_owned(),
                cause: message.to_owned(),
            }
        }
        _ => error,
    }
}

/// Formats the source, the destination and each hop with its verdict.
pub(crate) fn table(response: &Explanation) -> String {
    let mut lines = String::new();
    let mut line = |name: &str, value: &str| {
        let _written = writeln!(lines, "{name:<12} {value}");
    };
    line("source", &peer(&response.source));
    let address = match &response.protocol {
        Some(protocol) => format!("{}/{protocol}", response.destination),
        None => response.destination.clone(),
    };
    match &response.service {
        Some(service) => line("destination", &format!("{service} at {address}")),
        None => line("destination", &address),
    }

    for (number, hop) in (1..).zip(&response.hops) {
        let server = match &hop.server {
            Some(server) if hop.to == HopTarget::Endpoint => format!("endpoint {}", peer(server)),
            // Waypoints and gateways are part of the mesh, although their traffic is not captured.
            Some(server) => format!("{} {}", hop.to, name_and_node(server)),
            None => hop.to.to_string(),
        };
        line(
            &format!("hop {number}"),
            &format!("{} to {server} at {}", hop.transport, hop.address),
        );

        for (name, value) in [
            ("  as", &hop.client_identity),
            ("  for", &hop.on_behalf_of),
            ("  authority", &hop.authority),
            ("  cipher", &hop.cipher),
        ] {
            if let Some(value) = value {
                line(name, value);
            }
        }
        for expected in &hop.expected {
            line("  expects", expected);
        }

        let verdict = Verdict {
            allowed: hop.verdict.allowed,
            reason: &hop.verdict.reason,
        };
        line("  verdict", &verdict.to_string());
        for policy in &hop.verdict.policies {
            line("  evaluated", policy);
        }
    }

    for note in &response.notes {
        line("note", note);
    }
    lines
}

/// The last line. A denial by a waypoint overrides the connection's verdict; `unchecked` names what was not evaluated.
pub(crate) fn result(
    connection: &Explanation,
    requests: &[&waypoint::Explanation],
    unchecked: Option<&str>,
) -> String {
    let verdict = match requests.iter().find(|request| !request.allowed) {
        Some(denied) if connection.allowed => Verdict::of_request(denied),
        _ => Verdict {
            allowed: connection.allowed,
            reason: &connection.reason,
        },
    };
    match unchecked {
        Some(skipped) if verdict.allowed => {
            format!("result       {verdict}; not checked: {skipped}\n")
        }
        _ => format!("result       {verdict}\n"),
    }
}

/// The decision on a connection, a hop or a request.
struct Verdict<'a> {
    allowed: bool,
    reason: &'a str,
}

impl<'a> Verdict<'a> {
    fn of_request(request: &'a waypoint::Explanation) -> Self {
        Self {
            allowed: request.allowed,
            reason: &request.reason,
        }
    }
}

impl fmt::Display for Verdict<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let reason = with_plain_rule_numbers(self.reason);
        if !self.allowed {
            write!(f, "NOT ALLOWED: {reason}")
        } else if reason.starts_with("allowed") {
            f.write_str(&reason)
        } else {
            write!(f, "allowed: {reason}")
        }
    }
}

/// Rewrites ztunnel's `rule[0]` and a route's `rule #0` as `rule 0`.
fn with_plain_rule_numbers(reason: &str) -> String {
    let reason = reason.replace(" rule #", " rule ");
    let mut parts = reason.split(" rule[");
    let mut plain = parts.next().unwrap_or_default().to_owned();
    for part in parts {
        let _written = write!(plain, " rule {}", part.replacen(']', "", 1));
    }
    plain
}

fn name_and_node(peer: &WorkloadSummary) -> String {
    match &*peer.node {
        "" => peer.workload.clone(),
        node => format!("{} on {node}", peer.workload),
    }
}

fn peer(peer: &WorkloadSummary) -> String {
    let membership = if peer.in_mesh { "in" } else { "not in" };
    format!("{}, {membership} the mesh", name_and_node(peer))
}

/// The `/debug/explain` path for a ztunnel.
pub(crate) fn path(source: &str, destination: &str) -> String {
    let (destination, protocol) = without_protocol(destination);
    let (host, port) = split(destination);
    let mut path = format!(
        "/debug/explain?source={}&destination={}",
        percent_encode(source),
        percent_encode(host)
    );
    if let Some(port) = port {
        let _written = write!(path, "&port={port}");
    }
    if let Some(protocol) = protocol {
        let _written = write!(path, "&protocol={protocol}");
    }
    path
}

/// Splits `/udp` from a port. Without a port it would be the name of a pod.
pub(super) fn without_protocol(destination: &str) -> (&str, Option<&'static str>) {
    match destination.rsplit_once('/') {
        Some((rest, suffix)) if suffix.eq_ignore_ascii_case("udp") && split(rest).1.is_some() => {
            (rest, Some("udp"))
        }
        _ => (destination, None),
    }
}

/// Parses HOST:PORT, \[IPv6\]:PORT or a bare host.
fn split(destination: &str) -> (&str, Option<u16>) {
    if let Some(rest) = destination.strip_prefix('[') {
        let (ip, suffix) = rest.split_once(']').unwrap_or((rest, ""));
        let port = suffix.strip_prefix(':').and_then(|port| port.parse().ok());
        return (ip, port);
    }
    match destination.rsplit_once(':') {
        // Several colons mean an IPv6 address.
        Some((host, port)) if !host.contains(':') => match port.parse() {
            Ok(port) => (host, Some(port)),
            Err(_) => (destination, None),
        },
        _ => (destination, None),
    }
}

fn percent_encode(text: &str) -> String {
    let mut out = String::new();
    for byte in text.bytes() {
        match byte {
            b'a'..=b'z' | b'A'..=b'Z' | b'0'..=b'9' | b'-' | b'.' | b'_' | b'/' | b':' => {
                out.push(char::from(byte));
            }
            other => {
                let _written = write!(out, "%{other:02X}");
            }
        }
    }
    out
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::json::typed;

    fn explanation(is_local: bool) -> Explanation {
        typed(json!({
            "source": {"workload": "shop/web", "node": "a", "inMesh": true, "here": is_local},
            "service": "shop/db.shop.svc.cluster.local",
            "destination": "10.96.0.2:5432",
            "hops": [{
                "transport": "hbone", "to": "endpoint", "clientIdentity": "spiffe://c/ns/shop/sa/web",
                "server": {"workload": "shop/db-1", "node": "", "inMesh": true},
                "address": "10.0.0.2:15008", "expected": ["spiffe://c/ns/shop/sa/db"],
                "verdict": {"allowed": false, "why": "denied by policy shop/no rule[0]", "policies": ["shop/no"]},
            }],
            "allowed": false, "why": "denied by policy shop/no rule[0]",
        }))
    }

    #[test]
    fn a_waypoint_on_the_path_is_queried_about_the_request() {
        let request = RequestArgs {
            method: "POST".to_owned(),
            path: "/a?b=c d".to_owned(),
            header: vec!["x-canary: yes".to_owned()],
        };
        let mut response = explanation(true);
        assert_eq!(request.query_path(&response, "db"), None);
        response.hops[0].to = HopTarget::Waypoint;
        assert_eq!(
            request.query_path(&response, "db.shop:5432").as_deref(),
            Some(
                "/debug/explain?service=shop/db.shop.svc.cluster.local&port=5432&source=spiffe://c/ns/shop/sa/web\
                 &method=POST&path=/a%3Fb%3Dc%20d&header=host:%20db.shop:5432&header=x-canary:%20yes"
            )
        );
        response.source_ip = "10.0.0.1".parse().ok();
        let path = request.query_path(&response, "db").unwrap();
        assert!(path.contains("&ip=10.0.0.1&"), "{path}");
        let verdict = json!({
            "allowed": false, "why": "denied by policy shop/no rule 0", "asks": ["opa by policy shop/ask rule 1"],
            "notes": ["no ip was given"],
        });
        assert_eq!(
            request.table("127.0.0.1:15000", &typed(verdict)),
            "request      POST /a?b=c d at 127.0.0.1:15000
  ext_authz  opa by policy shop/ask rule 1
  note       no ip was given
  verdict    NOT ALLOWED: denied by policy shop/no rule 0
"
        );
    }

    #[test]
    fn each_hop_is_printed_with_its_verdict() {
        let lines = table(&explanation(true)) + &result(&explanation(true), &[], None);
        assert_eq!(
            lines,
            "source       shop/web on a, in the mesh
destination  shop/db.shop.svc.cluster.local at 10.96.0.2:5432
hop 1        hbone to endpoint shop/db-1, in the mesh at 10.0.0.2:15008
  as         spiffe://c/ns/shop/sa/web
  expects    spiffe://c/ns/shop/sa/db
  verdict    NOT ALLOWED: denied by policy shop/no rule 0
  evaluated  shop/no
result       NOT ALLOWED: denied by policy shop/no rule 0
"
        );
    }

    #[test]
    fn the_result_includes_the_waypoints_verdict_or_notes_its_absence() {
        let verdict = |allowed, reason| json!({"allowed": allowed, "why": reason});
        let (open, denied) = (verdict(true, "open"), verdict(false, "denied"));
        assert_eq!(
            result(&typed(&open), &[&typed(&open), &typed(denied)], None),
            "result       NOT ALLOWED: denied\n"
        );
        assert_eq!(
            result(&typed(open), &[], Some("L7")),
            "result       allowed: open; not checked: L7\n"
        );
    }

    #[test]
    fn the_ztunnel_on_the_clients_node_is_preferred() {
        let failed = || {
            Err(admin::Error {
                target: "http://a:1/".to_owned(),
                cause: "refused".to_owned(),
            })
        };
        let best_response =
            |responses| best_response(responses, |it: &Explanation| it.source.local);
        let chosen = best_response(vec![
            failed(),
            Ok(explanation(false)),
            Ok(explanation(true)),
        ]);
        assert_eq!(chosen.unwrap(), explanation(true));
        assert_eq!(
            best_response(vec![failed(), Ok(explanation(false))]).unwrap(),
            explanation(false)
        );
        assert_eq!(best_response(vec![failed()]).unwrap_err().cause, "refused");
    }

    #[test]
    fn a_waypoint_is_not_called_outside_the_mesh() {
        let mut response = explanation(true);
        response.hops[0].to = HopTarget::Waypoint;
        response.hops[0].server = typed(json!({"workload": "shop/wp", "inMesh": false}));
        let lines = table(&response);
        assert!(lines.contains("to waypoint shop/wp at "), "{lines}");
    }

    #[test]
    fn a_verdict_is_stated_once_and_rules_have_one_notation() {
        let verdict = Verdict {
            allowed: true,
            reason: "allowed by policy shop/a rule[12]",
        };
        assert_eq!(verdict.to_string(), "allowed by policy shop/a rule 12");
        let route = with_plain_rule_numbers("HTTPRoute shop/r rule #0");
        assert_eq!(route, "HTTPRoute shop/r rule 0");
    }

    #[test]
    fn an_unknown_name_is_reported_without_the_url_and_status() {
        let error = admin::Error {
            target: "http://a:1/debug/explain".to_owned(),
            cause: "HTTP/1.0 404 Not Found: destination \"x\": unknown".to_owned(),
        };
        let error = best_response::<()>(vec![Err(error)], |()| true).unwrap_err();
        assert_eq!(error.to_string(), "explain: destination \"x\": unknown");
    }

    #[test]
    fn a_destination_may_have_a_port() {
        for (text, expected) in [
            ("db", "destination=db"),
            ("db.shop:80", "destination=db.shop&port=80"),
            ("shop/db-1:80", "destination=shop/db-1&port=80"),
            ("10.0.0.1:80", "destination=10.0.0.1&port=80"),
            ("fd00::1", "destination=fd00::1"),
            ("[fd00::1]:80", "destination=fd00::1&port=80"),
            ("a b&c", "destination=a%20b%26c"),
        ] {
            assert_eq!(
                path("shop/web", text),
                format!("/debug/explain?source=shop/web&{expected}")
            );
        }
    }
}
