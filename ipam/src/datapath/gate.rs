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
