// SPDX-License-Identifier: Apache-2.0
//! Formats a tap event as lines of `key=value` fields. A request has Linkerd's three lines: `req`, `rsp` and `end`.

use serde_json::Value;

use crate::json::text;
use crate::output::escape;

/// How much of an event is shown.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Detail {
    Normal,
    Wide,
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

    /// Adds the values at these JSON pointers.
    fn fields(self, event: &Value, fields: &[(&str, &str)]) -> Self {
        fields.iter().fold(self, |line, (key, pointer)| {
            line.field(key, event.pointer(pointer).map(text).unwrap_or_default())
        })
    }

    fn peers(self, event: &Value) -> Self {
        let tls = match event["tls"].as_str().unwrap_or_default() {
            "mutual" => "true",
            "none" => "false",
            other => other,
        };
        let addresses = [("src", "/client/address"), ("dst", "/server/address")];
        self.fields(event, &addresses).field("tls", tls)
    }

    fn names(self, event: &Value, detail: Detail) -> Self {
        let line = self
            .field("from", peer_name(&event["client"]))
            .field("to", peer_name(&event["server"]));
        let wide = [
            ("service", "/service"),
            ("src_pod", "/client/pod"),
            ("dst_pod", "/server/pod"),
            ("src_id", "/client/identity"),
            ("dst_id", "/server/identity"),
            ("route", "/route"),
            ("reporter", "/reporter"),
        ];
        match detail {
            Detail::Normal => line,
            Detail::Wide => line.fields(event, &wide),
        }
    }

    fn outcome(self, event: &Value) -> Self {
        let flags = event["flags"].as_str().filter(|flags| *flags != "-");
        let line = self.field("flags", flags.unwrap_or_default());
        match event["error"].is_null() {
            true => line,
            false => line.fields(event, &[("policy", "/policy"), ("error", "/error")]),
        }
    }

    /// The line, and an indented line for each header.
    fn finish(self, headers: &Value) -> String {
        let headers = headers.as_object().into_iter().flatten();
        let headers = headers.map(|(name, value)| format!("    {name}: {}", text(value)));
        let lines = std::iter::once(self.0).chain(headers);
        lines.map(|line| escape(&line) + "\n").collect()
    }
}

/// `namespace/workload`, or empty if the proxy does not know the peer.
pub(crate) fn peer_name(peer: &Value) -> String {
    match (peer["namespace"].as_str(), peer["workload"].as_str()) {
        (Some(namespace), Some(workload)) => format!("{namespace}/{workload}"),
        _ => String::new(),
    }
}

/// `number` counts the events of this command, and connects the lines of a request.
pub(super) fn format(event: &Value, number: u64, detail: Detail) -> String {
    let microseconds = |key: &str| {
        let time = event[key]
            .as_f64()
            .map(|time| format!("{:.0}µs", time * 1000.0));
        time.unwrap_or_default()
    };
    let bytes = |key: &str| {
        let size = event[key].as_u64().map(|size| format!("{size}B"));
        size.unwrap_or_default()
    };
    if let Some(change) = event["event"].as_str() {
        let direction = text(&event["direction"]);
        return Line(format!("tcp {change}"))
            .field("proxy", direction.trim_end_matches("bound"))
            .peers(event)
            .names(event, detail)
            .field("duration", microseconds("milliseconds"))
            .field("client-bytes", bytes("bytesReceived"))
            .field("server-bytes", bytes("bytesSent"))
            .outcome(event)
            .finish(&Value::Null);
    }
    let start = |kind: &str| {
        Line(format!("{kind} id={number}"))
            .fields(event, &[("proxy", "/proxy")])
            .peers(event)
    };
    let target = [
        (":method", "/method"),
        (":authority", "/authority"),
        (":path", "/path"),
    ];
    let request = start("req").fields(event, &target).names(event, detail);
    let mut lines = request.finish(&event["requestHeaders"]);
    // The status is 0 if the client left before the response.
    if event["status"] != 0 {
        lines += &start("rsp")
            .fields(event, &[(":status", "/status")])
            .field("latency", microseconds("latencyMilliseconds"))
            .finish(&event["responseHeaders"]);
    }
    let end = start("end")
        .fields(event, &[("grpc-status", "/grpcStatus")])
        .field("duration", microseconds("milliseconds"))
        .field("request-length", bytes("bytesReceived"))
        .field("response-length", bytes("bytesSent"));
    lines + &end.outcome(event).finish(&Value::Null)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_request_has_three_lines_and_its_values_cannot_add_lines_or_fields() {
        let event = json!({
            "proxy": "waypoint", "tls": "mutual", "method": "GET", "authority": "web", "path": "/a b=\u{9b}",
            "client": {"address": "10.0.0.1:1", "namespace": "shop", "workload": "client"}, "server": {},
            "status": 200, "grpcStatus": 14, "flags": "-", "latencyMilliseconds": 1.5, "milliseconds": 2.0,
            "bytesReceived": 0, "bytesSent": 7, "requestHeaders": {"x-a": "\u{1b}[2J\nend"},
        });
        assert_eq!(
            format(&event, 3, Detail::Normal),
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
            "event": "denied", "direction": "inbound", "tls": "none", "reporter": "z",
            "client": {"address": "10.0.0.1:1"}, "server": {"address": "10.0.0.2:80", "pod": "db-0"},
            "flags": "DENY", "policy": "shop/closed", "error": "denied by policy",
        });
        assert_eq!(
            format(&event, 1, Detail::Wide),
            "tcp denied proxy=in src=10.0.0.1:1 dst=10.0.0.2:80 tls=false dst_pod=db-0 reporter=z flags=DENY \
             policy=shop/closed error=\"denied by policy\"\n"
        );
    }
}
