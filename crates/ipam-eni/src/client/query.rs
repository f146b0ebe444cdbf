// SPDX-License-Identifier: Apache-2.0
//! EC2's Query protocol: signing, rate limiting, retries and paging.

use std::time::{Duration, Instant, SystemTime};

use aws_sigv4::http_request::{SignableBody, SignableRequest, SigningSettings, sign};
use aws_sigv4::sign::v4::SigningParams;
use http::header::CONTENT_TYPE;
use http::{Method, request};
use parking_lot::Mutex;

use super::credentials::{CredentialCache, FORM};
use super::rate_limit::RateLimit;
use super::xml::{self, Element};
use super::{Cause, CredentialSource, Credentials, Endpoint, Error};
use crate::{backoff, metric};

const API_VERSION: &str = "2016-11-15";
const MAX_ATTEMPTS: u32 = 5;
const MAX_RETRY_DELAY: Duration = Duration::from_secs(20);
const MAX_PAGES: usize = 1_000;

/// How EC2 is called.
#[derive(Debug, Clone)]
pub struct ClientConfig {
    pub endpoint: Endpoint,
    /// Only for `endpoint`. Credentials are never requested through a proxy.
    pub proxies: http_client::Proxies,
    pub region: String,
    pub credentials: CredentialSource,
    /// The time between calls, once the burst is used up.
    pub call_interval: Duration,
    pub burst: u32,
    /// The page size for interfaces and security groups. With 0, they are paged only when that proves necessary.
    pub max_results: u32,
    /// The delay before the first retry. It doubles after each.
    pub retry_delay: Duration,
    pub max_response_bytes: usize,
}

/// An action and its parameters.
#[derive(Clone)]
pub(super) struct Query {
    action: &'static str,
    parameters: Vec<(String, String)>,
    is_idempotent: bool,
}

impl Query {
    pub(super) fn new(action: &'static str) -> Self {
        Self {
            action,
            parameters: Vec::new(),
            is_idempotent: true,
        }
    }

    /// Marks an action that must not be repeated when its outcome is unknown.
    pub(super) fn not_idempotent(mut self) -> Self {
        self.is_idempotent = false;
        self
    }

    pub(super) fn with(mut self, name: &str, value: impl ToString) -> Self {
        self.parameters.push((name.to_owned(), value.to_string()));
        self
    }

    /// Adds `NAME.1`, `NAME.2` and so on.
    pub(super) fn list(self, name: &str, values: impl IntoIterator<Item: ToString>) -> Self {
        let add = |query: Self, (n, value)| query.with(&format!("{name}.{n}"), value);
        (1u32..).zip(values).fold(self, add)
    }

    pub(super) fn filter(self, name: &str, value: &str) -> Self {
        let keys = self.parameters.iter().map(|(key, _)| key);
        let n = keys.filter(|key| key.starts_with("Filter.")).count() / 2 + 1;
        self.with(&format!("Filter.{n}.Name"), name)
            .with(&format!("Filter.{n}.Value.1"), value)
    }

    /// Escapes `*` as the AWS SDKs do, for servers that encode the form again to verify its signature.
    fn encode(&self) -> String {
        form_urlencoded::Serializer::new(String::new())
            .append_pair("Action", self.action)
            .append_pair("Version", API_VERSION)
            .extend_pairs(&self.parameters)
            .finish()
            .replace('*', "%2A")
    }
}

