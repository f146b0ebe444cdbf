// SPDX-License-Identifier: Apache-2.0
//! Formats a tap event as lines of `key=value` fields. A request has Linkerd's three lines: `req`, `rsp` and `end`.

use std::collections::BTreeMap;
use std::fmt::Display;

use admin_api::tap::{Event, Peer, Tls};
use serde_json::Value;

use crate::output::escape;

/// How much of an event is shown.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Detail<'a> {
    Normal,
    Wide { reporter: &'a str },
}

struct Line(String);

impl Line {
    /// Omits an empty value, and quotes one that could be mistaken for several fields.
    fn field(mut self, key: &str, value: impl AsRef<str>) -> Self {
        let value = value.as_ref();
        if value.contains(|c: char| c.is_whitespace() || c == '"') {
            self.0 += &format!(" {key}={}", Value::from(value));
        } else if !value.is_empty() {
            self.0 += &format!(" {key}={value}");
        }
        self
    }

    fn optional(self, key: &str, value: Option<impl Display>) -> Self {
        self.field(
            key,
            value.map_or_else(String::new, |value| value.to_string()),
        )
    }

    fn peers(self, event: &Event) -> Self {
        let tls = match &event.tls {
            Tls::Mutual => "true".to_owned(),
            Tls::None => "false".to_owned(),
            other => other.to_string(),
        };
        self.optional("src", event.peers.client.address)
            .optional("dst", event.peers.server.address)
            .field("tls", tls)
    }

    fn names(self, event: &Event, detail: Detail<'_>) -> Self {
        let client = &event.peers.client;
        let server = &event.peers.server;
        let line = self
            .field("from", peer_name(client))
            .field("to", peer_name(server));
        let Detail::Wide { reporter } = detail else {
            return line;
        };

        line.optional("service", event.service.as_ref())
            .field("src_pod", &client.pod)
            .field("dst_pod", &server.pod)
            .field("src_id", &client.identity)
            .field("dst_id", &server.identity)
            .optional("route", event.route.as_ref())
            .field("reporter", reporter)
    }

    fn outcome(self, event: &Event) -> Self {
        let line = self.optional("flags", Some(&event.flags).filter(|flags| *flags != "-"));
        match &event.error {
            Some(error) => line
                .optional("policy", event.policy.as_ref())
                .field("error", error),
            None => line,
        }
    }

    /// The line, and an indented line for each header.
    fn finish(self, headers: Option<&BTreeMap<String, String>>) -> String {
        let headers = headers.into_iter().flatten();
        let headers = headers.map(|(name, value)| format!("    {name}: {value}"));
        let lines = std::iter::once(self.0).chain(headers);
        lines.map(|line| escape(&line) + "\n").collect()
    }
}

/// `namespace/workload`, or empty if the proxy does not know the peer.
pub(crate) fn peer_name(peer: &Peer) -> String {
    if peer.namespace.is_empty() || peer.workload.is_empty() {
        return String::new();
    }
    format!("{}/{}", peer.namespace, peer.workload)
}

/// `number` counts the events of this command, and connects the lines of a request.
pub(super) fn format(event: &Event, number: u64, detail: Detail<'_>) -> String {
    let microseconds = |time: Option<f64>| time.map(|time| format!("{:.0}µs", time * 1000.0));
    let bytes = |size: Option<u64>| size.map(|size| format!("{size}B"));

    if let Some(change) = &event.event {
        let direction = event.direction.clone().unwrap_or_default().to_string();
        return Line(format!("tcp {change}"))
            .field(
                "proxy",
                event
                    .proxy
                    .as_deref()
                    .unwrap_or(direction.trim_end_matches("bound")),
            )
            .peers(event)
            .names(event, detail)
            .optional("duration", microseconds(event.milliseconds))
            .optional("client-bytes", bytes(event.bytes_received))
            .optional("server-bytes", bytes(event.bytes_sent))
            .outcome(event)
            .finish(None);
    }

    let start = |kind: &str| {
        Line(format!("{kind} id={number}"))
            .optional("proxy", event.proxy.as_ref())
            .peers(event)
    };
    let mut lines = start("req")
        .optional(":method", event.method.as_ref())
        .optional(":authority", event.authority.as_ref())
        .optional(":path", event.path.as_ref())
        .names(event, detail)
        .finish(event.request_headers.as_ref());

    // The status is 0 if the client left before the response.
    if event.status != Some(0) {
        lines += &start("rsp")
            .optional(":status", event.status)
            .optional("latency", microseconds(event.latency_milliseconds))
            .finish(event.response_headers.as_ref());
    }

    let end = start("end")
        .optional("grpc-status", event.grpc_status)
        .optional("duration", microseconds(event.milliseconds))
        .optional("request-length", bytes(event.bytes_received))
        .optional("response-length", bytes(event.bytes_sent));
    lines + &end.outcome(event).finish(None)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::json::typed;

    #[test]
    fn a_request_has_three_lines_and_its_values_cannot_add_lines_or_fields() {
        let event = json!({
            "proxy": "waypoint", "tls": "mutual", "method": "GET", "authority": "web", "path": "/a b=\u{9b}",
            "client": {"address": "10.0.0.1:1", "namespace": "shop", "workload": "client"}, "server": {},
            "status": 200, "grpcStatus": 14, "flags": "-", "latencyMilliseconds": 1.5, "milliseconds": 2.0,
            "bytesReceived": 0, "bytesSent": 7, "requestHeaders": {"x-a": "\u{1b}[2J\nend"},
        });
        assert_eq!(
            format(&typed(event), 3, Detail::Normal),
            r#"req id=3 proxy=waypoint src=10.0.0.1:1 tls=true :method=GET :authority=web :path="/a b=\u009b" from=shop/client
    x-a: \u001b[2J\u000aend
rsp id=3 proxy=waypoint src=10.0.0.1:1 tls=true :status=200 latency=1500µs
end id=3 proxy=waypoint src=10.0.0.1:1 tls=true grpc-status=14 duration=2000µs request-length=0B response-length=7B
"#
        );
    }

    #[test]
    fn a_denied_connection_names_its_policy() {
        let event = json!({
            "event": "denied", "direction": "inbound", "tls": "none",
            "client": {"address": "10.0.0.1:1"}, "server": {"address": "10.0.0.2:80", "pod": "db-0"},
            "flags": "DENY", "policy": "shop/closed", "error": "denied by policy",
        });
        assert_eq!(
            format(&typed(event), 1, Detail::Wide { reporter: "z" }),
            "tcp denied proxy=in src=10.0.0.1:1 dst=10.0.0.2:80 tls=false dst_pod=db-0 reporter=z flags=DENY \
             policy=shop/closed error=\"denied by policy\"\n"
        );
    }
}
