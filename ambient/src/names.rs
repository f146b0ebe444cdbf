// SPDX-License-Identifier: Apache-2.0
//! The names in a mesh: finds their namespaces, and reports those that are misspelt.

use std::collections::BTreeSet;

use admin_api::mesh::Mesh;

use crate::client::admin::Error;
use crate::client::kubectl::{Cluster, NAMESPACES};
use crate::client::proxies::Proxies;
use crate::client::response::ConfigDump;
use crate::client::ztunnels::CONFIG_DUMP;
use crate::kubernetes::Object;
use crate::spelling::suggestion;
use crate::traffic::{Kind, Resource};

#[derive(Default)]
pub(crate) struct Names {
    /// Each has its namespace, unless it is one.
    pub(crate) all: BTreeSet<Resource>,
    /// False if no ztunnel has responded, or it knows only what its pods use.
    is_complete: bool,
    /// Also has the namespaces and workloads without pods.
    cluster: Option<Cluster>,
}

impl Names {
    pub(crate) fn read(proxies: &Proxies) -> Self {
        let ztunnels = &proxies.ztunnels;
        let has_ztunnel = proxies.uses_cluster() || !ztunnels.uses_cluster();
        let dump = has_ztunnel
            .then(|| ztunnels.query_any::<ConfigDump>(CONFIG_DUMP))
            .flatten();
        dump.map_or_else(Self::default, |dump| Self {
            is_complete: !dump.state.is_on_demand(),
            cluster: proxies.uses_cluster().then(|| ztunnels.cluster.clone()),
            ..Self::of(&dump.mesh)
        })
    }

    pub(crate) fn of(mesh: &Mesh) -> Self {
        let mut all = BTreeSet::new();
        let mut add = |kind, namespace: &String, name: &String| {
            if !namespace.is_empty() && !name.is_empty() {
                all.insert(Resource::namespace(namespace));
                all.insert(Resource {
                    kind,
                    namespace: Some(namespace.clone()),
                    name: name.clone(),
                });
            }
        };
        for pod in &mesh.workloads {
            add(Kind::Pod, &pod.namespace, &pod.name);
            add(Kind::Workload, &pod.namespace, &pod.workload_name);
        }
        for service in &mesh.services {
            add(Kind::Service, &service.namespace, &service.name);
        }
        Self {
            all,
            is_complete: true,
            cluster: None,
        }
    }

    /// The namespace that has this name, if one does.
    ///
    /// # Errors
    /// Several have it.
    pub(crate) fn namespace_of(&self, kind: Kind, name: &str) -> Result<Option<String>, Error> {
        let same = self
            .all
            .iter()
            .filter(|known| known.kind == kind && known.name == name);
        let mut namespaces = Vec::from_iter(same.filter_map(|known| known.namespace.clone()));
        if namespaces.len() > 1 {
            let cause = format!(
                "it is in the namespaces {}; choose one with --namespace",
                namespaces.join(", ")
            );
            return Err(Error::new(format_args!("{}/{name}", kind.as_str()), cause));
        }
        Ok(namespaces.pop())
    }

    /// Fails if the resource is known not to exist. Without a namespace, it may be in any.
    pub(crate) fn check(&self, wanted: &Resource) -> Result<(), Error> {
        if let Some(namespace) = &wanted.namespace {
            self.check(&Resource::namespace(namespace))?;
        }
        let of_kind = self.all.iter().filter(|known| known.kind == wanted.kind);
        let in_scope = of_kind
            .clone()
            .filter(|known| wanted.namespace.is_none() || known.namespace == wanted.namespace);
        if !self.is_complete
            || in_scope.clone().any(|known| known.name == wanted.name)
            || self.exists_without_pods(wanted)
        {
            return Ok(());
        }

        let hint = match of_kind.into_iter().find(|known| known.name == wanted.name) {
            Some(elsewhere) => format!("; did you mean {elsewhere}?"),
            None => suggestion(&wanted.name, in_scope.map(|known| &*known.name)),
        };
        Err(Error::new(
            wanted,
            format_args!("there is no such {}{hint}", wanted.kind.as_str()),
        ))
    }

    fn exists_without_pods(&self, wanted: &Resource) -> bool {
        let collections = match (wanted.kind, &wanted.namespace) {
            (Kind::Namespace, _) => vec![NAMESPACES.to_owned()],
            (Kind::Workload, Some(namespace)) => ["deployments", "statefulsets", "daemonsets"]
                .map(|kind| format!("/apis/apps/v1/namespaces/{namespace}/{kind}"))
                .to_vec(),
            _ => Vec::new(),
        };
        let has_it = |cluster: &Cluster| {
            collections
                .iter()
                .any(|path| matches!(cluster.find::<Object>(path, &wanted.name), Ok(Some(_))))
        };
        self.cluster.as_ref().is_some_and(has_it)
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn names() -> Names {
        Names::of(&crate::json::typed(json!({
            "workloads": [{"namespace": "shop", "workloadName": "web", "name": "web-0"}],
            "services": [{"namespace": "db", "name": "vault"}],
        })))
    }

    #[test]
    fn a_known_name_is_accepted() {
        for text in [
            "ns/db",
            "shop/web",
            "deploy/web",
            "pod/shop/web-0",
            "svc/vault",
        ] {
            names().check(&text.parse().unwrap()).unwrap();
        }
    }

    #[test]
    fn an_unknown_name_is_an_error_with_the_nearest_one() {
        for (text, expected) in [
            (
                "svc/vualt",
                "service/vualt: there is no such service; did you mean vault?",
            ),
            (
                "shp/web",
                "namespace/shp: there is no such namespace; did you mean shop?",
            ),
            (
                "db/web",
                "workload/db/web: there is no such workload; did you mean workload/shop/web?",
            ),
            ("pod/other", "pod/other: there is no such pod"),
        ] {
            assert_eq!(
                names()
                    .check(&text.parse().unwrap())
                    .unwrap_err()
                    .to_string(),
                expected
            );
        }
    }

    #[test]
    fn a_partial_view_of_the_mesh_rejects_no_name() {
        let partial = Names {
            is_complete: false,
            ..names()
        };
        partial.check(&"svc/other".parse().unwrap()).unwrap();
    }
}
