// SPDX-License-Identifier: Apache-2.0
//! `ambient ps`: turns ztunnel config dumps into rows. Pure. Columns and cells follow `istioctl ztunnel-config`; the
//! JSON output has the entries as the ztunnel reports them.
//!
//! All ztunnels share the mesh state, so identical entries are listed once. Certificates and connections are per
//! ztunnel.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::process::ExitCode;

use serde_json::{Value, json};
use time::OffsetDateTime;
use time::macros::format_description;

use crate::client::ztunnels::CONFIG_DUMP;
use crate::commands::QueryArgs;
use crate::json::{items, text};
use crate::output::{CommandResult, Output, pretty_json, report_error};
use crate::table;
use clap::ValueEnum;

/// The result of `ambient ps`, printable as a table or as JSON.
pub(crate) struct Listing {
    headings: &'static [&'static str],
    entries: Vec<Entry>,
}

struct Entry {
    namespace: String,
    row: Vec<String>,
    raw: Value,
}

impl Listing {
    /// Keeps only the entries of `namespace`, if given.
    pub(crate) fn retain(&mut self, namespace: Option<&str>) {
        if let Some(namespace) = namespace {
            self.entries.retain(|entry| entry.namespace == namespace);
        }
    }

    pub(crate) fn table(&self) -> String {
        let rows: Vec<_> = self.entries.iter().map(|entry| entry.row.clone()).collect();
        table::render(self.headings, &rows)
    }

    pub(crate) fn json(&self) -> Value {
        self.entries.iter().map(|entry| entry.raw.clone()).collect()
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub(crate) enum ResourceKind {
    #[value(alias = "workload", alias = "w")]
    Workloads,
    #[value(alias = "service", alias = "svc", alias = "s")]
    Services,
    #[value(alias = "policy", alias = "pol", alias = "p")]
    Policies,
    #[value(alias = "certificate", alias = "certs", alias = "cert")]
    Certificates,
    #[value(alias = "connection", alias = "cons")]
    Connections,
}

pub(crate) fn run(kind: ResourceKind, namespace: Option<&str>, args: &QueryArgs) -> CommandResult {
    let mut code = ExitCode::SUCCESS;
    let mut dumps: Vec<Value> = Vec::new();
    for response in args.ztunnels.query(CONFIG_DUMP)? {
        match response.result {
            Ok(dump) => dumps.push(dump),
            // The other ztunnels have the same mesh state, so keep listing.
            Err(error) => code = report_error(&error),
        }
    }
    let mut listing = list(kind, &dumps, OffsetDateTime::now_utc());
    listing.retain(namespace);
    let text = match args.output {
        Output::Table => listing.table(),
        Output::Json => pretty_json(&listing.json()),
    };
    Ok((text, code))
}

/// Builds the sorted listing. `now` determines which certificates are valid.
pub(crate) fn list(kind: ResourceKind, dumps: &[Value], now: OffsetDateTime) -> Listing {
    let (headings, mut entries): (&'static [&'static str], Vec<Entry>) = match kind {
        ResourceKind::Workloads => (
            &[
                "NAMESPACE",
                "POD NAME",
                "ADDRESS",
                "NODE",
                "WAYPOINT",
                "PROTOCOL",
            ],
            unique_entries(dumps, "workloads", workload),
        ),
        ResourceKind::Services => (
            &[
                "NAMESPACE",
                "SERVICE NAME",
                "SERVICE VIP",
                "WAYPOINT",
                "ENDPOINTS",
            ],
            unique_entries(dumps, "services", service),
        ),
        ResourceKind::Policies => (
            &["NAMESPACE", "POLICY NAME", "ACTION", "SCOPE"],
            unique_entries(dumps, "policies", policy),
        ),
        ResourceKind::Certificates => (
            &[
                "CERTIFICATE NAME",
                "TYPE",
                "STATUS",
                "VALID CERT",
                "SERIAL NUMBER",
                "NOT AFTER",
                "NOT BEFORE",
            ],
            dumps
                .iter()
                .flat_map(|dump| certificates(dump, now))
                .collect(),
        ),
        ResourceKind::Connections => (
            &[
                "WORKLOAD",
                "DIRECTION",
                "LOCAL",
                "REMOTE",
                "REMOTE TARGET",
                "PROTOCOL",
            ],
            dumps.iter().flat_map(connections).collect(),
        ),
    };
    // Keep each CA chain below its leaf certificate.
    if kind != ResourceKind::Certificates {
        entries.sort_by(|a, b| a.row.cmp(&b.row));
    }
    Listing { headings, entries }
}

fn unique_entries(
    dumps: &[Value],
    key: &str,
    row: fn(&Value, &Lookup<'_>) -> Vec<String>,
) -> Vec<Entry> {
    let mut seen = BTreeSet::new();
    let mut entries = Vec::new();
    for dump in dumps {
        let lookup = Lookup::new(dump);
        let new = items(dump, key)
            .into_iter()
            .filter(|raw| seen.insert(raw.to_string()));
        entries.extend(new.map(|raw| Entry {
            namespace: text(&raw["namespace"]),
            row: row(raw, &lookup),
            raw: raw.clone(),
        }));
    }
    entries
}

/// Indexes of a dump that are needed to fill in a row.
struct Lookup<'a> {
    /// By `namespace/hostname` and by `network/address`.
    service_names: BTreeMap<String, &'a Value>,
    healthy_uids: BTreeSet<&'a str>,
}

impl<'a> Lookup<'a> {
    fn new(dump: &'a Value) -> Self {
        let mut service_names = BTreeMap::new();
        for service in items(dump, "services") {
            let host = format!(
                "{}/{}",
                text(&service["namespace"]),
                text(&service["hostname"])
            );
            let keys = items(service, "vips").into_iter().map(text).chain([host]);
            service_names.extend(keys.map(|key| (key, &service["name"])));
        }
        let workloads = items(dump, "workloads").into_iter();
        let healthy = workloads.filter(|workload| workload["status"] == "Healthy");
        Self {
            service_names,
            healthy_uids: healthy
                .filter_map(|workload| workload["uid"].as_str())
                .collect(),
        }
    }

