// SPDX-License-Identifier: Apache-2.0
//! Withdraws the verdict on a hop that a NetworkPolicy would block. No proxy knows whether the CNI enforces it.

use std::collections::BTreeMap;
use std::net::SocketAddr;

use admin_api::cause::ObjectRef;
use admin_api::explain::Protocol;
use admin_api::istiod::BlockingPolicies;
use admin_api::ztunnel::Transport;

use super::path::Step;
use super::{Explanation, Verdict};
use crate::client::admin::Error;

/// `query` asks the control plane for a path. If that fails, the verdicts stay as they are.
pub(super) fn mark_blocked(
    explanation: &mut Explanation,
    protocol: Option<Protocol>,
    query: impl Fn(&str) -> Result<BlockingPolicies, Error>,
) {
    let mut answers = BTreeMap::new();
    for path in explanation
        .paths
        .iter_mut()
        .filter(|path| path.verdict() != Verdict::NotAllowed)
    {
        // The control plane knows only its own cluster.
        for step in path
            .steps
            .iter_mut()
            .take_while(|step| step.cluster.is_none())
        {
            let Some((source, destination)) = step.source_ip.zip(tcp_destination(step, protocol))
            else {
                continue;
            };
            let BlockingPolicies {
                direction,
                policies,
            } = answers.entry((source, destination)).or_insert_with(|| {
                let parameters = form_urlencoded::Serializer::new(String::new())
                    .extend_pairs([
                        ("source", source.to_string()),
                        ("destination", destination.to_string()),
                    ])
                    .finish();
                query(&format!("/debug/network_policy?{parameters}")).unwrap_or_default()
            });
            if policies.is_empty() {
                continue;
            }

            let doubt = format!(
                "whether the CNI enforces {}, whose {direction} rules do not allow this hop from {source} to {} on TCP port {}",
                Vec::from_iter(policies.iter().map(ObjectRef::title)).join(", "),
                step.place(),
                destination.port()
            );
            step.decision.unchecked.push(doubt);
            step.decision.policy_objects.extend_from_slice(policies);
        }
    }
}

/// The address in the packets of a hop, if they are TCP and cross the network.
fn tcp_destination(step: &Step, protocol: Option<Protocol>) -> Option<SocketAddr> {
    let hop = step.hop.as_ref()?;
    let is_tcp = match hop.transport {
        Transport::SameNode => false,
        Transport::Plain => protocol != Some(Protocol::Udp),
        _ => true,
    };
    hop.address
        .parse::<SocketAddr>()
        .ok()
        .filter(|address| is_tcp && !address.ip().is_unspecified())
}
