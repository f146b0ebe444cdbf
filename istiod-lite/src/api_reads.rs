// SPDX-License-Identifier: Apache-2.0
//! Reads single objects from the API server, without a watch.

use std::time::Duration;

use cluster::{Client, RequestError};
use http::Request;
use model::installation::{Installation, SERVICE};
use serde_json::Value;

/// A port that Istio's Service has and Culvert's does not.
const WEBHOOK_PORT: &str = "https-webhook";

pub(crate) const RETRY_INTERVAL: Duration = Duration::from_secs(1);

/// Gets an object or a list; `None` on 404.
pub(crate) async fn get(client: &Client, path: &str) -> Result<Option<Value>, RequestError> {
    let request = Request::get(path).body(Vec::new());
    let request = request.map_err(|error| RequestError::Transport(format!("{path}: {error}")))?;
    match client.call(request).await {
        Ok(object) => Ok(Some(object)),
        Err(error) if error.code() == Some(404) => Ok(None),
        Err(error) => Err(error),
    }
}

/// The installation that the deployed Service and Lease are named after. Release 0.1.0 installs any revision under
/// the default names, and such an installation keeps them.
pub(crate) async fn as_deployed(installation: &Installation, client: &Client) -> Installation {
    let mut deployed = installation.clone();
    if installation.revision.is_some()
        && (read(
            installation,
            client,
            "services",
            &installation.name(SERVICE),
        )
        .await)
            .is_none()
        && let Some(service) = read(installation, client, "services", SERVICE).await
    {
        let mut ports = service["spec"]["ports"].as_array().into_iter().flatten();
        if ports.all(|port| port["name"] != WEBHOOK_PORT) {
            deployed.revision = None;
        }
    }
    deployed
}

/// Gets a core object from the installation's namespace; `None` on 403 or 404. Retries while the API server is unavailable.
pub(crate) async fn read(
    installation: &Installation,
    client: &Client,
    resource: &str,
    name: &str,
) -> Option<Value> {
    let object = try_read(installation, client, resource, name).await;
    object.unwrap_or_else(|error| {
        tracing::warn!(resource, name, %error, "access forbidden, starting without the object");
        None
    })
}

/// As [`read`], for an object that must not count as absent on 403.
pub(crate) async fn try_read(
    installation: &Installation,
    client: &Client,
    resource: &str,
    name: &str,
) -> Result<Option<Value>, RequestError> {
    let path = format!(
        "/api/v1/namespaces/{}/{resource}/{name}",
        installation.namespace
    );
    get_when_available(client, &path).await
}

/// As [`get`], but retries every error except 403.
pub(crate) async fn get_when_available(
    client: &Client,
    path: &str,
) -> Result<Option<Value>, RequestError> {
    let mut logged = false;
    loop {
        match get(client, path).await {
            Ok(object) => return Ok(object),
            Err(error) if error.code() == Some(403) => return Err(error),
            Err(error) if !logged => {
                logged = true;
                tracing::warn!(path, %error, "waiting for the API server");
            }
            Err(_) => {}
        }
        tokio::time::sleep(RETRY_INTERVAL).await;
    }
}
