// SPDX-License-Identifier: Apache-2.0
//! The admission webhooks. One adds Linkerd's sidecar to the pods that have not moved to ambient mode, and one validates
//! Linkerd's resources. They use the control plane's serving certificate, which chains to Linkerd's trust anchors.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use anyhow::Context as _;
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD as BASE64;
use cluster::kinds::linkerd::webhooks::{PROBE_ANSWER, PROBE_PATH, VALIDATE_PATH};
use cluster::{Client, Kind, kinds};
use http::{Method, Request, StatusCode};
use http_body_util::{BodyExt as _, LengthLimitError, Limited};
use linkerd_inject::{Injector, Outcome};
use ops::admin::{self, AdminResponse};
use ops::http_server::{HttpServer, Incoming, OnDisconnect};
use ops::shutdown::DrainSignal;
use serde::Deserialize;
use serde_json::value::RawValue;
use serde_json::{Value, json};
use tokio::sync::watch;
use tokio::time::timeout;
use tokio_stream::StreamExt as _;

use super::Support;
use super::ca_bundle::BundleKeeper;
use super::values::Installed;
use crate::api_reads;
use crate::certificates::reconciler::CaContext;
use crate::config::Config;
use crate::serving::{self, ListenerLimits, ServingCertResolver, TlsConnection};

/// Above etcd's limit for an object.
const MAX_BODY_BYTES: usize = 2 << 20;
const LIMITS: ListenerLimits = ListenerLimits {
    handshakes: 64,
    connections: SERVER.max_connections,
};
const SERVER: HttpServer = HttpServer {
    name: "injector",
    max_connections: 128,
    max_head_bytes: HttpServer::DEFAULT_MAX_HEAD_BYTES,
    // Longer than the 90 s after which the API server closes an idle connection, so that it never reuses a closed one.
    head_timeout: Duration::from_secs(120),
    on_disconnect: OnDisconnect::Cancel,
};
const BODY_TIMEOUT: Duration = Duration::from_secs(10);
/// Well below the 10 s that the API server waits for the webhook.
const API_TIMEOUT: Duration = Duration::from_secs(3);

#[derive(Deserialize)]
struct Review {
    request: ReviewRequest,
}

#[derive(Deserialize)]
struct ReviewRequest {
    uid: String,
    namespace: String,
    operation: String,
    /// Parsed last, so that a request that waits holds only its bytes.
    object: Box<RawValue>,
    #[serde(rename = "oldObject")]
    old_object: Option<Box<RawValue>>,
    kind: Option<ReviewKind>,
}

#[derive(Deserialize)]
struct ReviewKind {
    group: String,
    kind: String,
}

struct Webhook {
    installed: watch::Receiver<Installed>,
    cluster_domain: String,
    context: CaContext,
    client: Option<Client>,
}

/// Starts the webhook if Linkerd support is on, and returns its address.
///
/// # Errors
/// If the listener cannot be opened.
pub(crate) fn start(
    config: &Config,
    support: Option<&Support>,
    context: Option<&CaContext>,
    client: Option<Client>,
    certificate: &Arc<ServingCertResolver>,
    drain: &DrainSignal,
) -> anyhow::Result<Option<SocketAddr>> {
    let Some((support, context)) = support.zip(context) else {
        return Ok(None);
    };
    let address = config.linkerd_injector;
    let listener =
        ops::listen::bind(address).with_context(|| format!("cannot listen on {address}"))?;
    let address = listener.local_addr()?;
    let mut tls = Arc::unwrap_or_clone(serving::tls_config(Arc::clone(certificate))?);
    tls.alpn_protocols = vec![b"http/1.1".to_vec()];
    let webhook = Arc::new(Webhook {
        installed: support.installed.clone(),
        cluster_domain: config.mesh.cluster_domain.clone(),
        context: context.clone(),
        client,
    });
    if let Some(client) = webhook.client.clone() {
        let keeper = BundleKeeper {
            client,
            ca: Arc::clone(&context.ca),
            namespace: config.installation.namespace.clone(),
            problems: Arc::clone(&support.webhook_problems),
        };
        ops::task::spawn(
            "webhook configurations",
            keeper.run(config.poll_interval, drain.clone()),
        );
    }
    let mut incoming = serving::incoming(listener, Arc::new(tls), drain.clone(), LIMITS);
    let drain = drain.clone();
    ops::task::spawn("injector webhook", async move {
        while let Some(Ok(connection)) = incoming.next().await {
            tokio::spawn(Arc::clone(&webhook).serve(connection, drain.clone()));
        }
    });
    Ok(Some(address))
}

impl Webhook {
    async fn serve(self: Arc<Self>, connection: TlsConnection, drain: DrainSignal) {
        let respond = |request| self.respond(request);
        SERVER.serve_connection(connection, drain, respond).await;
    }

    async fn respond(&self, request: Request<Incoming>) -> AdminResponse {
        let uri = request.uri().clone();
        match read_review(request).await {
            Ok(request) => {
                let mut response = match uri.path() {
                    VALIDATE_PATH => self.validate(&request),
                    PROBE_PATH => refusal(PROBE_ANSWER),
                    _ => self.inject(&request).await,
                };
                response["uid"] = request.uid.into();
                admin::json(
                    &json!({"apiVersion": "admission.k8s.io/v1", "kind": "AdmissionReview", "response": response}),
                )
            }
            Err((status, reason, message)) => {
                count("bad_request", reason);
                tracing::warn!(reason, "invalid request to the injector webhook");
                admin::text(status, format!("{message}\n"))
            }
        }
    }

