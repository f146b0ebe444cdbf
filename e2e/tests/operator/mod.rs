// SPDX-License-Identifier: Apache-2.0
//! The commands with which an operator finds a fault, against a lab with a waypoint and an ingress gateway.

mod commands;
mod istioctl;
mod random_meshes;

use std::sync::LazyLock;

use anyhow::{Result, ensure};
use e2e::handle::{HANG_TIMEOUT, Lab, SharedLab, eventually};

static SHARED: SharedLab = SharedLab::new("operator", env!("CARGO_BIN_EXE_e2e"));
const GATEWAY_ADDRESS: &str = "10.77.3.20";

fn lab() -> &'static Lab {
    static READY: LazyLock<Result<()>> = LazyLock::new(|| {
        let lab = SHARED.lab();
        lab.apply(include_str!("mesh.yaml"))?;
        eventually(
            "a request passes the gateway and the waypoint",
            HANG_TIMEOUT,
            || {
                ensure!(
                    status_of(
                        lab,
                        "external",
                        &[
                            &format!("{GATEWAY_ADDRESS}/admin"),
                            "-H",
                            "host: fixed.example"
                        ]
                    )? == 403
                );
                Ok(())
            },
        )
    });
    assert!(READY.is_ok(), "{:?}", *READY);
    SHARED.lab()
}

/// The status of a request with curl, or 0 without a response.
fn status_of(lab: &Lab, client: &str, arguments: &[&str]) -> Result<u64> {
    let curl = [
        "exec",
        client,
        "--",
        "curl",
        "--silent",
        "--noproxy",
        "*",
        "--max-time",
        "20",
        "--output",
        "/dev/null",
        "--write-out",
        "%{http_code}",
    ];
    Ok(lab.run(&[&curl, arguments].concat())?.stdout.parse()?)
}
