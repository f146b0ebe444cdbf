// SPDX-License-Identifier: Apache-2.0
//! `POST /debug/policy`: translates an AuthorizationPolicy without applying it. Returns the xDS resources and the
//! workloads and services that they apply to, so that proxies can dry-run the policy against their recorded traffic.
//! Nothing is stored.

use admin_api::dry_run::{Translation, WaypointRequest, ZtunnelRequest};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD as BASE64;
use cluster::{Kind, Object};
use http::StatusCode;
use model::index::Index;
use model::input::istio::target_refs::TargetKey;
use ops::admin::{AdminRequest, AdminResponse, json, text};
use prost::Message as _;
use serde_json::Value;

use crate::indexer::SharedState;

pub(super) fn handle(state: &SharedState, request: &AdminRequest) -> AdminResponse {
    match translate(&state.index.read(), &request.body) {
        Ok(response) => json(&response),
        Err(error) => text(StatusCode::BAD_REQUEST, format!("{error}\n")),
    }
}

/// Translates a policy given as YAML or JSON.
fn translate(index: &Index, body: &[u8]) -> Result<Translation, String> {
    let yaml = std::str::from_utf8(body).map_err(|_| "the policy is not UTF-8".to_owned())?;
    let manifest: Value =
        serde_saphyr::from_str(yaml).map_err(|error| format!("invalid policy: {error}"))?;
    if manifest["kind"] != "AuthorizationPolicy" {
        return Err(format!(
            "kind is {}, not AuthorizationPolicy",
            manifest["kind"]
        ));
    }
    let (namespace, name) = (
        metadata_field(&manifest, "namespace")?,
        metadata_field(&manifest, "name")?,
    );
    let parsed = cluster::read_object(Kind::AuthorizationPolicy, &manifest.to_string());
    let Object::AuthorizationPolicy(parsed) =
        parsed.map_err(|error| format!("invalid policy: {error}"))?
    else {
        unreachable!("broken invariant: read_object returns the requested kind");
    };
    let translated = index.translate_policy(&parsed);
    let model = &translated.value;
    let problems: Vec<String> = translated
        .problems
        .iter()
        .map(ToString::to_string)
        .collect();
    let ztunnel = index.for_ztunnels(model).map(|resource| ZtunnelRequest {
        authorization: BASE64.encode(resource.encode_to_vec()),
        workloads: index.selected_pod_uids(namespace, &model.scope),
    });
    let waypoint = model.for_waypoints.as_ref().map(|resource| {
        let keys = || {
            model
                .targets
                .iter()
                .filter_map(|target| target.key.as_ref().ok())
        };
        let is_waypoint_wide = |key: &TargetKey| {
            matches!(
                key,
                TargetKey::Gateway(_) | TargetKey::GatewayClass(_) | TargetKey::Namespace(_)
            )
        };
        let services = keys().flat_map(|key| index.services_of(key));
        WaypointRequest {
            policy: BASE64.encode(resource.encode_to_vec()),
            all: keys().any(is_waypoint_wide),
            services: services.collect(),
        }
    });
    Ok(Translation {
        policy: format!("{namespace}/{name}"),
        ztunnel,
        waypoint,
        problems,
    })
}

fn metadata_field<'t>(object: &'t Value, field: &str) -> Result<&'t str, String> {
    let text = object["metadata"][field]
        .as_str()
        .filter(|text| !text.is_empty());
    text.ok_or_else(|| format!("metadata.{field} is missing"))
}