    /// An update is rejected only for the problems that it adds, so that a stored object can be repaired in steps.
    fn validate(&self, request: &ReviewRequest) -> Value {
        let kind = request
            .kind
            .as_ref()
            .and_then(|of| Kind::find(&of.group, &of.kind));
        let settings = self.installed.borrow().settings.clone();
        let problems = |json: &RawValue| match kind.map(|kind| kinds::read_object(kind, json.get()))
        {
            None => Vec::new(),
            Some(Err(error)) => vec![error],
            Some(Ok(object)) => model::linkerd_admission_problems(&object, &settings)
                .iter()
                .map(ToString::to_string)
                .collect(),
        };

        let known: BTreeSet<_> = request
            .old_object
            .as_deref()
            .into_iter()
            .flat_map(problems)
            .collect();
        match problems(&request.object)
            .iter()
            .find(|problem| !known.contains(*problem))
        {
            Some(problem) => reject(request, "invalid_object", problem),
            None => {
                count("valid", "");
                json!({"allowed": true})
            }
        }
    }

    async fn inject(&self, request: &ReviewRequest) -> Value {
        if request.operation != "CREATE" {
            count("skipped", "unsupported_operation");
            return json!({"allowed": true});
        }
        let Some(namespace) = self.namespace(&request.namespace).await else {
            return reject(request, "unknown_namespace", "the namespace cannot be read");
        };
        let object: Value = serde_json::from_str(request.object.get()).unwrap_or_default();
        let Installed {
            values, settings, ..
        } = self.installed.borrow().clone();
        let values = values.in_cluster_domain(&self.cluster_domain);
        let ca = self.context.ca.active();
        let mut admission = Injector::with_values(&settings, values, ca.root_bundle_pem())
            .admit(&object, &namespace);

        let mut warnings = admission.warnings.clone();
        match &admission.outcome {
            Outcome::Rejected(reason) => return reject(request, "invalid_object", reason),
            Outcome::Injected => {
                count("injected", "");
                let pod = kinds::Pod::deserialize(&admission.object).unwrap_or_default();
                let ports = self
                    .context
                    .index
                    .read()
                    .linkerd_protected_ports(&request.namespace, &pod);
                if let Some(ports) = ports {
                    admission.deny_until_discovered(&ports);
                }
            }
            Outcome::Skipped(skip) => {
                count("skipped", skip.as_str());
                warnings.extend(
                    skip.is_unintended()
                        .then(|| format!("no sidecar was added: {skip}")),
                );
            }
        }
        if let Some(warning) = warnings.first() {
            // A controller's user does not see admission warnings.
            tracing::warn!(
                namespace = request.namespace,
                ?warning,
                count = warnings.len(),
                "admitted a pod with warnings"
            );
        }
        let mut response = json!({"allowed": true, "warnings": warnings});
        let patch = admission.patch(&object);
        if !patch.is_empty() {
            response["patchType"] = "JSONPatch".into();
            response["patch"] = BASE64.encode(Value::from(patch).to_string()).into();
        }
        response
    }

    /// Prefers the API server to the index, because a rollout often follows a change of the namespace at once.
    async fn namespace(&self, name: &str) -> Option<Value> {
        if let Some(client) = &self.client {
            let path = format!("/api/v1/namespaces/{name}");
            if let Ok(Ok(namespace)) = timeout(API_TIMEOUT, api_reads::get(client, &path)).await {
                return namespace;
            }
        }
        self.context.index.read().linkerd_namespace(name)
    }
}

/// The error is the status, the metric's reason, and the message.
async fn read_review(
    request: Request<Incoming>,
) -> Result<ReviewRequest, (StatusCode, &'static str, String)> {
    if request.method() != Method::POST {
        return Err((
            StatusCode::METHOD_NOT_ALLOWED,
            "method",
            "only POST is served".to_owned(),
        ));
    }
    let body = Limited::new(request.into_body(), MAX_BODY_BYTES).collect();
    let body = match timeout(BODY_TIMEOUT, body).await {
        Ok(Ok(body)) => body.to_bytes(),
        Ok(Err(error)) if error.is::<LengthLimitError>() => {
            let message = format!("the body is larger than {MAX_BODY_BYTES} bytes");
            return Err((StatusCode::PAYLOAD_TOO_LARGE, "size", message));
        }
        _ => {
            return Err((
                StatusCode::REQUEST_TIMEOUT,
                "body",
                "the body is incomplete".to_owned(),
            ));
        }
    };
    let invalid = |error: String| {
        (
            StatusCode::BAD_REQUEST,
            "json",
            format!("not an AdmissionReview: {error}"),
        )
    };
    let Review { request } =
        serde_json::from_slice(&body).map_err(|error| invalid(error.to_string()))?;
    // The name becomes part of an API path.
    cluster::check_subdomain(&request.namespace)
        .map_err(|error| invalid(format!("request.namespace: {error}")))?;
    Ok(request)
}

fn reject(request: &ReviewRequest, reason: &'static str, message: &str) -> Value {
    count("rejected", reason);
    tracing::warn!(namespace = request.namespace, reason, error = ?message, "an admission webhook rejected an object");
    refusal(message)
}

fn refusal(message: &str) -> Value {
    json!({"allowed": false, "status": {"code": 400, "message": message}})
}

fn count(result: &'static str, reason: &'static str) {
    metrics::counter!("culvert_linkerd_admissions_total", "result" => result, "reason" => reason)
        .increment(1);
}
