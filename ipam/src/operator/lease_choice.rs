// SPDX-License-Identifier: Apache-2.0
//! Which Lease the operator competes for.
//!
//! Normally it is that of Cilium's operator, so that the two never assign the same things. In the mode `none`, Cilium
//! may be the cluster's pod network. Its operator must then stay the leader of that Lease.

use std::time::Duration;

use cluster::RequestError;
use ipam_core::Mode;
use tracing::warn;

use crate::api::{Api, CONFIG_MAPS, DEPLOYMENTS, Key};
use crate::daemon::Common;

const SHARED: &str = "cilium-operator-resource-lock";
const OWN: &str = "culvert-ipam-operator";
const CHECK_INTERVAL: Duration = Duration::from_secs(10);
const RETRY_DELAY: Duration = Duration::from_secs(1);

#[derive(Debug, thiserror::Error)]
enum Obstacle {
    #[error(
        "Cilium's operator runs in this cluster and assigns the addresses of Services; turn off Cilium's enableLBIPAM and nodeIPAM, or remove this operator"
    )]
    Cilium,
    #[error("failed to find out whether Cilium runs in this cluster: {0}")]
    Unknown(#[from] RequestError),
}

async fn current(api: &Api, common: &Common) -> Result<&'static str, Obstacle> {
    if common.mode != Mode::None {
        return Ok(SHARED);
    }
    let key = Key::new(&common.namespace, "cilium-operator");
    let deployment = api.get(&DEPLOYMENTS, &key).await?;
    if deployment.is_none_or(|deployment| deployment["spec"]["replicas"] == 0) {
        return Ok(SHARED);
    }

    let config = api
        .get(&CONFIG_MAPS, &Key::new(&common.namespace, "cilium-config"))
        .await?
        .unwrap_or_default();
    let is_off =
        config["data"]["enable-lb-ipam"] == "false" && config["data"]["enable-node-ipam"] != "true";
    is_off.then_some(OWN).ok_or(Obstacle::Cilium)
}

/// Waits until the operator may compete for a Lease, and returns its name.
pub(super) async fn wait(api: &Api, common: &Common) -> &'static str {
    loop {
        match current(api, common).await {
            Ok(name) => return name,
            Err(error) => {
                warn!(%error, "not starting");
                tokio::time::sleep(if matches!(error, Obstacle::Cilium) {
                    CHECK_INTERVAL
                } else {
                    RETRY_DELAY
                })
                .await;
            }
        }
    }
}

/// Completes when `name` is no longer the right Lease.
pub(super) async fn outdated(api: &Api, common: &Common, name: &str) {
    loop {
        tokio::time::sleep(CHECK_INTERVAL).await;
        match current(api, common).await {
            Ok(current) if current == name => {}
            Err(Obstacle::Unknown(_)) => {}
            _ => return,
        }
    }
}
