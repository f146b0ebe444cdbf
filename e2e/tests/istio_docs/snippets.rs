// SPDX-License-Identifier: Apache-2.0
//! Reads what a `snips.sh` would apply, without running it: its here-documents, and its `--set meshConfig.…` flags.

use kinds::Document;
use serde_json::{Map, Value, json};

/// Values for the shell variables in manifests.
const VARIABLES: [(&str, &str); 3] = [
    ("$CLIENT_IP", "192.0.2.7"),
    ("$PROXY_IP", "192.0.2.8"),
    ("$PROXY_PORT", "3128"),
];

pub(crate) enum Step {
    Objects(Vec<Document>),
    /// Top-level keys.
    MeshConfig(Map<String, Value>),
    /// It looks like a manifest, but is no valid YAML.
    Unreadable {
        snippet: String,
        reason: String,
    },
}

pub(crate) fn steps(script: &str) -> Vec<Step> {
    let mut steps = Vec::new();
    let mut snippet = "";
    let mut lines = script.lines();
    while let Some(line) = lines.next() {
        let mut words = line.split([' ', '(']);
        snippet = words
            .find(|word| word.starts_with("snip_"))
            .unwrap_or(snippet);
        steps.extend(line.split(' ').filter_map(flag));

        let Some((_, rest)) = line.split_once("<<") else {
            continue;
        };
        let end = rest.trim_start_matches(['\\', ' ']).split(' ').next();

        // The pages shorten a manifest with a line of dots.
        let body = lines.by_ref().take_while(|line| Some(*line) != end);
        let body = body.filter(|line| line.trim() != "...");
        let body = Vec::from_iter(body).join("\n");
        if !snippet.ends_with("_out") {
            let body = VARIABLES
                .iter()
                .fold(body, |text, (name, value)| text.replace(name, value));
            steps.extend(here_document(snippet, namespace(line), &body));
        }
    }
    steps
}

fn namespace(command: &str) -> &str {
    let mut words = command.split(' ').skip_while(|word| *word != "-n");
    words.nth(1).unwrap_or("default")
}

/// `meshConfig.a.b=c`.
fn flag(word: &str) -> Option<Step> {
    let (path, value) = word.strip_prefix("meshConfig.")?.split_once('=')?;
    let nested = path
        .rsplit('.')
        .fold(json!(value), |inner, key| json!({ key: inner }));
    Some(Step::MeshConfig(nested.as_object()?.clone()))
}

fn here_document(snippet: &str, namespace: &str, text: &str) -> Vec<Step> {
    let values = match serde_saphyr::from_multiple::<Value>(text) {
        Ok(values) => values,
        Err(error) if text.contains("apiVersion:") => {
            return vec![Step::Unreadable {
                snippet: snippet.to_owned(),
                reason: error.to_string(),
            }];
        }
        Err(_) => return Vec::new(),
    };

    let mut steps = Vec::new();
    let mut objects = Vec::new();
    for value in values {
        if let Some(keys) = mesh_config(&value) {
            steps.push(Step::MeshConfig(keys));
        } else if value["apiVersion"].is_string() && value["metadata"]["name"].is_string() {
            objects.push(Document::from(value));
        }
    }
    model::analysis::set_default_namespace(&mut objects, namespace);
    steps.extend((!objects.is_empty()).then_some(Step::Objects(objects)));
    steps
}

/// The pages show it in an IstioOperator, in Helm values, in a part of the ConfigMap, or by itself.
fn mesh_config(value: &Value) -> Option<Map<String, Value>> {
    if let Some(text) = value["data"]["mesh"].as_str() {
        return serde_saphyr::from_str(text).ok();
    }
    let bare = value.get("extensionProviders").map(|_| value);
    let config = value
        .pointer("/spec/meshConfig")
        .or(value.get("meshConfig"))
        .or(bare);
    config?.as_object().cloned()
}