/// Reads a response, or one member of a list in it.
pub(super) type Read<'a, T> = &'a (dyn Fn(Element<'_>) -> Result<T, Cause> + Sync);

pub(super) struct QueryClient {
    config: ClientConfig,
    credentials: CredentialCache,
    rate_limit: Mutex<RateLimit>,
}

impl QueryClient {
    pub(super) fn new(config: ClientConfig) -> Self {
        let rate_limit = RateLimit::new(config.call_interval, config.burst, Instant::now());
        Self {
            credentials: CredentialCache::new(config.credentials.clone()),
            rate_limit: Mutex::new(rate_limit),
            config,
        }
    }

    /// Sends a query, and repeats it while that is safe and may help.
    pub(super) async fn call<T>(&self, query: &Query, read: Read<'_, T>) -> Result<T, Error> {
        let mut failures = 0;
        loop {
            let cause = match Box::pin(self.send(query)).await {
                Ok((response, credentials)) => {
                    let secret = credentials.session_token.as_deref();
                    match xml::read_response(&response, secret, read) {
                        Ok(value) => return Ok(value),
                        Err(cause) => cause,
                    }
                }
                Err(cause) => cause,
            };
            if matches!(
                cause.code(),
                "AuthFailure" | "RequestExpired" | "ExpiredToken"
            ) {
                self.credentials.invalidate().await;
            }
            failures += 1;
            let may_repeat = is_throttled(&cause) || query.is_idempotent && is_transient(&cause);
            if !may_repeat || failures == MAX_ATTEMPTS {
                return Err(cause.of(query.action));
            }
            let delay = backoff::delay(self.config.retry_delay, MAX_RETRY_DELAY, failures);
            tracing::debug!(query.action, %cause, ?delay, "retrying an EC2 call");
            tokio::time::sleep(delay).await;
        }
    }

    /// The members of the list `set` on all pages.
    pub(super) async fn list<T>(
        &self,
        query: &Query,
        set: &str,
        read: Read<'_, T>,
    ) -> Result<Vec<T>, Error> {
        let read_page = |root: Element<'_>| {
            let page: Result<Vec<T>, Cause> = root.items(set).map(read).collect();
            Ok((page?, root.text("nextToken").to_owned()))
        };
        let (mut all, mut next) = (Vec::new(), query.clone());
        for _ in 0..MAX_PAGES {
            let (page, token) = self.call(&next, &read_page).await?;
            all.extend(page);
            if token.is_empty() {
                return Ok(all);
            }
            next = query.clone().with("NextToken", token);
        }
        Err(Cause::InvalidResponse(format!("more than {MAX_PAGES} pages")).of(query.action))
    }

    async fn send(&self, query: &Query) -> Result<(http::Response<String>, Credentials), Cause> {
        let delay = self.rate_limit.lock().reserve(Instant::now());
        if !delay.is_zero() {
            metrics::histogram!(metric::RATE_LIMIT_DURATION, "operation" => query.action)
                .record(delay);
            tokio::time::sleep(delay).await;
        }
        let credentials = self.credentials.get().await?;
        let body = query.encode();
        let request = self.signed(&body, &credentials);
        let request = request.ok_or_else(|| Cause::Credentials("signing failed".into()))?;
        let (start, limit) = (Instant::now(), self.config.max_response_bytes);
        let ClientConfig {
            endpoint, proxies, ..
        } = &self.config;
        let response = endpoint.send_through(proxies, request, body, limit).await;
        let code = match &response {
            Ok(response) if response.status().is_success() => "OK".to_owned(),
            Ok(response) => response.status().as_str().to_owned(),
            Err(_) => "Failed".to_owned(),
        };
        metrics::histogram!(metric::API_DURATION, "operation" => query.action, "response_code" => code)
            .record(start.elapsed());
        Ok((response?, credentials))
    }

    fn signed(&self, body: &str, credentials: &Credentials) -> Option<request::Builder> {
        let endpoint = &self.config.endpoint;
        let identity = aws_credential_types::Credentials::new(
            &credentials.access_key_id,
            &credentials.secret_access_key,
            credentials.session_token.clone(),
            None,
            "culvert",
        )
        .into();
        let parameters = SigningParams::builder()
            .identity(&identity)
            .region(&self.config.region)
            .name("ec2")
            .time(SystemTime::now())
            .settings(SigningSettings::default());
        let parameters = parameters.build().ok()?.into();
        let headers = [("host", endpoint.authority()), ("content-type", FORM)];
        let body = SignableBody::Bytes(body.as_bytes());
        let url = format!("{endpoint}/");
        let signable = SignableRequest::new("POST", url, headers.into_iter(), body).ok()?;
        // The library logs its inputs at the level `trace`.
        let silent = tracing::subscriber::NoSubscriber::new();
        let signed = tracing::subscriber::with_default(silent, || sign(signable, &parameters));
        let (instructions, _) = signed.ok()?.into_parts();
        let request = endpoint.request(Method::POST, "/");
        let add = |request: request::Builder, (name, value)| request.header(name, value);
        let request = request.header(CONTENT_TYPE, FORM);
        Some(instructions.headers().fold(request, add))
    }
}

/// A throttled request was not carried out.
fn is_throttled(cause: &Cause) -> bool {
    let codes = [
        "RequestLimitExceeded",
        "Throttling",
        "ThrottlingException",
        "EC2ThrottledException",
    ];
    codes.contains(&cause.code()) || matches!(cause, Cause::Service { status: 429, .. })
}

fn is_transient(cause: &Cause) -> bool {
    matches!(
        cause,
        Cause::Transport { .. } | Cause::Service { status: 500.., .. }
    )
}
