// SPDX-License-Identifier: Apache-2.0
//! Lets an ADD wait until the node is configured for its address's block.
//!
//! The first packet of a connection decides whether it is masqueraded. Without the rules for a new block, a pod's first
//! connection would leave the cluster with the pod's address, and one to the pod would come from the node's.

use std::net::IpAddr;
use std::time::Duration;

use tokio::sync::watch;

use super::Local;

/// Less than the time for which the CNI plugin waits.
const TIMEOUT: Duration = Duration::from_secs(10);

#[derive(Debug, thiserror::Error)]
#[error("the node's routes and rules for the address {0} are not applied after {TIMEOUT:?}")]
pub(crate) struct NotConfigured(IpAddr);

/// Has the inputs of the datapath's last pass. What that pass failed to install is in the report, and holds up no pod.
pub(crate) struct BlockGate(pub(super) watch::Receiver<Local>);

impl BlockGate {
    pub(crate) async fn wait_for(&self, ip: IpAddr) -> Result<(), NotConfigured> {
        let mut applied = self.0.clone();
        let covered =
            applied.wait_for(|local| local.blocks.iter().any(|block| block.cidr.contains(&ip)));
        match tokio::time::timeout(TIMEOUT, covered).await {
            Ok(Ok(_)) => Ok(()),
            _ => Err(NotConfigured(ip)),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::datapath::Block;

    fn with_block(cidr: &str) -> Local {
        Local {
            blocks: vec![Block {
                cidr: cidr.parse().unwrap(),
                ..Block::default()
            }],
            ..Local::default()
        }
    }

    #[tokio::test(start_paused = true)]
    async fn an_address_is_refused_until_a_pass_has_covered_its_block() {
        let (applied, receiver) = watch::channel(with_block("10.0.1.0/24"));
        let gate = BlockGate(receiver);
        let address = "10.0.2.7".parse().unwrap();

        assert_eq!(
            gate.wait_for(address).await.unwrap_err().to_string(),
            "the node's routes and rules for the address 10.0.2.7 are not applied after 10s"
        );

        let (waited, _) = tokio::join!(gate.wait_for(address), async {
            applied.send_replace(with_block("10.0.2.0/24"))
        });
        waited.unwrap();
    }
}
