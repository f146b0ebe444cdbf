// SPDX-License-Identifier: Apache-2.0
//! Downloads a module from the control plane.

use identity::ControlPlane;
use proto::waypoint::ModuleRequest;
use proto::waypoint::modules_client::ModulesClient;
use tonic::codegen::Bytes;
use wasm_fetch::FetchError;

/// Each call has a new connection, so that a retry can reach another replica. The caller checks the digest.
pub(super) async fn download(
    plane: &ControlPlane,
    request: ModuleRequest,
    limit: usize,
) -> Result<Bytes, FetchError> {
    let refused = |status: tonic::Status| FetchError::ControlPlane(status.message().to_owned());
    let channel = plane.channel().await;
    let channel = channel.map_err(|error| FetchError::ControlPlane(error.to_string()))?;
    let response = ModulesClient::new(channel).fetch(request).await;
    let mut chunks = response.map_err(refused)?.into_inner();

    let mut module = Vec::new();
    while let Some(chunk) = chunks.message().await.map_err(refused)? {
        if module.len() + chunk.data.len() > limit {
            return Err(FetchError::TooLarge(limit));
        }
        module.extend_from_slice(&chunk.data);
    }
    module.shrink_to_fit();
    Ok(module.into())
}
