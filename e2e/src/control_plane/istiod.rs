// SPDX-License-Identifier: Apache-2.0
//! Runs Istio's istiod on loopback, in ambient mode.

use std::path::Path;

use anyhow::{Context as _, Result};
use base64::prelude::{BASE64_STANDARD, Engine as _};
use serde_json::json;
use tokio::process::Command;

use super::{ControlPlane, wait_until_ready};
use crate::host::loopback::free_port;
use crate::kubernetes::Cluster;

impl ControlPlane {
    /// Starts `pilot-discovery` and waits until it is ready. `token` is one that the cluster issued.
    pub async fn start_istiod(program: &Path, cluster: &Cluster, token: String) -> Result<Self> {
        let state = cluster.dir().join("istiod/state");
        std::fs::create_dir_all(&state)?;
        let log_path = state.with_file_name("log");
        let log = std::fs::File::create(&log_path)?;

        let listen = free_port()?;
        let admin = free_port()?;
        let mut process = Command::new(std::path::absolute(program)?)
            .current_dir(&state)
            .env_clear()
            .envs([
                ("POD_NAMESPACE", "istio-system"),
                ("PILOT_ENABLE_AMBIENT", "true"),
            ])
            // By default it refuses most of the clients that connect at once.
            .env("PILOT_MAX_REQUESTS_PER_SECOND", "10000")
            // The cluster has no webhook configurations.
            .envs([
                ("INJECT_ENABLED", "false"),
                ("VALIDATION_WEBHOOK_CONFIG_NAME", ""),
            ])
            .args([
                "discovery",
                "--ctrlz_port=0",
                "--grpcAddr=",
                "--httpsAddr=",
                "--monitoringAddr=",
            ])
            .arg(format!("--secureGRPCAddr={listen}"))
            .arg(format!("--httpAddr={admin}"))
            .arg(format!("--kubeconfig={}", cluster.kubeconfig().display()))
            .stderr(log.try_clone()?)
            .stdout(log)
            .kill_on_drop(true)
            .spawn()
            .with_context(|| format!("cannot run {}", program.display()))?;
        wait_until_ready(&mut process, admin, &log_path).await?;

        let plane = Self {
            process,
            listen,
            admin,
            server_name: Some("istiod.istio-system.svc"),
            state,
            token,
            issuer: None,
        };
        let secret = json!({"apiVersion": "v1", "kind": "Secret", "metadata": {"namespace": "istio-system", "name": "istio-ca-secret"}});
        let secret = cluster.get(&secret).await?;
        let root = secret["data"]["ca-cert.pem"]
            .as_str()
            .context("istio-ca-secret has no certificate")?;
        std::fs::write(plane.roots(), BASE64_STANDARD.decode(root)?)?;
        Ok(plane)
    }
}
