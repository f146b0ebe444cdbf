// SPDX-License-Identifier: Apache-2.0
//! The Secret with which replicas seal the proxies' copies of the inputs, where they have no CA key in common.

use anyhow::Context as _;
use ca::SharedSecret;
use cluster::Client;
use cluster::k8s_openapi::ByteString;
use cluster::k8s_openapi::api::core::v1::Secret;
use http::{Request, header};
use model::installation::Installation;
use model::wellknown::SEALING_KEY_SECRET as NAME;
use serde_json::{Value, json};

use crate::api_reads::{RETRY_INTERVAL, try_read};

const KEY: &str = "key";
const KEY_BYTES: usize = 32;

/// Replicas agree on the key, because only one create can succeed.
pub(super) async fn get_or_create(
    client: &Client,
    installation: &Installation,
) -> anyhow::Result<SharedSecret> {
    let namespace = &installation.namespace;
    let object = format!("Secret {namespace}/{NAME}");
    loop {
        if let Some(secret) = try_read(installation, client, "secrets", NAME)
            .await
            .context(object.clone())?
        {
            return key_of(secret).with_context(|| {
                format!("{object}: data.{KEY} must have {KEY_BYTES} random bytes. Delete the Secret to get a new one")
            });
        }

        let mut key = vec![0; KEY_BYTES];
        aws_lc_rs::rand::fill(&mut key).context("no random bytes")?;
        let secret = json!({"apiVersion": "v1", "kind": "Secret", "metadata": {"name": NAME}, "data": {KEY: ByteString(key)}});
        let request = Request::post(format!("/api/v1/namespaces/{namespace}/secrets"))
            .header(header::CONTENT_TYPE, "application/json")
            .body(secret.to_string().into_bytes())?;
        if let Err(error) = client.call(request).await
            && error.code() != Some(409)
        {
            tracing::warn!(%error, "failed to create {object}");
            tokio::time::sleep(RETRY_INTERVAL).await;
        }
    }
}

fn key_of(secret: Value) -> Option<SharedSecret> {
    let data = serde_json::from_value::<Secret>(secret).ok()?.data?;
    let ByteString(key) = data.get(KEY)?;
    (key.len() >= KEY_BYTES).then(|| SharedSecret::new(key))
}

#[cfg(test)]
mod format_v4;
