// SPDX-License-Identifier: Apache-2.0
//! `ambient ipam plan`: the capacity of a pool.

use std::process::ExitCode;

use clap::Args;
use ipam_core::Family;
use ipam_core::resource::{Block, PoolFamily};
use ipnet::IpNet;
use serde_json::{Map, Value, json};

use crate::client::admin::Error;
use crate::output::{CommandResult, Output};
use crate::table;

#[derive(Debug, Args)]
pub(crate) struct Arguments {
    /// The pool's CIDRs, of one family
    #[arg(required = true, value_name = "CIDR")]
    cidrs: Vec<IpNet>,
    /// The prefix length of a node's block
    #[arg(long, value_name = "BITS")]
    mask_size: u8,
    /// Addresses that each node uses itself: by default its router and health addresses
    #[arg(long, value_name = "COUNT", default_value_t = 2)]
    reserved: u8,
    /// Count the first address of each block, as with a CiliumPodIPPool's allowFirstIP
    #[arg(long)]
    allow_first_ip: bool,
    /// Count the last address of each block, as with allowLastIP
    #[arg(long)]
    allow_last_ip: bool,
    /// Check that this many nodes fit
    #[arg(long, value_name = "COUNT")]
    nodes: Option<u64>,
    /// Check that this many pods fit on a node
    #[arg(long, value_name = "COUNT")]
    pods_per_node: Option<u64>,
    /// Output format
    #[arg(short, long, value_enum, default_value_t = Output::Table)]
    output: Output,
}

pub(super) fn run(args: &Arguments) -> CommandResult {
    let (first, mask_size) = (args.cidrs[0], args.mask_size);
    let family = Family::of(first.addr());
    let pool = PoolFamily {
        cidrs: args.cidrs.clone(),
        mask_size,
        pool: Vec::new(),
    };
    pool.validate(family).map_err(|error| Error {
        target: "invalid pool".to_owned(),
        cause: error.problem,
    })?;
    let usable = |mask| {
        let cidr = IpNet::new_assert(first.network(), mask);
        Block {
            cidr,
            allow_first_ip: args.allow_first_ip,
            allow_last_ip: args.allow_last_ip,
        }
        .usable()
    };
    let pods = |mask| usable(mask).saturating_sub(args.reserved.into());
    let blocks = u128::from(pool.block_count());

    let mut problems = Vec::new();
    if let Some(nodes) = args.nodes.filter(|&nodes| u128::from(nodes) > blocks) {
        problems.push(format!(
            "only {blocks} of {nodes} nodes get a block: add a CIDR, or use a greater mask size"
        ));
    }
    let wanted = u128::from(args.pods_per_node.unwrap_or(1));
    if wanted > pods(mask_size) {
        let fix = match (1..mask_size).rev().find(|&mask| pods(mask) >= wanted) {
            Some(mask) => format!("use --mask-size {mask}"),
            None => "no mask size is enough".to_owned(),
        };
        problems.push(format!(
            "only {} of {wanted} pods fit on a node: {fix}",
            pods(mask_size)
        ));
    }

    let figures = [
        ("BLOCKS", "blocks", blocks),
        (
            "ADDRESSES PER BLOCK",
            "addressesPerBlock",
            1 << (family.bits() - mask_size),
        ),
        ("USABLE", "usablePerBlock", usable(mask_size)),
        ("PODS PER NODE", "podsPerNode", pods(mask_size)),
        ("PODS", "pods", pods(mask_size).saturating_mul(blocks)),
    ];
    let text = match args.output {
        Output::Table => {
            let row = figures.map(|(.., figure)| figure.to_string()).to_vec();
            problems.iter().fold(
                table::render(&figures.map(|(heading, ..)| heading), &[row]),
                |text, line| text + line + "\n",
            )
        }
        format @ (Output::Json | Output::Yaml) => {
            let number =
                |figure: u128| u64::try_from(figure).map_or(json!(figure as f64), Value::from);
            let mut report: Map<_, _> = figures
                .iter()
                .map(|&(_, key, figure)| (key.to_owned(), number(figure)))
                .collect();
            report.insert("problems".to_owned(), json!(problems));
            format.data(&report.into())
        }
    };
    Ok((text, ExitCode::from(u8::from(!problems.is_empty()))))
}
