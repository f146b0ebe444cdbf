// SPDX-License-Identifier: Apache-2.0
//! `ambient stat`: success rate, request rate, latency and connections by namespace, workload, service or route.

pub(super) mod columns;
pub(super) mod measure;

use clap::{Args, ValueEnum as _};

use self::columns::or_dash;
use self::measure::MeasureArgs;
pub(crate) use self::measure::{inventory, sample};
use crate::client::admin::Error;
use crate::output::{CommandResult, Format, Output, note, report_errors};
use crate::table;
use crate::traffic::{Filter, Grouping, Inventory, Row, Selector};

#[derive(Debug, Args)]
pub(crate) struct Arguments {
    /// namespaces (ns), workloads (deploy, sts, ds), services (svc) or routes; or one of them as KIND/NAME
    #[arg(value_name = "KIND", value_parser = resource)]
    resource: Listed,
    /// Only list this name
    name: Option<String>,
    #[command(flatten)]
    measure: MeasureArgs,
}

#[derive(Debug, Clone)]
struct Listed {
    grouping: Grouping,
    namespace: Option<String>,
    name: Option<String>,
}

fn resource(text: &str) -> Result<Listed, String> {
    let grouping = |kind| Grouping::from_str(kind, true);
    let (grouping, namespace, name) = match text.split_once('/') {
        None => {
            let expected = "expected namespaces, workloads, services or routes";
            (grouping(text).map_err(|_| expected)?, None, None)
        }
        Some((kind, name)) if grouping(kind) == Ok(Grouping::Routes) => {
            (Grouping::Routes, None, Some(name.to_owned()))
        }
        Some(_) => {
            let selector: Selector = text.parse()?;
            (selector.kind, selector.namespace, Some(selector.name))
        }
    };
    Ok(Listed {
        grouping,
        namespace,
        name,
    })
}

impl Arguments {
    fn filter(&self) -> Result<Filter, Error> {
        let Listed {
            grouping,
            namespace,
            name,
        } = &self.resource;
        let mut filter = self.measure.filter();
        filter.namespace = namespace.clone().or(filter.namespace);
        filter.name = name.clone().or(self.name.clone());
        let to_workload = (filter.to.as_ref()).is_some_and(|to| to.kind == Grouping::Workloads);
        let cause = if name.is_some() && self.name.is_some() {
            "give either KIND/NAME or KIND NAME"
        } else if filter
            .name
            .as_ref()
            .is_some_and(|name| name.is_empty() || name.contains('/'))
        {
            "NAME must be one name; select its namespace with --namespace"
        } else if *grouping == Grouping::Routes && (filter.from.is_some() || to_workload) {
            "routes are counted by service, so --from and --to a workload do not apply"
        } else {
            return Ok(filter);
        };
        Err(Error {
            target: "stat".to_owned(),
            cause: cause.to_owned(),
        })
    }
}

pub(crate) fn run(arguments: &Arguments) -> CommandResult {
    let (grouping, filter) = (arguments.resource.grouping, arguments.filter()?);
    let mut measurement = arguments.measure.measure()?;
    let inventory = match grouping {
        Grouping::Routes => Ok(Inventory::default()),
        _ => inventory(&measurement.proxies),
    };
    let inventory = inventory.map_err(|error| measurement.errors.push(error));
    let rows = (measurement.traffic).rows(grouping, &filter, &inventory.unwrap_or_default());
    let code = report_errors(&measurement.errors);
    if rows.is_empty() {
        let listed = filter.name.clone().map(|name| Selector {
            kind: grouping,
            namespace: filter.namespace.clone(),
            name,
        });
        arguments.measure.check_names(&filter, listed.as_ref())?;
    }

    let format = arguments.measure.output;
    if format.output() != Output::Table {
        let json = measurement.json("rows", rows.iter().map(Row::json).collect());
        return Ok((format.output().data(&json), code));
    }
    match grouping {
        Grouping::Routes if rows.is_empty() => {
            note("no waypoint or ingress gateway has counted a request for such a route");
        }
        _ if rows.is_empty() => note("no traffic found"),
        _ => columns::explain_missing_requests(rows.iter().map(|row| &row.stats)),
    }
    Ok((render(grouping, format, &rows), code))
}

fn render(grouping: Grouping, format: Format, rows: &[Row]) -> String {
    let has_connections = grouping != Grouping::Routes;
    let is_wide = has_connections && format == Format::Wide;
    let mut headings = match grouping {
        Grouping::Namespaces => vec!["NAME", "MESHED"],
        Grouping::Workloads | Grouping::Services => vec!["NAMESPACE", "NAME", "MESHED"],
        Grouping::Routes => vec!["NAMESPACE", "ROUTE", "SERVICE"],
    };
    headings.extend(columns::RATES.into_iter().chain(columns::LATENCIES));
    headings.extend(columns::CONNECTIONS.into_iter().filter(|_| has_connections));
    headings.extend((!has_connections).then_some("DENIED"));
    let has_udp = has_connections
        && rows
            .iter()
            .any(|row| row.stats.tcp.is_some_and(|tcp| tcp.udp_flows > 0));
    headings.extend(has_udp.then_some("UDP_FLOWS"));
    headings.extend(columns::WIDE.into_iter().filter(|_| is_wide));
    let cells = |row: &Row| {
        let (namespace, name) = (row.name.namespace.clone(), row.name.name.clone());
        let meshed = or_dash(
            row.meshed
                .map(|pods| format!("{}/{}", pods.meshed, pods.total)),
        );
        let service = or_dash(row.service.as_ref().map(|service| &service.name));
        let mut cells = match grouping {
            Grouping::Namespaces => vec![name, meshed],
            Grouping::Workloads | Grouping::Services => vec![namespace, name, meshed],
            Grouping::Routes => vec![namespace, name, service],
        };
        cells.extend(columns::rates(&row.stats));
        cells.extend(columns::latencies(&row.stats));
        cells.extend((!has_connections).then(|| row.stats.denied().to_string()));
        cells.extend(columns::connections(&row.stats));
        cells.extend(has_udp.then(|| or_dash(row.stats.tcp.map(|tcp| tcp.udp_flows))));
        cells.extend(columns::wide(&row.stats));
        cells.truncate(headings.len());
        cells
    };
    table::render(&headings, &rows.iter().map(cells).collect::<Vec<_>>())
}

#[cfg(test)]
mod tests {
    use clap::Parser;

    use super::*;

    #[derive(Parser)]
    struct Command {
        #[command(flatten)]
        arguments: Arguments,
    }

    #[test]
    fn a_name_without_a_namespace_is_in_that_of_the_flag_or_in_any() {
        for (line, expected) in [
            ("stat svc/web --from deploy/a", [None, None]),
            (
                "stat svc/web --from deploy/a -n shop",
                [Some("shop"), Some("shop")],
            ),
            (
                "stat db/svc/web --from deploy/b/a -n shop",
                [Some("db"), Some("b")],
            ),
        ] {
            let command = Command::parse_from(line.split(' '));
            let filter = command.arguments.filter().unwrap();
            let from = filter.from.unwrap();
            assert_eq!(
                [filter.namespace.as_deref(), from.namespace.as_deref()],
                expected,
                "{line}"
            );
        }
    }
}
