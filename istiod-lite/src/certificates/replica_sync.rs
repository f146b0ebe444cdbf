// SPDX-License-Identifier: Apache-2.0
//! Shares each replica's issued certificates with the others, through one ConfigMap in the root namespace. Each process
//! writes only its own entry; any replica deletes an entry once it is obsolete.

use std::collections::BTreeMap;
use std::time::{Duration, SystemTime};

use ca::ReplicaRecord;
use cluster::{Client, RequestError};
use http::Request;
use model::wellknown::FIELD_MANAGER;
use ops::shutdown::DrainSignal;
use serde_json::{Map, Value, json};
use tokio::time::Instant;

use super::reconciler::CaContext;
use crate::config::HEARTBEAT_INTERVAL;

const NAME: &str = "istiod-lite-authority";
/// The timeout of one sync.
const SYNC_TIMEOUT: Duration = Duration::from_secs(4);

/// Syncs until the drain, and then once more, because certificates outlive the replica that issued them. `replica`
/// names this replica; a random suffix makes it unique.
pub(crate) async fn run(
    client: Client,
    namespace: &str,
    replica: &str,
    context: CaContext,
    poll_interval: Duration,
    drain: DrainSignal,
) {
    let mut sync = ReplicaSync {
        client,
        path: format!("/api/v1/namespaces/{namespace}/configmaps"),
        key: format!("{replica}.{:016x}", rand::random::<u64>()),
        context,
        last_written: None,
        failing: false,
    };
    loop {
        sync.sync().await;
        tokio::select! {
            () = tokio::time::sleep(poll_interval) => {}
            () = drain.requested() => break,
        }
    }
    sync.last_written = None;
    sync.sync().await;
}

struct ReplicaSync {
    client: Client,
    /// The API path of the namespace's ConfigMaps.
    path: String,
    /// This replica's key in the ConfigMap.
    key: String,
    context: CaContext,
    /// The record last written, and when.
    last_written: Option<(ReplicaRecord, Instant)>,
    failing: bool,
}

impl ReplicaSync {
    async fn sync(&mut self) {
        let outcome = match tokio::time::timeout(SYNC_TIMEOUT, self.try_sync()).await {
            Ok(outcome) => outcome.map_err(|error| error.to_string()),
            Err(_) => Err("request timed out".to_owned()),
        };
        match outcome {
            Ok(()) => self.failing = false,
            // Log only the first of consecutive failures.
            Err(error) if !self.failing => {
                self.failing = true;
                tracing::warn!(
                    error,
                    "failed to sync issued certificates with other replicas: root rotation is paused"
                );
            }
            Err(_) => {}
        }
    }

    /// Writes this replica's record before it applies the others', so that its state is published before it takes a
    /// rotation step.
    async fn try_sync(&mut self) -> Result<(), RequestError> {
        let data = self.get().await?;
        self.write_record(data.is_some()).await?;
        let mut peers = parse_records(data.unwrap_or_default());
        peers.remove(&self.key);
        let obsolete = self.context.ca.update_replicas(peers, SystemTime::now());
        if !obsolete.is_empty() {
            let deletions = obsolete.into_iter().map(|name| (name, Value::Null));
            self.merge(deletions.collect()).await?;
        }
        Ok(())
    }

    async fn write_record(&mut self, exists: bool) -> Result<(), RequestError> {
        let mut record = self.context.record();
        if let Some((previous, at)) = self.last_written.as_ref().filter(|_| exists)
            && previous.same_state(&record)
            && at.elapsed() < HEARTBEAT_INTERVAL
        {
            return Ok(());
        }
        record.heartbeat = rand::random();
        let entry = json!(json!(record).to_string());
        let data = Map::from_iter([(self.key.clone(), entry)]);
        if !exists {
            self.create().await?;
        }
        self.merge(data).await?;
        self.last_written = Some((record, Instant::now()));
        Ok(())
    }

    async fn get(&self) -> Result<Option<Map<String, Value>>, RequestError> {
        let request = Request::get(format!("{}/{NAME}", self.path)).body(Vec::new());
        match self.send(request).await {
            Ok(mut object) => match object["data"].take() {
                Value::Object(data) => Ok(Some(data)),
                _ => Ok(Some(Map::new())),
            },
            Err(error) if error.code() == Some(404) => Ok(None),
            Err(error) => Err(error),
        }
    }

    async fn merge(&self, data: Map<String, Value>) -> Result<(), RequestError> {
        let path = format!("{}/{NAME}", self.path);
        let patch = json!({ "data": data });
        let merged = self.client.merge(&path, FIELD_MANAGER, &patch).await;
        merged.map(drop)
    }

    /// Creates the ConfigMap empty, so that concurrent creates do not overwrite each other's entries.
    async fn create(&self) -> Result<(), RequestError> {
        let path = format!("{}/{NAME}", self.path);
        let object = json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": NAME}});
        let created = self.client.apply(&path, FIELD_MANAGER, &object).await;
        created.map(drop)
    }

    async fn send(
        &self,
        request: Result<Request<Vec<u8>>, http::Error>,
    ) -> Result<Value, RequestError> {
        let path = &self.path;
        let request =
            request.map_err(|error| RequestError::Transport(format!("{path}: {error}")))?;
        self.client.call(request).await
    }
}

/// An unparsable entry becomes an empty record, which blocks rotation steps for as long as the entry keeps changing.
fn parse_records(data: Map<String, Value>) -> BTreeMap<String, ReplicaRecord> {
    let entry = |(name, text): (String, Value)| {
        let text = text.as_str().unwrap_or_default();
        let record = serde_json::from_str(text).unwrap_or_else(|_| ReplicaRecord::unparsable(text));
        (name, record)
    };
    data.into_iter().map(entry).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_unparsable_entry_still_counts_as_a_replica() {
        let text = json!(ReplicaRecord::default()).to_string();
        let data = json!({"a": text, "b": "{", "c": 7});
        let records = parse_records(data.as_object().cloned().unwrap_or_default());
        let names: Vec<_> = records.keys().map(String::as_str).collect();
        assert_eq!(names, ["a", "b", "c"]);
    }

    #[test]
    fn a_change_of_an_unparsable_entry_counts_as_a_heartbeat() {
        let parse = |text: &str| parse_records(Map::from_iter([("a".to_owned(), json!(text))]));
        assert_eq!(parse("v2 beat 1"), parse("v2 beat 1"));
        assert_ne!(parse("v2 beat 1"), parse("v2 beat 2"));
    }
}
