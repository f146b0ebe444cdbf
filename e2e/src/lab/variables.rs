// SPDX-License-Identifier: Apache-2.0
//! A container's environment: `env`, `envFrom`, the downward API and the expansion of `$(NAME)`.

use std::collections::BTreeMap;
use std::net::SocketAddr;

use anyhow::{Context as _, Result, bail};
use cluster::k8s_openapi::api::core::v1::{Container, EnvVarSource};
use kinds::Pod;

use crate::lab::objects::ObjectStore;
use crate::lab::volumes::DataRef;

/// Variables that a container can reference as `$(NAME)` in its arguments and environment.
pub(super) type Variables = BTreeMap<String, String>;

/// The variables with which a client in a pod finds the API server.
pub(super) fn api_server_variables(address: SocketAddr) -> Variables {
    let port = address.port().to_string();
    Variables::from([
        ("KUBERNETES_SERVICE_HOST".into(), address.ip().to_string()),
        ("KUBERNETES_SERVICE_PORT".into(), port.clone()),
        ("KUBERNETES_SERVICE_PORT_HTTPS".into(), port),
    ])
}

/// Builds a container's environment on top of `defaults`. `lab` holds the `LAB_*` variables.
///
/// # Errors
/// A ConfigMap, Secret or key that is not optional is missing, or a field is unknown.
pub(crate) async fn container_env(
    pod: &Pod,
    container: &Container,
    objects: &ObjectStore,
    lab: &Variables,
    defaults: Variables,
) -> Result<Variables> {
    let namespace = pod.metadata.namespace.as_deref().unwrap_or_default();
    let mut environment = defaults;
    for source in container.env_from.iter().flatten() {
        let map = source.config_map_ref.iter();
        let map = map.map(|map| DataRef::config_map(&map.name, map.optional));
        let secret = source.secret_ref.iter();
        let secret = secret.map(|secret| DataRef::secret(&secret.name, secret.optional));
        let prefix = source.prefix.as_deref().unwrap_or_default();
        for reference in map.chain(secret) {
            for (key, value) in reference
                .read(objects, namespace)
                .await
                .context("envFrom")?
            {
                let value = String::from_utf8_lossy(&value).into_owned();
                environment.insert(format!("{prefix}{key}"), value);
            }
        }
    }
    for variable in container.env.iter().flatten() {
        let value = match &variable.value_from {
            Some(source) => {
                let found = resolve_source(source, pod, objects, lab).await;
                found.with_context(|| format!("env {}", variable.name))?
            }
            None => {
                let text = variable.value.as_deref().unwrap_or_default();
                Some(expand(text, &[&environment, lab]))
            }
        };
        environment.extend(value.map(|value| (variable.name.clone(), value)));
    }
    Ok(environment)
}

async fn resolve_source(
    source: &EnvVarSource,
    pod: &Pod,
    objects: &ObjectStore,
    lab: &Variables,
) -> Result<Option<String>> {
    let (reference, key) = if let Some(map) = &source.config_map_key_ref {
        (DataRef::config_map(&map.name, map.optional), &map.key)
    } else if let Some(secret) = &source.secret_key_ref {
        (DataRef::secret(&secret.name, secret.optional), &secret.key)
    } else if let Some(reference) = &source.field_ref {
        return field(pod, &reference.field_path, lab).map(Some);
    } else {
        // A `resourceFieldRef`: the lab sets no limits.
        return Ok(None);
    };
    let namespace = pod.metadata.namespace.as_deref().unwrap_or_default();
    let data = reference.read(objects, namespace).await?;
    let value = reference.select(&data, key)?;
    Ok(value.map(|value| String::from_utf8_lossy(value).into_owned()))
}

/// Replaces `$(NAME)` from the first scope that has it. As in Kubernetes, `$$` escapes `$` and an unknown name is left
/// unchanged.
pub(crate) fn expand(text: &str, scopes: &[&Variables]) -> String {
    let mut result = String::with_capacity(text.len());
    let mut rest = text;
    while let Some(at) = rest.find('$') {
        result.push_str(&rest[..at]);
        rest = &rest[at..];
        if let Some(after) = rest.strip_prefix("$$") {
            result.push('$');
            rest = after;
        } else if let Some((name, after)) = rest
            .strip_prefix("$(")
            .and_then(|inner| inner.split_once(')'))
        {
            match scopes.iter().find_map(|scope| scope.get(name)) {
                Some(value) => result.push_str(value),
                None => result.push_str(&rest[..name.len() + 3]),
            }
            rest = after;
        } else {
            result.push('$');
            rest = &rest[1..];
        }
    }
    result + rest
}

/// Resolves a downward API field.
pub(super) fn field(pod: &Pod, path: &str, lab: &Variables) -> Result<String> {
    let (metadata, spec) = (&pod.metadata, pod.spec.as_ref());
    for (name, map) in [
        ("metadata.labels", &metadata.labels),
        ("metadata.annotations", &metadata.annotations),
    ] {
        let Some(subscript) = path.strip_prefix(name) else {
            continue;
        };
        let mut entries = map.iter().flatten();
        if subscript.is_empty() {
            let lines = entries.map(|(key, value)| format!("{key}={value:?}"));
            return Ok(lines.collect::<Vec<_>>().join("\n"));
        }
        let found = entries.find(|(key, _)| subscript == format!("['{key}']"));
        return Ok(found.map(|(_, value)| value.clone()).unwrap_or_default());
    }
    let text = match path {
        "metadata.name" => metadata.name.clone(),
        "metadata.namespace" => metadata.namespace.clone(),
        "metadata.uid" => metadata.uid.clone(),
        "spec.nodeName" => spec.and_then(|spec| spec.node_name.clone()),
        "spec.serviceAccountName" => spec
            .and_then(|spec| spec.service_account_name.clone())
            .or_else(|| Some("default".to_owned())),
        "status.podIP" | "status.podIPs" => lab.get("LAB_POD_IP").cloned(),
        "status.hostIP" | "status.hostIPs" => lab.get("LAB_HOST_IP").cloned(),
        other => bail!("fieldPath `{other}` is not supported by the lab"),
    };
    text.with_context(|| format!("the pod has no {path}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn variables_are_expanded_as_kubernetes_does() {
        let known = Variables::from([("A".to_owned(), "1".to_owned())]);
        for (text, expected) in [
            ("x$(A)y", "x1y"),
            ("$(B)", "$(B)"),
            ("$$(A)", "$(A)"),
            ("a$", "a$"),
            ("$(A", "$(A"),
            ("", ""),
        ] {
            assert_eq!(expand(text, &[&known]), expected, "{text}");
        }
    }
}
