// SPDX-License-Identifier: Apache-2.0
//! `ambient ps`: turns ztunnel config dumps into rows. Pure. Columns and cells follow `istioctl ztunnel-config`; the
//! JSON output has the entries as the ztunnel reports them.
//!
//! All ztunnels share the mesh state, so each workload, service and policy is listed once. Certificates and connections are per
//! ztunnel.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::process::ExitCode;

use admin_api::mesh::{GatewayAddress, HealthStatus, Mesh, Policy, Service, Workload};
use admin_api::ztunnel::{CertificateDetails, Connection, State};
use clap::{Args, ValueEnum};
use serde_json::{Value, json};
use time::OffsetDateTime;
use time::macros::format_description;

use crate::client::response::ConfigDump;
use crate::client::ztunnels::CONFIG_DUMP;
use crate::commands::{QueryArgs, Scope};
use crate::gateway_config::{L7_CONFIG, L7Config, policies};
use crate::json::Verbatim;
use crate::output::{CommandResult, Output, note, report_error};
use crate::table;

type Dump = ConfigDump<State, VerbatimMesh>;
type VerbatimMesh = Mesh<Verbatim<Workload>, Verbatim<Service>, Verbatim<Policy>>;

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

#[derive(Debug, Args)]
pub(crate) struct Arguments {
    kind: ResourceKind,
    #[command(flatten)]
    scope: Scope,
    #[command(flatten)]
    args: QueryArgs,
}

pub(crate) fn run(
    &Arguments {
        kind,
        ref scope,
        ref args,
    }: &Arguments,
) -> CommandResult {
    let mut code = ExitCode::SUCCESS;
    let mut dumps: Vec<Dump> = Vec::new();
    for response in args.ztunnels.query(CONFIG_DUMP)? {
        match response.result {
            Ok(dump) => dumps.push(dump),
            // The other ztunnels have the same mesh state, so keep listing.
            Err(error) => code = report_error(&error),
        }
    }
    let mut listing = list(kind, &dumps, OffsetDateTime::now_utc());
    if kind == ResourceKind::Policies
        && args.ztunnels.uses_cluster()
        && args.ztunnels.node.is_none()
    {
        match args.ztunnels.query_istiod(L7_CONFIG) {
            Ok(dump) => listing
                .entries
                .extend(gateway_policies(&L7Config::new(dump))),
            Err(error) => note(format_args!(
                "the policies of waypoints and gateways are not listed: {error}"
            )),
        }
        listing.entries.sort_by(|a, b| a.row.cmp(&b.row));
    }
    listing.retain(scope.namespace.as_deref());
    if listing.entries.is_empty() {
        scope.check(&args.ztunnels)?;
    }

    let text = match args.output {
        Output::Table => listing.table(),
        format @ (Output::Json | Output::Yaml) => format.data(&listing.json()),
    };
    Ok((text, code))
}

