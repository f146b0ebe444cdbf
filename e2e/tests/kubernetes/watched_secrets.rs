// SPDX-License-Identifier: Apache-2.0
//! With `WATCH_SECRETS`, the control plane learns of changes to a listener's Secret from a watch.

use std::process::Command;

use anyhow::{Result, ensure};
use e2e::handle::{HANG_TIMEOUT, eventually};
use e2e::harness::clients::Client::Kubectl;
use serde_json::json;

use super::fixture::{Fixture, Replica, cluster_with, replica_with};

#[tokio::test(flavor = "multi_thread")]
async fn a_watch_reports_the_creation_and_the_deletion_of_a_secret() -> Result<()> {
    let listener = json!({"name": "https", "port": 443, "protocol": "HTTPS", "tls": {"certificateRefs": [{"name": "site"}]}});
    let gateway = json!({
        "apiVersion": "gateway.networking.k8s.io/v1", "kind": "Gateway", "metadata": {"namespace": "shop", "name": "edge"},
        "spec": {"gatewayClassName": "istio", "listeners": [listener]},
    });
    let cluster = cluster_with(&[gateway]).await?;
    let plane = replica_with(&cluster, Replica::A, "", &[("WATCH_SECRETS", "true")]).await?;
    let fixture = Fixture { plane, cluster };

    // From now on, the next poll is further away than the test's timeout.
    eventually(
        "the API server has a watch of one Secret",
        HANG_TIMEOUT,
        || {
            let mut kubectl = Command::new(Kubectl.path()?);
            kubectl
                .arg("--kubeconfig")
                .arg(fixture.cluster.kubeconfig());
            let metrics =
                String::from_utf8(kubectl.args(["get", "--raw", "/metrics"]).output()?.stdout)?;
            let parts = [
                "apiserver_longrunning_requests{",
                r#"resource="secrets""#,
                r#"scope="resource""#,
                "} 1",
            ];
            ensure!(
                metrics
                    .lines()
                    .any(|line| parts.iter().all(|part| line.contains(part)))
            );
            Ok(())
        },
    )?;
    let is_reported = async |text: &str| {
        fixture
            .wait_for_page("/debug/problems", |page| page.to_string().contains(text))
            .await
    };
    is_reported("there is no Secret shop/site").await?;

    let secret = json!({
        "apiVersion": "v1", "kind": "Secret", "metadata": {"namespace": "shop", "name": "site"},
        "stringData": {"tls.crt": "no certificate", "tls.key": "no key"},
    });
    fixture.cluster.put(&secret).await?;
    is_reported("not valid PEM").await?;

    fixture.cluster.delete(&secret).await?;
    is_reported("there is no Secret shop/site").await
}
