// SPDX-License-Identifier: Apache-2.0
//! Keeps the trust anchors in the webhook configurations that call this control plane. With outdated ones, the API server
//! would create pods without a sidecar.

use std::sync::Arc;
use std::time::Duration;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD as BASE64;
use ca::ReloadableCa;
use cluster::k8s_openapi::api::admissionregistration::v1::WebhookClientConfig;
use cluster::kinds::linkerd::webhooks;
use cluster::{Client, RequestError};
use http::{Request, header};
use ops::shutdown::DrainSignal;
use parking_lot::Mutex;
use serde::Deserialize;
use serde_json::{Value, json};

use crate::api_reads;

const CONFIGURATIONS: [(&str, &str); 3] = [
    ("mutatingwebhookconfigurations", webhooks::INJECTOR),
    ("mutatingwebhookconfigurations", webhooks::LINKERD_INJECTOR),
    ("validatingwebhookconfigurations", webhooks::VALIDATOR),
];

#[derive(Default, Deserialize)]
#[serde(default)]
struct Configuration {
    webhooks: Vec<Webhook>,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct Webhook {
    name: String,
    client_config: WebhookClientConfig,
}

/// Every replica writes, because all read the same anchors, and pods are created while there is no leader.
pub(super) struct BundleKeeper {
    pub(super) client: Client,
    pub(super) ca: Arc<ReloadableCa>,
    /// The control plane's namespace.
    pub(super) namespace: String,
    pub(super) problems: Arc<Mutex<Vec<String>>>,
}

impl BundleKeeper {
    pub(super) async fn run(self, interval: Duration, drain: DrainSignal) {
        while !drain.is_draining() {
            let mut problems = Vec::new();
            for (resource, name) in CONFIGURATIONS {
                let path = format!("/apis/admissionregistration.k8s.io/v1/{resource}/{name}");
                if let Err(error) = self.update(&path).await {
                    problems.push(format!("the caBundle of the webhook configuration {name} cannot be kept current: {error}"));
                }
            }

            let before = std::mem::replace(&mut *self.problems.lock(), problems.clone());
            for problem in problems.iter().filter(|problem| !before.contains(problem)) {
                tracing::warn!(problem, "cannot update a webhook configuration");
            }
            tokio::time::sleep(interval).await;
        }
    }

    async fn update(&self, path: &str) -> Result<(), RequestError> {
        let Some(object) = api_reads::get_when_available(&self.client, path).await? else {
            return Ok(());
        };
        let anchors = self.ca.active().root_bundle_pem().to_owned();

        let is_outdated = |webhook: &&Webhook| {
            let WebhookClientConfig {
                service, ca_bundle, ..
            } = &webhook.client_config;
            service.as_ref().is_some_and(|service| {
                service.namespace == self.namespace && !service.name.starts_with("linkerd-")
            }) && ca_bundle
                .as_ref()
                .is_none_or(|bundle| bundle.0.trim_ascii() != anchors.trim().as_bytes())
        };
        let configuration = Configuration::deserialize(&object).unwrap_or_default();
        let outdated = configuration.webhooks.iter().filter(is_outdated);
        let patches = Vec::from_iter(outdated.map(|webhook| json!({"name": webhook.name, "clientConfig": {"caBundle": BASE64.encode(&anchors)}})));
        if patches.is_empty() {
            return Ok(());
        }

        // The version keeps this from undoing a rollback that has just changed the object.
        let patch = json!({"metadata": {"resourceVersion": object["metadata"]["resourceVersion"]}, "webhooks": patches});
        let request = Request::patch(path).header(
            header::CONTENT_TYPE,
            "application/strategic-merge-patch+json",
        );
        let request = request
            .body(patch.to_string().into_bytes())
            .map_err(|error| RequestError::Transport(error.to_string()))?;
        let result: Result<Value, _> = self.client.call(request).await;
        match result {
            Ok(_) => tracing::info!(path, "updated the caBundle of a webhook configuration"),
            Err(error) if matches!(error.code(), Some(404 | 409)) => {}
            Err(error) => return Err(error),
        }
        Ok(())
    }
}
