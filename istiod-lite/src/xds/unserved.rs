// SPDX-License-Identifier: Apache-2.0
//! Clients that are not served, because they exceed a limit or request a type that is not served, as Envoy does. They
//! are logged, counted, and listed for `/debug/problems`.

use std::collections::BTreeMap;
use std::fmt::Display;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;
use tonic::Status;

use super::node::NodeMetadata;
use super::refusal::Refusal;

/// Limits on the list. The least recently seen client is evicted first.
const MAX_CLIENTS: usize = 256;
const MAX_TEXT_CHARS: usize = 256;
/// How long a client stays listed after its last such request.
const RETENTION: Duration = Duration::from_secs(10 * 60);

/// The latest refusal of each client.
#[derive(Debug, Default)]
pub struct UnservedClients(Mutex<BTreeMap<String, (Instant, String)>>);

impl UnservedClients {
    /// Records a request for a type that is not served, and returns the status that rejects it.
    pub(super) fn report(&self, namespace: &str, node: &NodeMetadata, type_url: &str) -> Status {
        let client = format!("{namespace}/{}", truncate(&node.id));
        let reason = format!(
            "{} is not served: this control plane configures ztunnel and Culvert's waypoint, over delta xDS; Envoy needs istiod",
            truncate(type_url)
        );

        Refusal::UnservedType.count();
        if self.insert(&client, &reason) {
            tracing::warn!(
                client,
                reason,
                "client requests an xDS type that is not served"
            );
        }
        Status::unimplemented(reason)
    }

    /// Records that a client exceeds a limit, and returns the status that ends its stream.
    pub(super) fn report_limit(
        &self,
        client: &impl Display,
        refusal: Refusal,
        reason: &impl Display,
    ) -> Status {
        let client = client.to_string();
        let reason = reason.to_string();

        refusal.count();
        if self.insert(&client, &reason) {
            tracing::warn!(client, reason, "discovery client exceeds a limit");
        }
        Status::resource_exhausted(reason)
    }

    /// Lists a client. Returns whether it was not listed yet.
    fn insert(&self, client: &str, reason: &str) -> bool {
        let now = Instant::now();
        let mut clients = self.0.lock();
        clients.retain(|_, (seen, _)| now - *seen < RETENTION);
        let previous = clients.insert(client.to_owned(), (now, reason.to_owned()));

        if clients.len() > MAX_CLIENTS {
            let oldest = clients.iter().min_by_key(|(_, (seen, _))| *seen);
            if let Some(oldest) = oldest.map(|(client, _)| client.clone()) {
                clients.remove(&oldest);
            }
        }
        previous.is_none()
    }

    /// The reason for each recently seen client.
    pub fn list(&self) -> BTreeMap<String, String> {
        let clients = self.0.lock();
        clients
            .iter()
            .filter(|(_, (seen, _))| seen.elapsed() < RETENTION)
            .map(|(client, (_, reason))| (client.clone(), reason.clone()))
            .collect()
    }
}

fn truncate(text: &str) -> String {
    text.chars().take(MAX_TEXT_CHARS).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn the_list_is_bounded_and_expires() {
        let unserved = UnservedClients::default();
        for number in 0..=MAX_CLIENTS {
            let node = NodeMetadata {
                id: number.to_string(),
                ..NodeMetadata::default()
            };
            unserved.report("shop", &node, "Cluster");
            tokio::time::advance(Duration::from_millis(1)).await;
        }
        let list = unserved.list();
        assert_eq!(list.len(), MAX_CLIENTS);
        assert!(!list.contains_key("shop/0"));
        tokio::time::advance(RETENTION).await;
        assert!(unserved.list().is_empty());
    }
}
