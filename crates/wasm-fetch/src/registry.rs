// SPDX-License-Identifier: Apache-2.0
//! Pulls from an OCI registry: the token, the manifest and one layer (OCI distribution specification, "Pull").
//!
//! Credentials go only to the registry and to the token service that it names. Everything that is addressed by a digest is
//! verified against it.

mod login;
mod reference;

use bytes::Bytes;
use http::{HeaderValue, StatusCode, Uri};
use http_client::{Error, Get, url};
use serde::Deserialize;

pub use self::login::{Credentials, Login};
pub use self::reference::Reference;
use self::reference::parse_digest;
use crate::client::{Client, body_of, invalid_response};
use crate::content::{self, check_digest};
use crate::error::FetchError;

const MANIFEST_TYPES: &str = "application/vnd.oci.image.manifest.v1+json, \
application/vnd.oci.image.index.v1+json, \
application/vnd.docker.distribution.manifest.v2+json, \
application/vnd.docker.distribution.manifest.list.v2+json";

/// The media types of a layer that is a module.
const MODULE_TYPES: [&str; 3] = [
    "application/vnd.module.wasm.content.layer.v1+wasm",
    "application/vnd.wasm.content.layer.v1+wasm",
    "application/wasm",
];

/// The largest manifest or token response.
const MAX_DOCUMENT_BYTES: usize = 1 << 20;

#[derive(Deserialize)]
struct Manifest {
    /// Of an index.
    manifests: Option<Vec<Descriptor>>,
    layers: Option<Vec<Descriptor>>,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct Descriptor {
    #[serde(default)]
    media_type: String,
    digest: String,
    platform: Option<Platform>,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct Platform {
    os: String,
    architecture: String,
}

/// An image whose manifest has been read.
pub(crate) struct Image {
    /// The digest of the manifest.
    pub(crate) sha256: String,
    /// The digest of the layer that holds the module.
    pub(crate) layer: String,
    is_archive: bool,
}

impl Image {
    /// Verifies the layer and returns its module. It blocks.
    pub(crate) fn unpack(&self, layer: Bytes, limit: usize) -> Result<Bytes, FetchError> {
        check_digest(Some(&self.layer), &content::sha256(&layer))?;
        if self.is_archive {
            content::unpack_layer(&layer, limit)
        } else {
            content::require_module(layer)
        }
    }
}

/// The requests for one image.
pub(crate) struct Pull<'a> {
    client: &'a Client,
    reference: &'a Reference,
    credentials: Option<&'a Credentials>,
    /// The registry's `/v2/`.
    base: Uri,
    authorization: Option<HeaderValue>,
}

impl<'a> Pull<'a> {
    pub(crate) async fn start(
        client: &'a Client,
        reference: &'a Reference,
        credentials: Option<&'a Credentials>,
    ) -> Result<Self, FetchError> {
        let base = |scheme| parse(&format!("{scheme}://{}/v2/", reference.registry));
        let mut pull = Self {
            client,
            reference,
            credentials,
            base: base("https")?,
            authorization: None,
        };
        if client.http.connector.is_insecure(&reference.registry) {
            let probe = client.http.get(document(&pull.base, None)).await;
            if let Err(Error::Tls { .. } | Error::Connect { .. }) = probe {
                pull.base = base("http")?;
            }
        }
        Ok(pull)
    }

    /// Reads the manifest. `expected` may be the digest of an index, or of the image that is selected from it.
    pub(crate) async fn image(&mut self, expected: Option<&str>) -> Result<Image, FetchError> {
        let reference = self.reference;
        let (mut manifest, mut sha256) = self.manifest(reference.sha256.as_deref()).await?;
        let expected = expected.filter(|expected| *expected != sha256);
        if let Some(images) = &manifest.manifests {
            let image = images.iter().min_by_key(|image| platform_rank(image));
            let digest = self.digest_of(image, "an index without an image")?;
            (manifest, sha256) = self.manifest(Some(&digest)).await?;
        }
        check_digest(expected, &sha256)?;
        let layers = manifest.layers.unwrap_or_default();
        let is_module = |layer: &&Descriptor| MODULE_TYPES.contains(&layer.media_type.as_str());
        let module = layers.iter().find(is_module);
        Ok(Image {
            sha256,
            layer: self.digest_of(module.or(layers.last()), "an image without a layer")?,
            is_archive: module.is_none(),
        })
    }

