// SPDX-License-Identifier: Apache-2.0
//! `ambient proxy-config`: what the control plane sends to a waypoint or gateway, and what one of its pods has made of it.

use std::collections::BTreeMap;
use std::process::ExitCode;

use admin_api::istiod::resources::GatewayResources;
use clap::Args;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use crate::client::admin::{AdminRequest, Error};
use crate::client::proxies::{Proxies, ProxyKind};
use crate::client::ztunnels::CONFIG_DUMP;
use crate::commands::proxy_name;
use crate::commands::{QueryArgs, Scope};
use crate::gateway_config::{GatewayConfig, L7Config, policies, routes};
use crate::json::{Verbatim, extended};
use crate::output::{CommandResult, Output};
use crate::table;

#[derive(Debug, Args)]
pub(crate) struct Arguments {
    /// NAME or NAMESPACE/NAME of a Gateway, pod/NAME or deploy/NAME
    proxy: String,
    #[command(flatten)]
    scope: Scope,
    #[command(flatten)]
    args: QueryArgs,
}

/// The keys of a pod's config dump that say what it has applied.
#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
struct Applied {
    /// The protocol of each service's ports.
    served: BTreeMap<String, BTreeMap<String, String>>,
    gateway: Option<Verbatim<Listeners>>,
    plugins: Value,
    problems: Vec<String>,
}

impl crate::client::response::Response for Applied {
    const PROGRAM: &str = "the proxy";

    fn from_json(json: &Value) -> Result<Self, crate::json::FieldError> {
        crate::json::parse(json)
    }
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct Listeners {
    listeners: Vec<Listener>,
    routes: BTreeMap<String, Attachments>,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct Listener {
    name: String,
    protocol: String,
    port: u16,
    listening: bool,
    hostname: String,
    certificates: Vec<String>,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct Attachments {
    /// The route's host names on each listener.
    listeners: BTreeMap<String, Vec<String>>,
}

pub(crate) fn run(Arguments { proxy, scope, args }: Arguments) -> CommandResult {
    let proxies = Proxies::from(args.ztunnels);
    let namespace = scope.namespace.as_deref();
    let pod = proxy_name::select(
        &proxies.discover(namespace)?.proxies,
        Some(&proxy),
        namespace,
    )?
    .swap_remove(0);
    if pod.kind == ProxyKind::Ztunnel {
        return Err(Error::new(
            proxy,
            "a ztunnel has no routes; use `ambient ps` with --node",
        ));
    }

    let applied: Applied = pod.admin().json(CONFIG_DUMP)?;
    let name = pod.gateway_name();
    let sent: Verbatim<GatewayResources> = proxies.ztunnels.query_istiod(AdminRequest::Get(
        &format!("/debug/config_dump?name=%20for%20{name}"),
    ))?;
    let text = match args.output {
        Output::Table => tables(
            &name,
            &L7Config::new(sent.value)
                .0
                .remove(&name)
                .unwrap_or_default(),
            &applied,
        ),
        format => format.data(&extended(
            json!({"name": name, "pod": pod.name(), "resources": only_for(&name, sent.json)}),
            json!(applied),
        )),
    };
    Ok((text, ExitCode::SUCCESS))
}

/// The control plane's filter also matches longer names.
fn only_for(gateway: &str, mut dump: Value) -> Value {
    if let Some(types) = dump.as_object_mut() {
        types.retain(|_, resources| {
            resources.as_object_mut().is_some_and(|resources| {
                resources.retain(|name, _| name.ends_with(&format!(" for {gateway}")));
                !resources.is_empty()
            })
        });
    }
    dump
}

fn tables(name: &str, config: &GatewayConfig, applied: &Applied) -> String {
    let listeners = applied
        .gateway
        .iter()
        .flat_map(|gateway| &gateway.listeners)
        .map(|it| {
            vec![
                it.name.clone(),
                it.protocol.clone(),
                it.port.to_string(),
                it.hostname.clone(),
                it.certificates.join(", "),
                it.listening.to_string(),
            ]
        });
    let attachments = applied
        .gateway
        .iter()
        .flat_map(|gateway| &gateway.routes)
        .flat_map(|(route, attachments)| {
            attachments
                .listeners
                .iter()
                .map(|(listener, hosts)| vec![route.clone(), listener.clone(), hosts.join(", ")])
        });
    let services = applied.served.iter().flat_map(|(service, ports)| {
        ports
            .iter()
            .map(|(port, protocol)| vec![service.clone(), port.clone(), protocol.clone()])
    });

    let mut rules = Vec::new();
    for route in routes::all(config) {
        for (number, rule) in route.rules().enumerate() {
            let service = route.service.unwrap_or_default().to_owned();
            let row = vec![
                route.name.to_owned(),
                number.to_string(),
                service,
                rule.matches.join(" or "),
                rule.backends.join(", "),
                rule.filters.join("; "),
            ];
            // A route is the same on each of its ports.
            if route.service.is_none() || !rules.contains(&row) {
                rules.push(row);
            }
        }
    }

    let mut policy_rules = Vec::new();
    for mut policy in policies::l7(name, config, |_| true) {
        let action = if policy.dry_run {
            format!("{} (dry run)", policy.action)
        } else {
            policy.action
        };
        policy
            .rules
            .resize(policy.rules.len().max(1), "nothing".to_owned());
        for (number, rule) in policy.rules.into_iter().enumerate() {
            policy_rules.push(vec![
                format!("{}/{}", policy.namespace, policy.name),
                number.to_string(),
                action.clone(),
                policy.scope.clone(),
                rule,
            ]);
        }
    }

    let sections: [(&[&str], Vec<Vec<String>>); 6] = [
        (
            &[
                "LISTENER",
                "PROTOCOL",
                "PORT",
                "HOSTNAME",
                "CERTIFICATES",
                "LISTENING",
            ],
            listeners.collect(),
        ),
        (
            &["ATTACHED ROUTE", "LISTENER", "HOSTNAMES"],
            attachments.collect(),
        ),
        (&["SERVICE", "PORT", "PROTOCOL"], services.collect()),
        (
            &["ROUTE", "RULE", "SERVICE", "MATCHES", "BACKENDS", "FILTERS"],
            rules,
        ),
        (
            &["POLICY", "RULE", "ACTION", "APPLIES TO", "MATCHES"],
            policy_rules,
        ),
        (
            &["PROBLEM"],
            applied
                .problems
                .iter()
                .map(|problem| vec![problem.clone()])
                .collect(),
        ),
    ];
    let tables = sections
        .into_iter()
        .filter(|(_, rows)| !rows.is_empty())
        .map(|(headings, mut rows)| {
            rows.iter_mut()
                .flatten()
                .filter(|cell| cell.is_empty())
                .for_each(|cell| cell.push('-'));
            table::render(headings, &rows)
        });
    tables
        .reduce(|all, next| all + "\n" + &next)
        .unwrap_or_else(|| format!("{name} has no listeners, services or policies\n"))
}