    /// The name of the waypoint's Service; `NA` if that is unknown.
    fn waypoint(&self, object: &Value) -> String {
        let Some(destination) = object["waypoint"]["destination"].as_str() else {
            return "None".to_owned();
        };
        let name = self.service_names.get(destination);
        name.map_or_else(|| "NA".to_owned(), |name| text(name))
    }
}

/// Strips the network, which is usually empty, from `network/address`.
fn address(value: &Value) -> String {
    let text = text(value);
    match text.rsplit_once('/') {
        Some((_, address)) => address.to_owned(),
        None => text,
    }
}

fn addresses(object: &Value, key: &str) -> String {
    let all: Vec<_> = items(object, key).into_iter().map(address).collect();
    all.join(",")
}

fn workload(raw: &Value, lookup: &Lookup<'_>) -> Vec<String> {
    let addresses = Some(addresses(raw, "workloadIps")).filter(|all| !all.is_empty());
    vec![
        text(&raw["namespace"]),
        text(&raw["name"]),
        addresses.unwrap_or_else(|| text(&raw["hostname"])),
        text(&raw["node"]),
        lookup.waypoint(raw),
        text(&raw["protocol"]),
    ]
}

fn service(raw: &Value, lookup: &Lookup<'_>) -> Vec<String> {
    let endpoints = items(raw, "endpoints");
    let uids = endpoints
        .iter()
        .filter_map(|endpoint| endpoint["workloadUid"].as_str());
    let healthy = uids.filter(|uid| lookup.healthy_uids.contains(uid));
    vec![
        text(&raw["namespace"]),
        text(&raw["name"]),
        addresses(raw, "vips"),
        lookup.waypoint(raw),
        format!("{}/{}", healthy.count(), endpoints.len()),
    ]
}

fn policy(raw: &Value, _: &Lookup<'_>) -> Vec<String> {
    ["namespace", "name", "action", "scope"]
        .map(|key| text(&raw[key]))
        .to_vec()
}

/// RFC 3339 in UTC with whole seconds, so that the strings sort chronologically.
pub(crate) fn rfc3339(time: OffsetDateTime) -> String {
    let format = format_description!("[year]-[month]-[day]T[hour]:[minute]:[second]Z");
    time.format(format).unwrap_or_default()
}

/// Converts a decimal number of any length to hexadecimal. Other text is returned unchanged.
fn hexadecimal(decimal: &str) -> String {
    // Least significant digit first.
    let mut digits = vec![0];
    for digit in decimal.chars() {
        let Some(mut carry) = digit.to_digit(10) else {
            return decimal.to_owned();
        };
        for digit in &mut digits {
            carry += *digit * 10;
            (*digit, carry) = (carry % 16, carry / 16);
        }
        digits.extend((carry > 0).then_some(carry));
    }
    let digits = digits.into_iter().rev();
    digits
        .filter_map(|digit| char::from_digit(digit, 16))
        .collect()
}

fn certificates(dump: &Value, now: OffsetDateTime) -> Vec<Entry> {
    let now = rfc3339(now);
    let mut entries = Vec::new();
    for raw in items(dump, "certificates") {
        let identity = text(&raw["identity"]);
        let namespace = identity.split("/ns/").nth(1).unwrap_or_default();
        let namespace = namespace.split('/').next().unwrap_or_default().to_owned();
        let state = text(&raw["state"]);
        let mut row = |kind: &str, cert: &Value| {
            let (not_after, not_before) = (text(&cert["expirationTime"]), text(&cert["validFrom"]));
            let valid = not_before <= now && now < not_after;
            let cell = |text: String| {
                if cert.is_null() {
                    "NA".to_owned()
                } else {
                    text
                }
            };
            entries.push(Entry {
                namespace: namespace.clone(),
                row: vec![
                    identity.clone(),
                    cell(kind.to_owned()),
                    state.clone(),
                    valid.to_string(),
                    cell(hexadecimal(&text(&cert["serialNumber"]))),
                    cell(not_after),
                    cell(not_before),
                ],
                raw: json!({
                    "identity": identity, "type": kind, "state": state, "valid": valid, "certificate": cert,
                }),
            });
        };
        let (chain, roots) = (items(raw, "certChain"), items(raw, "rootCerts"));
        if chain.is_empty() && roots.is_empty() {
            row("Leaf", &Value::Null);
        }
        for (index, cert) in chain.into_iter().enumerate() {
            row(if index == 0 { "Leaf" } else { "Intermediate" }, cert);
        }
        for cert in roots {
            row("Root", cert);
        }
    }
    entries
}

fn connections(dump: &Value) -> Vec<Entry> {
    let mut names = BTreeMap::new();
    for workload in items(dump, "workloads") {
        let name = format!(
            "{}.{}",
            text(&workload["name"]),
            text(&workload["namespace"])
        );
        let ips = items(workload, "workloadIps").into_iter();
        names.extend(ips.map(|ip| (address(ip), name.clone())));
    }
    for service in items(dump, "services") {
        let vips = items(service, "vips").into_iter();
        names.extend(vips.map(|vip| (address(vip), text(&service["hostname"]))));
    }
    let resolve = |value: &Value| {
        let text = text(value);
        match text.parse::<SocketAddr>() {
            Ok(addr) => match names.get(&addr.ip().to_canonical().to_string()) {
                Some(name) => format!("{name}:{}", addr.port()),
                None => text,
            },
            Err(_) => text,
        }
    };
    let mut entries = Vec::new();
    for pod in items(dump, "workloadState") {
        let namespace = text(&pod["info"]["namespace"]);
        let workload = format!("{}.{namespace}", text(&pod["info"]["name"]));
        for (key, direction) in [("inbound", "Inbound"), ("outbound", "Outbound")] {
            for raw in items(&pod["connections"], key) {
                let (local, remote, target) = match key {
                    "inbound" => ("actualDst", "src", text(&raw["originalDst"])),
                    _ => ("src", "actualDst", resolve(&raw["originalDst"])),
                };
                entries.push(Entry {
                    namespace: namespace.clone(),
                    row: vec![
                        workload.clone(),
                        direction.to_owned(),
                        resolve(&raw[local]),
                        resolve(&raw[remote]),
                        target,
                        text(&raw["protocol"]),
                    ],
                    raw: json!({"workload": pod["info"], "direction": direction, "connection": raw}),
                });
            }
        }
    }
    entries
}

#[cfg(test)]
mod tests;
