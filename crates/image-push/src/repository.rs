// SPDX-License-Identifier: Apache-2.0
//! Uploads to one repository of a registry (OCI distribution specification, "Push").
//!
//! Credentials go only to the registry and to the token service that it names. Only a registry on loopback gets plain HTTP.

use anyhow::{Context as _, Result, anyhow, bail};
use bytes::Bytes;
use docker_credential::{CredentialRetrievalError, DockerCredential};
use http::header::{AUTHORIZATION, CONTENT_LENGTH, CONTENT_TYPE, LOCATION};
use http::{HeaderMap, HeaderValue, Request, Response, StatusCode, Uri};
use http_client::{Body, url};
use serde::Deserialize;
use wasm_fetch::{Client, Credentials, Login, Reference};

const MAX_ERROR_BYTES: usize = 64 << 10;

#[derive(Default, Deserialize)]
struct ErrorResponse {
    errors: Vec<RegistryError>,
}

#[derive(Deserialize)]
struct RegistryError {
    message: String,
}

pub(crate) struct Repository<'a> {
    client: &'a Client,
    reference: &'a Reference,
    /// Its `/v2/NAME/`.
    base: Uri,
    authorization: Option<HeaderValue>,
}

impl<'a> Repository<'a> {
    pub(crate) fn new(client: &'a Client, reference: &'a Reference) -> Result<Self> {
        let Reference {
            registry,
            repository,
            ..
        } = reference;
        Ok(Self {
            client,
            reference,
            base: format!("{}://{registry}/v2/{repository}/", scheme(registry)).parse()?,
            authorization: None,
        })
    }

    /// Returns where to send the blob.
    pub(crate) async fn start_upload(&mut self) -> Result<Uri> {
        // Some front ends refuse a POST without a length.
        let start = Request::post(format!("{}blobs/uploads/", self.base)).header(CONTENT_LENGTH, 0);
        let headers = accepted(self.send(start.body(Bytes::new())?).await?)
            .await
            .with_context(|| self.base.to_string())?;
        let location = headers
            .get(LOCATION)
            .context("the registry gave no URL for the upload")?;
        Ok(self.client.http.follow(&self.base, location.to_str()?)?)
    }

    /// Does nothing if the repository has the blob.
    pub(crate) async fn put_blob(&mut self, digest: &str, content: Bytes) -> Result<()> {
        let probe = Request::head(format!("{}blobs/{digest}", self.base));
        if self.send(probe.body(Bytes::new())?).await?.status() == StatusCode::OK {
            return Ok(());
        }

        let url = self.start_upload().await?;
        let separator = if url.query().is_some() { '&' } else { '?' };
        let upload = Request::put(format!("{url}{separator}digest={digest}"))
            .header(CONTENT_TYPE, "application/octet-stream");
        accepted(self.send(upload.body(content)?).await?).await?;
        Ok(())
    }

    pub(crate) async fn put_manifest(
        &mut self,
        tag_or_digest: &str,
        media_type: &str,
        content: Bytes,
    ) -> Result<()> {
        let upload = Request::put(format!("{}manifests/{tag_or_digest}", self.base))
            .header(CONTENT_TYPE, media_type);
        accepted(self.send(upload.body(content)?).await?).await?;
        Ok(())
    }

    /// Logs in when the registry asks for it, also after a token has expired.
    async fn send(&mut self, request: Request<Bytes>) -> Result<Response<Body>> {
        if !url::same_origin(request.uri(), &self.base) {
            return Ok(self.client.http.send(request).await?);
        }
        let response = self.send_authorized(request.clone()).await?;
        if response.status() != StatusCode::UNAUTHORIZED {
            return Ok(response);
        }

        let Reference {
            registry,
            repository,
            ..
        } = self.reference;
        let credentials = stored_credentials(registry);
        let advice = || match &credentials {
            Ok(_) => format!("the login for {registry} failed, or may not push to {repository}"),
            Err(error) => {
                format!("{registry} needs a login, such as by `docker login {registry}` ({error})")
            }
        };
        let login = Login {
            client: self.client,
            base: &self.base,
            scope: format!("repository:{repository}:pull,push"),
            credentials: credentials.as_ref().ok(),
        };
        self.authorization = Box::pin(login.answer(response.headers()))
            .await
            .with_context(advice)?;

        let response = self.send_authorized(request).await?;
        if response.status() == StatusCode::UNAUTHORIZED {
            bail!(advice());
        }
        Ok(response)
    }

    async fn send_authorized(&self, mut request: Request<Bytes>) -> Result<Response<Body>> {
        if let Some(authorization) = &self.authorization {
            request
                .headers_mut()
                .insert(AUTHORIZATION, authorization.clone());
        }
        Ok(self.client.http.send(request).await?)
    }
}

fn scheme(registry: &str) -> &'static str {
    match registry.split(':').next() {
        Some("localhost" | "127.0.0.1") => "http",
        _ => "https",
    }
}

/// From Docker's configuration and credential helpers, or else from Podman's.
fn stored_credentials(registry: &str) -> Result<Credentials> {
    let stored = docker_credential::get_credential(registry)
        .or_else(|error| docker_credential::get_podman_credential(registry).map_err(|_| error));
    match stored {
        Ok(DockerCredential::UsernamePassword(username, password)) => {
            Ok(Credentials::Password { username, password })
        }
        Ok(DockerCredential::IdentityToken(token)) => Ok(Credentials::RefreshToken(token)),
        // A helper's standard output may hold the secret.
        Err(CredentialRetrievalError::HelperFailure { helper, stderr, .. }) => {
            Err(anyhow!("{helper} failed: {}", stderr.trim()))
        }
        Err(CredentialRetrievalError::HelperCommunicationError) => Err(anyhow!(
            "cannot run the docker-credential-* program that Docker's config.json names; is it on PATH?"
        )),
        Err(error) => Err(anyhow!("Docker's config.json: {error}")),
    }
}

/// The headers of a successful response, or an error with the registry's messages.
async fn accepted(response: Response<Body>) -> Result<HeaderMap> {
    let (head, body) = response.into_parts();
    if head.status.is_success() {
        return Ok(head.headers);
    }

    let body = body.collect(MAX_ERROR_BYTES).await.unwrap_or_default();
    let ErrorResponse { errors } = serde_json::from_slice(&body).unwrap_or_default();
    let messages = String::from_iter(errors.iter().map(|error| format!(": {:?}", error.message)));
    bail!("the registry answered {}{messages}", head.status)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_loopback_gets_plain_http() {
        for registry in ["localhost:5000", "127.0.0.1", "127.0.0.1:5000"] {
            assert_eq!(scheme(registry), "http");
        }
        for registry in [
            "localhost.example:5000",
            "127.0.0.1.example",
            "192.0.2.1:80",
        ] {
            assert_eq!(scheme(registry), "https");
        }
    }
}
