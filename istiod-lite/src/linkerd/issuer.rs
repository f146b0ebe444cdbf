// SPDX-License-Identifier: Apache-2.0
//! What the CA does as Linkerd's identity controller would: it follows the configured validity, and reports a new issuer.

use std::sync::Arc;

use ca::ReloadableCa;
use ca::signing::Validity;
use cluster::Client;
use cluster::k8s_openapi::api::core::v1::{Event, EventSource, ObjectReference};
use cluster::k8s_openapi::apimachinery::pkg::apis::meta::v1::{ObjectMeta, Time};
use cluster::k8s_openapi::jiff::Timestamp;
use tokio::sync::watch;

use super::values::Installed;

/// Applies the values at once, and then in the background. `new_signers` fires when the CA starts to sign with another issuer.
pub(crate) fn start(
    ca: Arc<ReloadableCa>,
    mut installed: watch::Receiver<Installed>,
    mut new_signers: watch::Receiver<()>,
    client: Option<Client>,
) {
    configure(&ca, &installed.borrow());
    let namespace = installed.borrow().settings.namespace.clone();
    ops::task::spawn("Linkerd's issuer", async move {
        loop {
            tokio::select! {
                Ok(()) = installed.changed() => configure(&ca, &installed.borrow()),
                Ok(()) = new_signers.changed() => {
                    if let Some(client) = &client
                        && let Err(error) = create_event(client, namespace.clone()).await
                    {
                        tracing::warn!(%error, "cannot record the event IssuerUpdated");
                    }
                }
                else => return,
            }
        }
    });
}

fn configure(ca: &ReloadableCa, installed: &Installed) {
    let validity = installed.values.certificate_validity();
    ca.set_linkerd_validity(validity.map(|(lifetime, clock_skew)| Validity {
        lifetime,
        clock_skew,
    }));
}

/// Linkerd's guides to issuer rotation wait for this event.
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
