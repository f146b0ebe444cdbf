// SPDX-License-Identifier: Apache-2.0
//! Finds an image's credentials in a `kubernetes.io/dockerconfigjson` Secret. No error quotes the Secret's content.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD as BASE64;
use proto::waypoint as wire;
use serde_json::Value;

const KEY: &str = ".dockerconfigjson";
const TYPE: &str = "kubernetes.io/dockerconfigjson";
const DOCKER_HUB: &str = "docker.io";
/// The maximum size of the credentials for one registry.
const MAX_BYTES: usize = 16 << 10;

/// The credentials for an `oci://` URL. Of several entries, the one with the longest matching path is used, or else any of the registry.
/// Without one, or with an empty one, the image is pulled anonymously, as in Istio.
pub(crate) fn credentials(
    secret: &kinds::Secret,
    url: &str,
) -> Result<Option<wire::RegistryCredentials>, String> {
    if secret.secret_type.as_deref() != Some(TYPE) {
        return Err(format!("its type is not {TYPE}"));
    }
    let config = secret.get(KEY).ok_or(format!("it lacks {KEY}"))?;
    let config: Value =
        serde_json::from_str(&config).map_err(|_| format!("its {KEY} is not JSON"))?;
    let (registry, repository) = split_image(url.trim_start_matches("oci://"));
    if !matches!(config["auths"], Value::Object(_) | Value::Null) {
        return Err(format!("auths in its {KEY} is not an object"));
    }
    let entries = config["auths"].as_object().into_iter().flatten();
    let matching = entries.filter_map(|(key, entry)| {
        let (host, path) = split_key(key);
        let is_parent = repository.strip_prefix(path).is_some_and(|rest| {
            path.is_empty() || rest.is_empty() || rest.starts_with(['/', ':', '@'])
        });
        host.eq_ignore_ascii_case(registry)
            .then_some(((is_parent, path.len()), entry))
    });
    let Some((_, entry)) = matching.max_by_key(|(rank, _)| *rank) else {
        return Ok(None);
    };
    parse_entry(entry).map_err(|error| format!("its entry for the image's registry {error}"))
}

fn parse_entry(entry: &Value) -> Result<Option<wire::RegistryCredentials>, &'static str> {
    let text = |key: &str| entry[key].as_str().unwrap_or_default().to_owned();
    let (mut username, mut password) = (text("username"), text("password"));
    let (auth, token) = (text("auth"), text("registrytoken"));
    if !auth.is_empty() {
        // Go ignores the line breaks that `base64` writes by default.
        let decoded = BASE64
            .decode(auth.replace(['\r', '\n'], ""))
            .ok()
            .and_then(|bytes| String::from_utf8(bytes).ok());
        let pair = decoded.as_deref().and_then(|pair| pair.split_once(':'));
        let pair = pair.ok_or("has an auth that is not name:password in base64")?;
        (username, password) = (pair.0.to_owned(), pair.1.to_owned());
    }

    let credentials = wire::RegistryCredentials {
        username,
        password,
        token,
        identity_token: text("identitytoken"),
    };
    match prost::Message::encoded_len(&credentials) {
        0 => Ok(None),
        1..=MAX_BYTES => Ok(Some(credentials)),
        _ => Err("is too long"),
    }
}

/// The registry of an image, and the rest. As in Docker, a first part that is no host name is a Docker Hub user.
fn split_image(image: &str) -> (&str, &str) {
    match image.split_once('/') {
        Some((host, rest)) if host.contains(['.', ':']) || host == "localhost" => {
            (canonical(host), rest)
        }
        _ => (DOCKER_HUB, image),
    }
}

/// The registry and the repository prefix of a key in `auths`, such as `https://index.docker.io/v1/`.
fn split_key(key: &str) -> (&str, &str) {
    let key = key.split_once("://").map_or(key, |(_, rest)| rest);
    let (host, path) = key.split_once('/').unwrap_or((key, ""));
    match path.trim_end_matches('/') {
        "v1" | "v2" => (canonical(host), ""),
        path => (canonical(host), path),
    }
}

fn canonical(host: &str) -> &str {
    match host {
        "index.docker.io" | "registry-1.docker.io" => DOCKER_HUB,
        other => other,
    }
}
