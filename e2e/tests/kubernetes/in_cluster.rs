// SPDX-License-Identifier: Apache-2.0
//! What a third party's chart needs from the lab with an API server: Kubernetes' controllers, the in-cluster client
//! configuration, and admission webhooks.

use anyhow::{Result, ensure};
use e2e::handle::{HANG_TIMEOUT, Lab, eventually};

use super::lab::lab;

fn kubectl(lab: &Lab, arguments: &[&str]) -> Result<String> {
    lab.run_ok(&[&["kubectl"], arguments].concat())
}

#[test]
fn a_service_has_an_endpoints_object_with_its_ready_pods() -> Result<()> {
    let (lab, _up) = lab();
    let expected = lab.v4("shop/vault", 0)?.ip().to_string();

    let addresses = "--output=jsonpath={.subsets[*].addresses[*].ip}";
    eventually("the Endpoints list the pod", HANG_TIMEOUT, || {
        let listed = kubectl(
            lab,
            &["get", "--namespace=shop", "endpoints/vault", addresses],
        )?;
        ensure!(listed == expected, "they list {listed:?}");
        Ok(())
    })
}
