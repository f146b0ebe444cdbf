// SPDX-License-Identifier: Apache-2.0
//! `ambient stat`: success rate, request rate, latency and connections by namespace, workload, service or route.

pub(super) mod columns;
pub(super) mod measure;

use clap::{Args, ValueEnum as _};

use self::columns::or_dash;
use self::measure::{Format, MeasureArgs};
pub(crate) use self::measure::{inventory, sample};
use crate::client::admin::Error;
use crate::output::{CommandResult, note};
use crate::table;
use crate::traffic::{Filter, Grouping, Inventory, Row};

#[derive(Debug, Args)]
pub(crate) struct Arguments {
    /// namespaces (ns), workloads (deploy, sts, ds), services (svc) or routes; or one of them as KIND/NAME
    #[arg(value_name = "KIND", value_parser = resource)]
    resource: (Grouping, Option<String>),
    /// Only list this name
    name: Option<String>,
    #[command(flatten)]
    measure: MeasureArgs,
}

fn resource(text: &str) -> Result<(Grouping, Option<String>), String> {
    let (kind, name) = match text.split_once('/') {
        Some((kind, name)) => (kind, Some(name.to_owned())),
        None => (text, None),
    };
    let grouping = Grouping::from_str(kind, true);
    let grouping = grouping.map_err(|_| "expected namespaces, workloads, services or routes")?;
    Ok((grouping, name))
}

impl Arguments {
    fn filter(&self) -> Result<Filter, Error> {
        let (grouping, name) = &self.resource;
        let mut filter = self.measure.filter();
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
    let (grouping, filter) = (arguments.resource.0, arguments.filter()?);
    let mut measurement = arguments.measure.measure()?;
    let inventory = match grouping {
        Grouping::Routes => Ok(Inventory::default()),
        _ => inventory(&measurement.proxies),
    };
    let inventory = inventory.map_err(|error| measurement.errors.push(error));
    let rows = (measurement.traffic).rows(grouping, &filter, &inventory.unwrap_or_default());
    let code = measurement.report_errors();
    let format = arguments.measure.output;
    if format == Format::Json {
        return Ok((
            measurement.json("rows", rows.iter().map(Row::json).collect()),
            code,
        ));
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
        cells.extend(columns::connections(&row.stats));
        cells.extend(columns::wide(&row.stats));
        cells.truncate(headings.len());
        cells
    };
    table::render(&headings, &rows.iter().map(cells).collect::<Vec<_>>())
}
