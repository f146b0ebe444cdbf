// SPDX-License-Identifier: Apache-2.0
//! One module per command. `dry_run` is `explain --policy`; `finding` is the report line of `analyze` and `migrate`;
//! `components` lists the pods for `version` and `bug-report`.

pub(crate) mod analyze;
pub(crate) mod bug_report;
pub(crate) mod check;
pub(crate) mod cluster;
pub(crate) mod completion;
mod components;
pub(crate) mod connectivity;
pub(crate) mod dry_run;
pub(crate) mod edges;
pub(crate) mod explain;
mod finding;
pub(crate) mod inject;
pub(crate) mod install;
pub(crate) mod ipam;
pub(crate) mod log_level;
pub(crate) mod migrate;
pub(crate) mod network_policies;
pub(crate) mod policy;
pub(crate) mod proxy_config;
mod proxy_name;
pub(crate) mod proxy_status;
pub(crate) mod ps;
pub(crate) mod stat;
pub(crate) mod tap;
pub(crate) mod top;
pub(crate) mod version;
pub(crate) mod waypoint;
pub(crate) mod workload;

use std::time::Duration;

use clap::Args;

use crate::client::admin::Error;
use crate::client::kubectl::name;
use crate::client::ztunnels::Ztunnels;
use crate::output::Output;

#[derive(Debug, Args)]
pub(crate) struct QueryArgs {
    #[command(flatten)]
    pub(crate) ztunnels: Ztunnels,
    /// Output format
    #[arg(short, long, value_enum, default_value_t = Output::Table)]
    pub(crate) output: Output,
}

#[derive(Debug, Default, Args)]
pub(crate) struct Scope {
    /// Only this namespace. A name without a namespace is in this one
    #[arg(short, long, value_parser = name)]
    pub(crate) namespace: Option<String>,
    /// All namespaces, which is the default
    #[arg(short = 'A', long, conflicts_with = "namespace")]
    all_namespaces: bool,
}

impl Scope {
    pub(crate) fn contains(&self, namespace: &str) -> bool {
        self.all_namespaces || self.namespace.as_ref().is_none_or(|own| own == namespace)
    }

    /// Fails if the namespace is misspelt.
    pub(crate) fn check(&self, ztunnels: &Ztunnels) -> Result<(), Error> {
        match &self.namespace {
            Some(namespace) if ztunnels.uses_cluster() => {
                ztunnels.cluster.check_namespace(namespace)
            }
            _ => Ok(()),
        }
    }
}

fn duration(text: &str) -> Result<Duration, String> {
    let (number, unit) = text.split_at(text.find(char::is_alphabetic).unwrap_or(text.len()));
    let unit = match unit {
        "ms" => Some(Duration::from_millis(1)),
        "" | "s" => Some(Duration::from_secs(1)),
        "m" => Some(Duration::from_secs(60)),
        "h" => Some(Duration::from_secs(3600)),
        _ => None,
    };
    let number = number.parse::<u32>().ok().filter(|number| *number > 0);
    let duration = unit.zip(number).map(|(unit, number)| unit * number);
    duration.ok_or_else(|| "expected a time such as 30s or 5m".to_owned())
}
