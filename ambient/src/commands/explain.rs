// SPDX-License-Identifier: Apache-2.0
//! `ambient explain`: builds `/debug/explain` queries and formats the responses. Pure: the proxies make the decisions.

mod command;
mod findings;

use std::fmt::Write as _;

use clap::Args;
use serde_json::Value;

pub(crate) use self::command::{evaluate, run};
use crate::client::admin;
use crate::json::{items, text};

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
    pub(crate) fn query_path(&self, response: &Value, destination: &str) -> Option<String> {
        let hops = items(response, "hops");
        let hop = hops.iter().find(|hop| hop["to"] == "waypoint")?;
        let service = response.get("service").map(text)?;
        let address = text(&response["destination"]);
        let port = address.rsplit_once(':')?.1.to_owned();
        let mut path = format!(
            "/debug/explain?service={}&port={port}&source={}&method={}&path={}",
            percent_encode(&service),
            percent_encode(&text(&hop["clientIdentity"])),
            percent_encode(&self.method),
            percent_encode(&self.path),
        );
        // Older ztunnels do not report it.
        if let Some(ip) = response["sourceIp"].as_str() {
            let _written = write!(path, "&ip={}", percent_encode(ip));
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
    pub(crate) fn table(&self, waypoint: &str, verdict: &Value) -> String {
        let mut lines = String::new();
        let mut line = |name: &str, value: String| {
            let _written = writeln!(lines, "{name:<12} {value}");
        };
        line(
            "request",
            format!("{} {} at {waypoint}", self.method, self.path),
        );
        for provider in items(verdict, "asks") {
            line("  ext_authz", text(provider));
        }
        for (name, key) in [
            ("  route", "route"),
            ("  backend", "leadsTo"),
            ("  dry run", "dryRun"),
        ] {
            if let Some(value) = verdict.get(key) {
                line(name, with_plain_rule_numbers(&text(value)));
            }
        }
        for note in items(verdict, "notes") {
            line("  note", text(note));
        }
        line("  verdict", verdict_text(verdict));
        lines
    }
}

/// Picks one of several ztunnels' responses, preferring the ztunnel on the client's node, which would proxy the
/// connection.
pub(crate) fn best_response(
    responses: impl IntoIterator<Item = Result<Value, admin::Error>>,
) -> Result<Value, admin::Error> {
    let is_local = |response: &Value| response["source"]["here"] == true;
    let mut failed = None;
    let mut other = None;
    for response in responses {
        match response {
            Ok(response) if is_local(&response) => return Ok(response),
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

pub(crate) fn allowed(response: &Value) -> bool {
    response["allowed"] == true
}

/// Formats the source, the destination and each hop with its verdict.
pub(crate) fn table(response: &Value) -> String {
    let mut lines = String::new();
    let mut line = |name: &str, value: String| {
        let _written = writeln!(lines, "{name:<12} {value}");
    };
    line("source", peer(&response["source"]));
    let service = response.get("service").map(text);
    let to = text(&response["destination"]);
    line(
        "destination",
        service.map_or(to.clone(), |service| format!("{service} at {to}")),
    );
    for (number, hop) in items(response, "hops").iter().enumerate() {
        let server = match hop.get("server") {
            Some(server) if hop["to"] == "endpoint" => format!("endpoint {}", peer(server)),
            // Waypoints and gateways are part of the mesh, although their traffic is not captured.
            Some(server) => format!("{} {}", text(&hop["to"]), name_and_node(server)),
            None => text(&hop["to"]),
        };
        line(
            &format!("hop {}", number + 1),
            format!(
                "{} to {server} at {}",
                text(&hop["transport"]),
                text(&hop["address"])
            ),
        );
        for (name, key) in [
            ("  as", "clientIdentity"),
            ("  for", "onBehalfOf"),
            ("  authority", "authority"),
            ("  cipher", "cipher"),
        ] {
            if let Some(value) = hop.get(key) {
                line(name, text(value));
            }
        }
        for expected in items(hop, "expected") {
            line("  expects", text(expected));
        }
        let verdict = &hop["verdict"];
        line("  verdict", verdict_text(verdict));
        for policy in items(verdict, "policies") {
            line("  evaluated", text(policy));
        }
    }
    for note in items(response, "notes") {
        line("note", text(note));
    }
    lines
}

/// The last line. A denial by a waypoint overrides the connection's verdict; `unchecked` names what was not evaluated.
pub(crate) fn result(connection: &Value, requests: &[Value], unchecked: Option<&str>) -> String {
    let verdict = match allowed(connection) {
        true => requests
            .iter()
            .find(|request| !allowed(request))
            .unwrap_or(connection),
        false => connection,
    };
    let unchecked = unchecked.filter(|_| allowed(verdict));
    let unchecked = unchecked.map(|skipped| format!("; not checked: {skipped}"));
    format!(
        "result       {}{}\n",
        verdict_text(verdict),
        unchecked.unwrap_or_default()
    )
}

fn verdict_text(verdict: &Value) -> String {
    let reason = with_plain_rule_numbers(&text(&verdict["why"]));
    match allowed(verdict) {
        true if reason.starts_with("allowed") => reason,
        true => format!("allowed: {reason}"),
        false => format!("NOT ALLOWED: {reason}"),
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

fn name_and_node(peer: &Value) -> String {
    let mut line = text(&peer["workload"]);
    let node = text(&peer["node"]);
    if !node.is_empty() {
        let _written = write!(line, " on {node}");
    }
    line
}

fn peer(peer: &Value) -> String {
    let line = name_and_node(peer);
    match peer["inMesh"] == true {
        true => line + ", in the mesh",
        false => line + ", not in the mesh",
    }
}

/// The `/debug/explain` path for a ztunnel.
pub(crate) fn path(source: &str, destination: &str) -> String {
    let (host, port) = split(destination);
    let mut path = format!(
        "/debug/explain?source={}&destination={}",
        percent_encode(source),
        percent_encode(host)
    );
    if let Some(port) = port {
        let _written = write!(path, "&port={port}");
    }
    path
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

    fn explanation(is_local: bool) -> Value {
        json!({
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
        })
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
        response["hops"][0]["to"] = "waypoint".into();
        assert_eq!(
            request.query_path(&response, "db.shop:5432").as_deref(),
            Some(
                "/debug/explain?service=shop/db.shop.svc.cluster.local&port=5432&source=spiffe://c/ns/shop/sa/web\
                 &method=POST&path=/a%3Fb%3Dc%20d&header=host:%20db.shop:5432&header=x-canary:%20yes"
            )
        );
        response["sourceIp"] = "10.0.0.1".into();
        let path = request.query_path(&response, "db").unwrap();
        assert!(path.contains("&ip=10.0.0.1&"), "{path}");
        let verdict = json!({
            "allowed": false, "why": "denied by policy shop/no rule 0", "asks": ["opa by policy shop/ask rule 1"],
            "notes": ["no ip was given"],
        });
        assert_eq!(
            request.table("127.0.0.1:15000", &verdict),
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
            result(&open, &[open.clone(), denied], None),
            "result       NOT ALLOWED: denied\n"
        );
        assert_eq!(
            result(&open, &[], Some("L7")),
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
        response["hops"][0]["to"] = "waypoint".into();
        response["hops"][0]["server"] = json!({"workload": "shop/wp", "inMesh": false});
        let lines = table(&response);
        assert!(lines.contains("to waypoint shop/wp at "), "{lines}");
    }

    #[test]
    fn a_verdict_is_stated_once_and_rules_have_one_notation() {
        let verdict = json!({"allowed": true, "why": "allowed by policy shop/a rule[12]"});
        assert_eq!(verdict_text(&verdict), "allowed by policy shop/a rule 12");
        let route = with_plain_rule_numbers("HTTPRoute shop/r rule #0");
        assert_eq!(route, "HTTPRoute shop/r rule 0");
    }

    #[test]
    fn an_unknown_name_is_reported_without_the_url_and_status() {
        let error = admin::Error {
            target: "http://a:1/debug/explain".to_owned(),
            cause: "HTTP/1.0 404 Not Found: destination \"x\": unknown".to_owned(),
        };
        let error = best_response(vec![Err(error)]).unwrap_err();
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
