// SPDX-License-Identifier: Apache-2.0
//! Lets pods outside the mesh start on a node whose agent is down: the plugin asks the API server about the pod.
//!
//! The agent leaves a [`Lookup`] in its run directory, with its enrolment settings and a token that can only get pods and
//! namespaces. No answer is cached, and without an answer the pod waits.

use std::io;
use std::path::Path;
use std::time::Duration;

use cluster::kinds::linkerd::annotations::{Annotations, INJECT};
use cluster::kinds::{Namespace, Pod, linkerd};
use cluster::{Client, Connection, ConnectionError, RequestError, ServerAddress, percent_encode};
use cni_plugin::files::{FileError, remove_file, write_config};
use http::Request;
use http::header::CONTENT_TYPE;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use serde_json::json;
use tracing::warn;

use super::api::AddRequest;
use crate::enroll::{
    Enrolment, EnrolmentInput, EnrolmentSettings, LinkerdAnnotations, PodNetwork, enrolment,
    parse_selectors,
};

const FILE: &str = "pod-lookup.json";
/// For both requests of the plugin.
const TIMEOUT: Duration = Duration::from_secs(10);

/// How long the lookup works after the agent has stopped.
const TOKEN_LIFETIME: Duration = Duration::from_secs(24 * 3600);
/// Well within the hour to which an API server may shorten a token's life.
const RENEW_INTERVAL: Duration = Duration::from_secs(20 * 60);
const RETRY_DELAY: Duration = Duration::from_secs(30);

/// The content of the file. It has no `Debug`, to keep the token out of logs.
#[derive(Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct Lookup {
    pub server: ServerAddress,
    pub token: String,
    /// The value of `AMBIENT_ENABLEMENT_SELECTOR`.
    pub selectors: Option<String>,
    pub linkerd: LinkerdAnnotations,
}

/// Why a pod cannot start without the agent.
#[derive(Debug, thiserror::Error)]
pub(super) enum LookupError {
    #[error("the pod is in the mesh")]
    Enrolled,
    #[error("the API server has another pod of this name")]
    OtherPod,
    #[error("the API server cannot be asked instead: {FILE}: {0}")]
    File(#[from] io::Error),
    #[error("the API server cannot be asked instead: {0}")]
    Connection(#[from] ConnectionError),
    #[error("asking the API server failed too: {0}")]
    Request(#[from] RequestError),
}

/// Succeeds if the API server says that the pod is outside the mesh. Blocking.
pub(super) fn confirm_outside_mesh(
    run_dir: &Path,
    request: &AddRequest,
) -> Result<(), LookupError> {
    let lookup: Lookup =
        serde_json::from_slice(&std::fs::read(run_dir.join(FILE))?).map_err(io::Error::from)?;
    let mut settings = EnrolmentSettings {
        linkerd: lookup.linkerd,
        // The plugin skips those by itself.
        excluded_namespaces: Vec::new(),
        ..EnrolmentSettings::default()
    };
    if let Some(yaml) = &lookup.selectors {
        settings.selectors = parse_selectors(yaml).map_err(io::Error::other)?;
    }

    let connection = Connection::with_token(lookup.server, lookup.token)?;
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()?;
    let (pod, namespace) = runtime.block_on(async {
        let client = connection.client()?;
        let fetched = tokio::time::timeout(TIMEOUT, fetch(&client, request)).await;
        Ok::<_, LookupError>(fetched.map_err(|_| RequestError::Timeout(TIMEOUT))??)
    })?;

    if request.pod_uid.is_some() && request.pod_uid != pod.metadata.uid {
        return Err(LookupError::OtherPod);
    }
    match decide(&pod, &namespace, &settings) {
        Enrolment::Enrolled => Err(LookupError::Enrolled),
        Enrolment::Excluded(_) => Ok(()),
    }
}

async fn fetch(client: &Client, request: &AddRequest) -> Result<(Pod, Namespace), RequestError> {
    let namespace = format!(
        "/api/v1/namespaces/{}",
        percent_encode(&request.pod_namespace)
    );
    let pod = format!("{namespace}/pods/{}", percent_encode(&request.pod_name));
    Ok((
        call(client, Request::get(pod), Vec::new()).await?,
        call(client, Request::get(namespace), Vec::new()).await?,
    ))
}

fn decide(pod: &Pod, namespace: &Namespace, settings: &EnrolmentSettings) -> Enrolment {
    let inherited = Annotations::of(&namespace.metadata);
    let input = EnrolmentInput {
        namespace: pod.metadata.namespace.as_deref().unwrap_or_default(),
        namespace_labels: &namespace.metadata.labels.clone().unwrap_or_default(),
        labels: &pod.metadata.labels.clone().unwrap_or_default(),
        annotations: &pod.metadata.annotations.clone().unwrap_or_default(),
        // A runtime calls no plugin for a pod on the host's network.
        network: PodNetwork::Isolated,
        has_linkerd_sidecar: linkerd::sidecar(pod).is_some(),
        namespace_inject: inherited.get(INJECT),
    };
    enrolment(input, settings)
}

#[derive(Deserialize)]
struct TokenRequest {
    status: TokenStatus,
}

#[derive(Deserialize)]
struct TokenStatus {
    token: String,
}

impl Lookup {
    /// Keeps the file supplied with a token of this service account. Never returns.
    pub(crate) async fn publish(
        mut self,
        client: Client,
        namespace: &str,
        account: &str,
        run_dir: &Path,
    ) {
        // A token from an earlier agent must not keep that agent's settings in use.
        if let Err(error) = remove(run_dir) {
            warn!(%error, "failed to remove the CNI plugin's old token");
        }

        let path = format!("/api/v1/namespaces/{namespace}/serviceaccounts/{account}/token");
        let mut has_failed = false;
        loop {
            let result = self.renew(&client, &path, run_dir).await;
            if let Err(error) = &result {
                metrics::counter!("redirect_failures_total", "step" => "token").increment(1);
                if !has_failed {
                    warn!(account, %error, "failed to renew the CNI plugin's token; without it, pods outside the mesh also wait while this agent is down");
                }
            }
            has_failed = result.is_err();
            tokio::time::sleep(if has_failed {
                RETRY_DELAY
            } else {
                RENEW_INTERVAL
            })
            .await;
        }
    }

    /// The token is bound to no pod, because it is needed when the agent's pod is gone.
    async fn renew(&mut self, client: &Client, path: &str, run_dir: &Path) -> anyhow::Result<()> {
        let body = json!({
            "apiVersion": "authentication.k8s.io/v1", "kind": "TokenRequest",
            "spec": {"expirationSeconds": TOKEN_LIFETIME.as_secs()},
        });
        let request = Request::post(path).header(CONTENT_TYPE, "application/json");
        let issued: TokenRequest = call(client, request, body.to_string().into_bytes()).await?;

        self.token = issued.status.token;
        Ok(write_config(&run_dir.join(FILE), &json!(self))?)
    }
}

/// Removes the file, if it exists.
pub(crate) fn remove(run_dir: &Path) -> Result<(), FileError> {
    remove_file(&run_dir.join(FILE))
}

async fn call<T: DeserializeOwned>(
    client: &Client,
    request: http::request::Builder,
    body: Vec<u8>,
) -> Result<T, RequestError> {
    let request = request
        .body(body)
        .map_err(|error| RequestError::Transport(error.to_string()))?;
    serde_json::from_value(client.call(request).await?)
        .map_err(|error| RequestError::Transport(format!("response not understood: {error}")))
}