    pub(crate) async fn layer(&mut self, image: &Image, limit: usize) -> Result<Bytes, FetchError> {
        let path = format!("blobs/sha256:{}", image.layer);
        self.get(&path, "*/*", limit).await
    }

    fn digest_of(
        &self,
        descriptor: Option<&Descriptor>,
        if_missing: &'static str,
    ) -> Result<String, FetchError> {
        let invalid = |problem| invalid_response(&self.base, problem);
        let digest = parse_digest(&descriptor.ok_or_else(|| invalid(if_missing))?.digest);
        let digest = digest.ok_or_else(|| invalid("a digest that is not SHA-256"))?;
        Ok(digest.to_owned())
    }

    /// The manifest with that digest, or else of the tag, and its digest.
    async fn manifest(&mut self, sha256: Option<&str>) -> Result<(Manifest, String), FetchError> {
        let path = match sha256 {
            Some(sha256) => format!("manifests/sha256:{sha256}"),
            None => format!("manifests/{}", self.reference.tag),
        };
        let body = self.get(&path, MANIFEST_TYPES, MAX_DOCUMENT_BYTES).await;
        let body = body.map_err(|error| oversized(error, &self.base))?;
        let manifest = serde_json::from_slice(&body);
        let manifest = manifest.map_err(|_| invalid_response(&self.base, "an invalid manifest"))?;
        let actual = content::sha256(&body);
        check_digest(sha256, &actual)?;
        Ok((manifest, actual))
    }

    async fn get(
        &mut self,
        path: &str,
        accept: &'static str,
        limit: usize,
    ) -> Result<Bytes, FetchError> {
        let url = &parse(&format!(
            "{}{}/{path}",
            self.base, self.reference.repository
        ))?;
        let get = |authorization| Get {
            url,
            accept,
            authorization,
            limit,
        };
        let previous = self.authorization.clone();
        let response = self.client.get(get(previous.as_ref())).await?;
        // A challenge from the target of a redirect must not obtain the credentials.
        if response.status != StatusCode::UNAUTHORIZED || !url::same_origin(&response.url, url) {
            return body_of(response);
        }
        let login = Login {
            client: self.client,
            base: &self.base,
            scope: format!("repository:{}:pull", self.reference.repository),
            credentials: self.credentials,
        };
        self.authorization = login.answer(&response.headers).await?;
        match &self.authorization {
            Some(header) => body_of(self.client.get(get(Some(header))).await?),
            None => body_of(response),
        }
    }
}

/// Lower is better. A module runs on any machine. Istio always takes linux/amd64, so a `sha256` refers to that image.
fn platform_rank(image: &Descriptor) -> u8 {
    let platform = image.platform.as_ref();
    match platform.map(|platform| (platform.os.as_str(), platform.architecture.as_str())) {
        Some(("linux", "amd64")) => 0,
        Some((_, "wasm" | "wasm32")) => 1,
        // An attestation.
        Some(("unknown", _)) => 3,
        _ => 2,
    }
}

fn document<'a>(url: &'a Uri, authorization: Option<&'a HeaderValue>) -> Get<'a> {
    Get {
        url,
        accept: "application/json",
        authorization,
        limit: MAX_DOCUMENT_BYTES,
    }
}

/// No setting changes the size limit of documents, so their error names none.
fn oversized(error: FetchError, url: &Uri) -> FetchError {
    match error {
        FetchError::TooLarge(_) => invalid_response(url, "a manifest or token above 1 MiB"),
        other => other,
    }
}

fn parse(url: &str) -> Result<Uri, FetchError> {
    url::parse(url).ok_or(FetchError::InvalidUrl("the registry's URL is not valid"))
}
