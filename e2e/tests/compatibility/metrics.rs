// SPDX-License-Identifier: Apache-2.0
//! Metrics as they are scraped: names, types, label names and the values of enumerated labels.

use std::os::unix::net::UnixStream;

use e2e::handle::metrics::Metrics;
use e2e::topology::Node;

use crate::compatibility::admin::DAEMONS;
use crate::compatibility::golden::{Names, is_pinnable};
use crate::compatibility::lab;

const ENUMERATED_LABELS: [&str; 14] = [
    "component",
    "connection_security_policy",
    "flag",
    "lookup",
    "mode",
    "reason",
    "reporter",
    "request_protocol",
    "request_query_type",
    "response_code_class",
    "response_flags",
    "result",
    "type",
    "url",
];

#[test]
fn scraped_metrics_keep_their_types_and_labels() {
    lab::check("metrics", |names| {
        lab::send_traffic()?;
        // A malformed request, which the node agent counts.
        let node = lab::lab().state().node(Node::A);
        let agent = UnixStream::connect(node.join("istio-cni/pluginevent.sock"))?;
        lab::exchange(agent, &lab::http_request("POST /cmddel", "0"))?;

        for (daemon, location) in DAEMONS {
            let port = match daemon {
                "waypoint" | "ztunnel" => 15020,
                _ => 15014,
            };
            let page = lab::request(location, port, "GET /metrics")?.body;
            add_page(names, daemon, &page);
        }
        Ok(())
    });
}

/// Adds the types, samples and labels of a daemon's metrics page.
pub(crate) fn add_page(names: &mut Names, daemon: &str, page: &str) {
    let types = page.lines().filter_map(|line| line.strip_prefix("# TYPE "));
    for (family, kind) in types.filter_map(|line| line.split_once(' ')) {
        names.add(&format!("{daemon} {family}"), &format!("({kind})"));
    }
    for sample in Metrics::parse(page).samples() {
        // The labels of a histogram are listed once, with its count.
        if sample.name.ends_with("_sum") {
            continue;
        }
        let subject = format!("{daemon} {}", sample.name);
        names.add(&subject, "(sample)");
        for (label, value) in &sample.labels {
            if label != "le" && sample.labels.contains_key("le") {
                continue;
            }
            names.add(&subject, label);
            if ENUMERATED_LABELS.contains(&label.as_str()) && is_pinnable(value) {
                names.add(&subject, &format!("{label}={value}"));
            }
        }
    }
}
