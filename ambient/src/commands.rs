// SPDX-License-Identifier: Apache-2.0
//! One module per command. `dry_run` is `explain --policy`; `finding` is the report line of `analyze` and `migrate`.

pub(crate) mod analyze;
pub(crate) mod check;
pub(crate) mod cluster;
pub(crate) mod dry_run;
pub(crate) mod edges;
pub(crate) mod explain;
mod finding;
pub(crate) mod inject;
pub(crate) mod ipam;
pub(crate) mod migrate;
pub(crate) mod network_policies;
pub(crate) mod ps;
pub(crate) mod stat;
pub(crate) mod tap;
pub(crate) mod top;
pub(crate) mod waypoint;
pub(crate) mod workload;

use clap::Args;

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
