// SPDX-License-Identifier: Apache-2.0
// SPDX-License-Identifier: Apache-2.0
//! Reads what a machine already has that matters to the capture rules, in the calling thread's network namespace.

use capture::contract::{CONNECTION_MARK, NAT_TABLE, ORIGINAL_SOURCE_MARK, PACKET_MARK};
use capture::xtables;

use crate::rules::istio::{IstioRules, SIDECAR_CHAINS, legacy, version};
use crate::rules::model::Family;
use crate::rules::nftables::{self, compat, firewall};
use crate::rules::plan::machine_routing;
use crate::rules::routes::{self, RouteConflict};

const FAMILIES: [Family; 2] = [Family::V4, Family::V6];
/// Where Docker's users restrict the access to published ports.
const DOCKER_USER: &str = "DOCKER-USER";

/// Something on the machine that the capture rules would break or bypass.
#[derive(Debug, thiserror::Error)]
pub(super) enum Conflict {
    #[error(transparent)]
    Routing(RouteConflict),
    #[error("Istio's iptables rules capture this machine; stop its agent and remove them")]
    Istio,
    #[error(
        "the chain {DOCKER_USER} has rules, but captured connections to published ports pass the input chains instead; repeat the rules there"
    )]
    ForwardRules,
}

#[derive(Debug)]
pub(super) struct Host {
    /// Whether the capture rules are already installed.
    pub(super) is_captured: bool,
    /// The chains that can refuse connections to the machine.
    pub(super) firewall: Vec<String>,
    pub(super) conflicts: Vec<Conflict>,
}

impl Host {
    pub(super) fn read() -> anyhow::Result<Self> {
        let marks = [PACKET_MARK, ORIGINAL_SOURCE_MARK, CONNECTION_MARK].map(|mark| mark.value);
        let routing = routes::conflicts(&FAMILIES.map(machine_routing), &marks)?;
        let mut conflicts = Vec::from_iter(routing.into_iter().map(Conflict::Routing));
        if !IstioRules::find(SIDECAR_CHAINS)?.is_empty() {
            conflicts.push(Conflict::Istio);
        }

        let mut firewall = firewall::input_chains()?;
        let mut forward_rules = 0;
        for family in FAMILIES {
            forward_rules += compat::rule_count(family, "filter", DOCKER_USER)?;
            let version = version(family);
            if xtables::names(version)?.iter().any(|name| name == "filter") {
                let table = xtables::read(version, "filter")?;
                forward_rules += legacy::rule_count(&table, version, DOCKER_USER)?;
                if legacy::filters_input(&table, version) {
                    firewall.push(format!("INPUT of legacy iptables for {family}"));
                }
            }
        }
        if forward_rules > 0 {
            conflicts.push(Conflict::ForwardRules);
        }

        Ok(Self {
            is_captured: !nftables::existing(&[NAT_TABLE])?.is_empty(),
            firewall,
            conflicts,
        })
    }
}
