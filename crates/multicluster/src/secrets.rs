// SPDX-License-Identifier: Apache-2.0
//! Decides from the remote Secrets which clusters are read. No I/O.

use std::collections::BTreeMap;

use cluster::kinds::Secret;
use cluster::{Event, Kind, Object};

use crate::kubeconfig::{Directories, Kubeconfig};

/// The most remote clusters that a control plane reads.
pub const MAX_CLUSTERS: usize = 64;

/// Checks that a name can be a key of a Secret and a part of a workload's UID.
///
/// # Errors
/// The cause, phrased to follow the name.
pub fn check_cluster_name(name: &str) -> Result<(), String> {
    let is_allowed = |c: char| c.is_ascii_alphanumeric() || matches!(c, '-' | '_' | '.');
    match (1..=253).contains(&name.len()) && name.chars().all(is_allowed) {
        true => Ok(()),
        false => Err("must be 1 to 253 letters, digits, '-', '_' or '.'".to_owned()),
    }
}

/// The remote Secrets of the control plane's namespace.
#[derive(Debug)]
pub(crate) struct RemoteSecrets {
    namespace: String,
    own_cluster: String,
    directories: Directories,
    secrets: BTreeMap<String, ParsedSecret>,
}

#[derive(Debug, Default)]
struct ParsedSecret {
    /// In seconds since 1970.
    created: Option<i64>,
    links: Vec<Link>,
}

/// One key of a remote Secret.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Link {
    /// The key. Empty for a Secret without keys.
    pub(crate) cluster: String,
    /// As `namespace/name`.
    pub(crate) secret: String,
    /// The last valid kubeconfig. None if the cluster is not read.
    pub(crate) kubeconfig: Option<Kubeconfig>,
    /// Why the key's current value is not used, with Secret, key and field.
    pub(crate) refused: Option<String>,
}

impl Link {
    fn refuse(&mut self, cause: &str) {
        let (secret, key) = (&self.secret, self.cluster.escape_debug());
        self.refused = Some(format!("Secret {secret}: data[{key}]: {cause}"));
    }
}

impl RemoteSecrets {
    pub(crate) fn new(namespace: String, own_cluster: String, directories: Directories) -> Self {
        Self {
            namespace,
            own_cluster,
            directories,
            secrets: BTreeMap::new(),
        }
    }

    /// Applies an event of any kind. For a remote Secret, returns `add`, `update` or `delete`.
    pub(crate) fn apply(&mut self, event: Event) -> Option<&'static str> {
        let (key, object) = match event {
            Event::Applied(object) => (object.key(), Some(object)),
            Event::Deleted(key) => (key, None),
        };
        if key.kind != Kind::Secret || key.namespace.as_ref() != Some(&self.namespace) {
            return None;
        }
        let previous = self.secrets.remove(&key.name);
        match object {
            Some(Object::Secret(secret)) if secret.is_remote_secret() => {
                let action = previous.as_ref().map_or("add", |_| "update");
                let parsed = self.parse(&key.name, &secret, &previous.unwrap_or_default());
                self.secrets.insert(key.name, parsed);
                Some(action)
            }
            _ => previous.map(|_| "delete"),
        }
    }

    fn parse(&self, name: &str, secret: &Secret, previous: &ParsedSecret) -> ParsedSecret {
        let name = format!("{}/{name}", self.namespace);
        let new_link = |key: &str| Link {
            cluster: key.to_owned(),
            secret: name.clone(),
            kubeconfig: None,
            refused: None,
        };
        let mut links = Vec::new();
        for key in secret.keys() {
            // Istio's tools apply the same Secrets to every cluster.
            if key == self.own_cluster {
                tracing::info!(
                    secret = name,
                    key,
                    "ignoring the kubeconfig of this cluster"
                );
                continue;
            }
            let mut link = new_link(key);
            match self.parse_key(secret, key) {
                Ok(kubeconfig) => link.kubeconfig = Some(kubeconfig),
                Err(cause) => {
                    let last = previous.links.iter().find(|link| link.cluster == key);
                    link.kubeconfig = last.and_then(|link| link.kubeconfig.clone());
                    link.refuse(&cause);
                }
            }
            links.push(link);
        }
        if secret.keys().is_empty() {
            links.push(Link {
                refused: Some(format!("Secret {name}: data: has no kubeconfig")),
                ..new_link("")
            });
        }
        let created = secret.metadata.creation_timestamp.as_ref();
        ParsedSecret {
            created: created.map(|time| time.0.as_second()),
            links,
        }
    }

    fn parse_key(&self, secret: &Secret, key: &str) -> Result<Kubeconfig, String> {
        check_cluster_name(key).map_err(|cause| format!("the cluster's name {cause}"))?;
        if key.eq_ignore_ascii_case(&self.own_cluster) {
            return Err("differs from this cluster's name only in case".to_owned());
        }
        let text = secret
            .get(key)
            .ok_or("is empty, or is not text in base64")?;
        Kubeconfig::parse(&text, self.directories).map_err(|error| error.to_string())
    }

    /// All keys. No two with a kubeconfig name the same cluster. Older Secrets win, so that a new one displaces no
    /// cluster and all replicas agree.
    pub(crate) fn links(&self) -> Vec<Link> {
        let mut secrets: Vec<_> = self.secrets.values().collect();
        secrets.sort_by_key(|secret| secret.created);
        let mut links: Vec<Link> = secrets
            .iter()
            .flat_map(|secret| secret.links.clone())
            .collect();
        // Host names hold the cluster's name in lower case.
        let mut owners: BTreeMap<String, String> = BTreeMap::new();
        for link in links.iter_mut().filter(|link| link.kubeconfig.is_some()) {
            let name = link.cluster.to_ascii_lowercase();
            let cause = match owners.get(&name) {
                Some(owner) => format!("Secret {owner} already names this cluster"),
                None if owners.len() == MAX_CLUSTERS => {
                    format!("at most {MAX_CLUSTERS} remote clusters are read")
                }
                None => {
                    owners.insert(name, link.secret.clone());
                    continue;
                }
            };
            link.kubeconfig = None;
            link.refuse(&cause);
        }
        links
    }
}

#[cfg(test)]
mod format_v2;
#[cfg(test)]
mod tests;