/// Builds the sorted listing. `now` determines which certificates are valid.
fn list(kind: ResourceKind, dumps: &[Dump], now: OffsetDateTime) -> Listing {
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
            unique_entries(
                dumps,
                |mesh| &mesh.workloads,
                |it| [&it.uid, &it.name],
                workload,
            ),
        ),
        ResourceKind::Services => (
            &[
                "NAMESPACE",
                "SERVICE NAME",
                "SERVICE VIP",
                "WAYPOINT",
                "ENDPOINTS",
            ],
            unique_entries(
                dumps,
                |mesh| &mesh.services,
                |it| [&it.namespace, &it.hostname],
                service,
            ),
        ),
        ResourceKind::Policies => (
            &["NAMESPACE", "POLICY NAME", "ACTION", "SCOPE"],
            unique_entries(
                dumps,
                |mesh| &mesh.policies,
                |it| [&it.namespace, &it.name],
                policy,
            ),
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
                .flat_map(|dump| certificates(&dump.state, now))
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

/// The first cell of each row is the namespace.
fn unique_entries<T>(
    dumps: &[Dump],
    list: fn(&VerbatimMesh) -> &[Verbatim<T>],
    key: fn(&T) -> [&String; 2],
    row: fn(&T, &Lookup<'_>) -> Vec<String>,
) -> Vec<Entry> {
    let mut seen = BTreeSet::new();
    let mut entries = Vec::new();
    for Dump { mesh, .. } in dumps {
        let lookup = Lookup::new(mesh);
        for entry in list(mesh) {
            if seen.insert(key(entry)) {
                let row = row(entry, &lookup);
                entries.push(Entry {
                    namespace: row[0].clone(),
                    row,
                    raw: entry.json.clone(),
                });
            }
        }
    }
    entries
}

/// Indexes of a dump that are needed to fill in a row.
struct Lookup<'a> {
    /// By `namespace/hostname` and by `network/address`.
    service_names: BTreeMap<String, &'a str>,
    healthy_uids: BTreeSet<&'a str>,
}

impl<'a> Lookup<'a> {
    fn new(mesh: &'a VerbatimMesh) -> Self {
        let mut service_names = BTreeMap::new();
        for service in &mesh.services {
            let host = format!("{}/{}", service.namespace, service.hostname);
            let keys = service.vips.iter().cloned().chain([host]);
            service_names.extend(keys.map(|key| (key, &*service.name)));
        }

        let workloads = mesh.workloads.iter();
        let healthy = workloads.filter(|workload| workload.status == HealthStatus::Healthy);
        Self {
            service_names,
            healthy_uids: healthy.map(|workload| &*workload.uid).collect(),
        }
    }

    /// The name of the waypoint's Service; `NA` if that is unknown.
    fn waypoint(&self, waypoint: Option<&GatewayAddress>) -> String {
        let Some(waypoint) = waypoint else {
            return "None".to_owned();
        };
        let name = self.service_names.get(&waypoint.destination);
        name.copied().unwrap_or("NA").to_owned()
    }
}

/// Strips the network, which is usually empty, from each `network/address`.
fn addresses(list: &[String]) -> Vec<&str> {
    list.iter()
        .filter_map(|text| text.rsplit('/').next())
        .collect()
}

fn workload(workload: &Workload, lookup: &Lookup<'_>) -> Vec<String> {
    let address = match &addresses(&workload.workload_ips)[..] {
        [] => workload.hostname.clone(),
        ips => ips.join(","),
    };
    vec![
        workload.namespace.clone(),
        workload.name.clone(),
        address,
        workload.node.clone(),
        lookup.waypoint(workload.waypoint.as_ref()),
        workload.protocol.to_string(),
    ]
}

fn service(service: &Service, lookup: &Lookup<'_>) -> Vec<String> {
    let healthy = service
        .endpoint_uids()
        .filter(|uid| lookup.healthy_uids.contains(uid));
    vec![
        service.namespace.clone(),
        service.name.clone(),
        addresses(&service.vips).join(","),
        lookup.waypoint(service.waypoint.as_ref()),
        format!("{}/{}", healthy.count(), service.endpoint_uids().count()),
    ]
}

fn policy(policy: &Policy, _: &Lookup<'_>) -> Vec<String> {
    vec![
        policy.namespace.clone(),
        policy.name.clone(),
        policy.action.to_string(),
        policy.scope.to_string(),
    ]
}

/// One entry for each policy and proxy, with the action in ztunnel's spelling.
fn gateway_policies(config: &L7Config) -> Vec<Entry> {
    let mut entries = BTreeMap::new();
    for (gateway, config) in &config.0 {
        for policy in policies::l7(gateway, config, |_| true) {
            let action = String::from_iter(
                policy
                    .action
                    .chars()
                    .take(1)
                    .chain(policy.action.to_lowercase().chars().skip(1)),
            );
            let raw = json!({
                "namespace": policy.namespace, "name": policy.name, "action": action, "scope": "Gateway", "gateway": gateway,
                "dryRun": policy.dry_run, "ruleTexts": policy.rules,
            });
            let row = vec![
                policy.namespace.clone(),
                policy.name,
                action,
                format!("Gateway/{gateway}"),
            ];
            entries.insert(
                row.clone(),
                Entry {
                    namespace: policy.namespace,
                    row,
                    raw,
                },
            );
        }
    }
    entries.into_values().collect()
}

/// RFC 3339 in UTC with whole seconds, so that the strings sort chronologically.
pub(crate) fn rfc3339(time: OffsetDateTime) -> String {
    let format = format_description!("[year]-[month]-[day]T[hour]:[minute]:[second]Z");
    time.format(format).unwrap_or_default()
}

/// Converts a decimal number of any length to hexadecimal. Other text is returned unchanged.
pub(crate) fn hexadecimal(decimal: &str) -> String {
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

fn certificates(ztunnel: &State, now: OffsetDateTime) -> Vec<Entry> {
    let now = rfc3339(now);
    let mut entries = Vec::new();
    for certificate in &ztunnel.certificates {
        let identity = &certificate.identity;
        let state = &certificate.state;
        let namespace = identity.split("/ns/").nth(1).unwrap_or_default();
        let namespace = namespace.split('/').next().unwrap_or_default();

        let mut row = |kind: &str, cert: Option<&CertificateDetails>| {
            let valid =
                cert.is_some_and(|cert| cert.valid_from <= now && now < cert.expiration_time);
            let cell = |text: fn(&CertificateDetails) -> String| cert.map_or("NA".to_owned(), text);
            entries.push(Entry {
                namespace: namespace.to_owned(),
                row: vec![
                    identity.clone(),
                    cert.map_or("NA", |_| kind).to_owned(),
                    state.clone(),
                    valid.to_string(),
                    cell(|cert| hexadecimal(&cert.serial_number)),
                    cell(|cert| cert.expiration_time.clone()),
                    cell(|cert| cert.valid_from.clone()),
                ],
                raw: json!({
                    "identity": identity, "type": kind, "state": state, "valid": valid, "certificate": cert,
                }),
            });
        };

        if certificate.cert_chain.is_empty() && certificate.root_certs.is_empty() {
            row("Leaf", None);
        }
        for (index, cert) in certificate.cert_chain.iter().enumerate() {
            row(if index == 0 { "Leaf" } else { "Intermediate" }, Some(cert));
        }
        for cert in &certificate.root_certs {
            row("Root", Some(cert));
        }
    }
    entries
}

fn connections(dump: &Dump) -> Vec<Entry> {
    let mut names = BTreeMap::new();
    for workload in &dump.mesh.workloads {
        for ip in addresses(&workload.workload_ips) {
            names.insert(ip, format!("{}.{}", workload.name, workload.namespace));
        }
    }
    for service in &dump.mesh.services {
        for vip in addresses(&service.vips) {
            names.insert(vip, service.hostname.clone());
        }
    }
    let resolve = |address: SocketAddr| match names.get(&*address.ip().to_canonical().to_string()) {
        Some(name) => format!("{name}:{}", address.port()),
        None => address.to_string(),
    };

    let mut entries = Vec::new();
    for pod in dump.state.workload_state.values() {
        let Some(connections) = &pod.connections else {
            continue;
        };
        // `ends` are the local end, the remote end and the target.
        let mut add = |direction: &str, connection: &Connection, ends: [String; 3]| {
            let workload = format!("{}.{}", pod.info.name, pod.info.namespace);
            let mut row = vec![workload, direction.to_owned()];
            row.extend(ends);
            row.push(connection.protocol.to_string());
            entries.push(Entry {
                namespace: pod.info.namespace.clone(),
                row,
                raw: json!({"workload": pod.info, "direction": direction, "connection": connection}),
            });
        };

        for inbound in &connections.inbound {
            let target = inbound.original_dst.clone().unwrap_or_default();
            add(
                "Inbound",
                inbound,
                [resolve(inbound.actual_dst), resolve(inbound.src), target],
            );
        }
        for outbound in &connections.outbound {
            let target = outbound.original_dst.clone().unwrap_or_default();
            let target = target.parse().map_or(target, resolve);
            add(
                "Outbound",
                outbound,
                [resolve(outbound.src), resolve(outbound.actual_dst), target],
            );
        }
    }
    entries
}

#[cfg(test)]
mod tests;
