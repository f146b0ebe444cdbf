// SPDX-License-Identifier: Apache-2.0
//! The requests to a server or registry. A GET is retried.

use std::time::Duration;

use bytes::Bytes;
use http::header::CONTENT_TYPE;
use http::{Request, StatusCode, Uri};
use http_client::url::host_and_port;
use http_client::{Connector, Get, Response};

use crate::error::FetchError;

const MAX_REDIRECTS: usize = 10;

/// The delay before the second attempt. It doubles after each.
const FIRST_RETRY_DELAY: Duration = Duration::from_millis(250);

/// An HTTP client that follows redirects.
pub struct Client {
    pub http: http_client::Client,
    attempts: u32,
}

impl Client {
    /// `attempts` is how often a GET is sent while it fails for a transient reason.
    pub fn new(connector: Connector, attempts: u32) -> Self {
        let http = http_client::Client {
            connector,
            max_redirects: MAX_REDIRECTS,
        };
        Self { http, attempts }
    }

    pub(crate) async fn get(&self, get: Get<'_>) -> Result<Response, FetchError> {
        let mut delay = FIRST_RETRY_DELAY;
        for _ in 1..self.attempts {
            let result = self.http.get(get).await.map_err(FetchError::from);
            let error = result.as_ref().map_or_else(Clone::clone, status_error);
            if !error.is_transient() {
                return result;
            }

            tracing::debug!(%error, ?delay, "retrying a request for a Wasm module");
            tokio::time::sleep(delay).await;
            delay = delay.saturating_mul(2);
        }
        Ok(self.http.get(get).await?)
    }

    /// Follows no redirect, because the form holds a credential.
    pub(crate) async fn post_form(
        &self,
        url: &Uri,
        form: String,
        limit: usize,
    ) -> Result<Response, FetchError> {
        let request = Request::post(url).header(CONTENT_TYPE, "application/x-www-form-urlencoded");
        let request = request
            .body(form.into())
            .map_err(|_| invalid_response(url, "an invalid URL"))?;
        let (head, body) = Box::pin(self.http.send(request)).await?.into_parts();
        Ok(Response {
            url: url.clone(),
            status: head.status,
            headers: head.headers,
            body: body.collect(limit).await?,
        })
    }
}

/// The body of a 200 response.
pub(crate) fn body_of(response: Response) -> Result<Bytes, FetchError> {
    match response.status {
        StatusCode::OK => Ok(response.body),
        _ => Err(status_error(&response)),
    }
}

fn status_error(response: &Response) -> FetchError {
    FetchError::Status {
        host: host_and_port(&response.url).to_owned(),
        status: response.status,
    }
}

pub(crate) fn invalid_response(url: &Uri, problem: &'static str) -> FetchError {
    let host = host_and_port(url).to_owned();
    FetchError::InvalidResponse { host, problem }
}
