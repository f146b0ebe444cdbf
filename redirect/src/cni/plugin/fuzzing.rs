// SPDX-License-Identifier: Apache-2.0
//! Fuzz entry points for the CNI plugin's parsers. Nothing here calls the agent.

use std::collections::BTreeMap;

use cni_plugin::{VERSIONS, parse_config};

use super::{PluginConfig, build_request};
use crate::cni::api::{AddReply, AddRequest, DelRequest, GcRequest};

/// Parses an ADD, and checks the request to the agent and the result for the runtime.
pub fn add(environment: &BTreeMap<String, String>, stdin: &[u8]) {
    let Ok(config) = parse_config::<PluginConfig>(stdin, VERSIONS[0]) else {
        return;
    };
    if let Ok(Some(sent)) = build_request(environment, &config) {
        let body = serde_json::to_vec(&sent).expect("a request is valid JSON");
        let received: AddRequest = serde_json::from_slice(&body).expect("the agent can read it");
        assert_eq!(received, sent);
    }
    let version = config.version.clone();
    let result: serde_json::Value =
        serde_json::from_str(&config.result()).expect("a result is valid JSON");
    if let Some(result) = result.as_object() {
        assert_eq!(result["cniVersion"], version);
    }
}

/// Decodes each JSON body of the plugin API.
pub fn api_body(body: &[u8]) {
    if let Ok(request) = serde_json::from_slice::<AddRequest>(body) {
        let _ = request.addresses();
    }
    let _ = serde_json::from_slice::<DelRequest>(body);
    let _ = serde_json::from_slice::<GcRequest>(body);
    let _ = serde_json::from_slice::<AddReply>(body);
}

/// Parses an HTTP response of the agent.
pub fn response(bytes: &[u8]) {
    cni_plugin::client::fuzzing::response(bytes);
}
