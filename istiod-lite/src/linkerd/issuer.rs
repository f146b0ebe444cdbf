// SPDX-License-Identifier: Apache-2.0
//! What the CA does as Linkerd's identity controller would: it follows the configured validity, and reports a new issuer.

use ca::ReloadableCa;
use ca::signing::Validity;
use cluster::Client;
use cluster::k8s_openapi::api::core::v1::{Event, EventSource, ObjectReference};
use cluster::k8s_openapi::apimachinery::pkg::apis::meta::v1::{ObjectMeta, Time};
use cluster::k8s_openapi::jiff::Timestamp;
use tokio::sync::watch;

use super::values::Installed;

#[derive(Debug)]
pub(crate) struct Issuer {
    pub(crate) installed: watch::Receiver<Installed>,
    /// `None` without an API server.
    pub(crate) client: Option<Client>,
}

impl Issuer {
    pub(crate) fn configure(&self, ca: &ReloadableCa) {
        let validity = self.installed.borrow().values.certificate_validity();
        ca.set_linkerd_validity(validity.map(|(lifetime, clock_skew)| Validity {
            lifetime,
            clock_skew,
        }));
    }

    /// Records the event that Linkerd's guides to issuer rotation wait for.
    pub(crate) fn record_update(&self) {
        let Some(client) = self.client.clone() else {
            return;
        };
        let namespace = self.installed.borrow().settings.namespace.clone();
        ops::task::spawn("IssuerUpdated event", async move {
            if let Err(error) = create_event(&client, namespace).await {
                tracing::warn!(%error, "cannot record the event IssuerUpdated");
            }
        });
    }
}

async fn create_event(client: &Client, namespace: String) -> anyhow::Result<()> {
    let request = http::Request::post(format!("/api/v1/namespaces/{namespace}/events"));
    let now = Some(Time(Timestamp::now()));
    let event = Event {
        metadata: ObjectMeta {
            generate_name: Some("linkerd-identity.".to_owned()),
            ..ObjectMeta::default()
        },
        involved_object: ObjectReference {
            api_version: Some("apps/v1".to_owned()),
            kind: Some("Deployment".to_owned()),
            namespace: Some(namespace),
            name: Some("linkerd-identity".to_owned()),
            ..ObjectReference::default()
        },
        type_: Some("Normal".to_owned()),
        reason: Some("IssuerUpdated".to_owned()),
        message: Some("Culvert's control plane signs with the new issuer".to_owned()),
        source: Some(EventSource {
            component: Some("istiod".to_owned()),
            host: None,
        }),
        first_timestamp: now.clone(),
        last_timestamp: now,
        count: Some(1),
        ..Event::default()
    };
    let request = request.header(http::header::CONTENT_TYPE, "application/json");
    client
        .call(request.body(serde_json::to_vec(&event)?)?)
        .await?;
    Ok(())
}
