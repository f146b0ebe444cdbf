// SPDX-License-Identifier: Apache-2.0
//! Every pod of the mesh itself, with its admin port.

use std::sync::Arc;

use super::ipam::inventory;
use crate::client::admin::Error;
use crate::client::port::Port;
use crate::client::proxies::{Proxies, Proxy};
use crate::client::ztunnels::{ISTIOD_ADMIN_PORT, Pod};

const AGENT_PORT: u16 = 8000;
pub(super) const CONTROL_PLANE: &str = "control plane";

pub(super) struct Component {
    pub(super) role: String,
    /// NAMESPACE/POD, or an address.
    pub(super) name: String,
    pub(super) node: String,
    pub(super) program: Program,
}

pub(super) enum Program {
    Proxy(Arc<Proxy>),
    Other(Box<Port>),
}

/// Adds the lists that cannot be read to `errors`.
pub(super) fn list(
    proxies: &Proxies,
    namespace: Option<&str>,
    errors: &mut Vec<Error>,
) -> Result<Vec<Component>, Error> {
    let ztunnels = &proxies.ztunnels;
    let cluster = &ztunnels.cluster;
    let mut all = Vec::new();
    if proxies.uses_cluster() {
        let pods = ztunnels.mesh_pods()?;
        let component = |role: &str, port, pod: Pod| Component {
            role: role.to_owned(),
            name: format!("{}/{}", pod.namespace, pod.name),
            program: Program::Other(Port::of_pod(cluster, &pod.namespace, &pod.name, port).into()),
            node: pod.node,
        };
        all.extend(
            pods.replicas
                .into_iter()
                .map(|pod| component(CONTROL_PLANE, ISTIOD_ADMIN_PORT, pod)),
        );
        all.extend(
            pods.agents
                .into_iter()
                .map(|pod| component("node agent", AGENT_PORT, pod)),
        );
        all.extend(
            inventory::components(cluster, &ztunnels.system_namespace)?
                .iter()
                .map(|pod| Component {
                    role: pod.0.metadata.label("app").unwrap_or_default().to_owned(),
                    name: pod.0.metadata.full_name(),
                    node: pod.0.spec.node_name.clone(),
                    program: Program::Other(pod.admin(cluster).into()),
                }),
        );
    }

    match proxies.discover(namespace) {
        Ok(mut found) => {
            errors.extend(found.errors);
            found.proxies.sort_by_key(|proxy| proxy.kind);
            all.extend(found.proxies.into_iter().map(|proxy| Component {
                role: proxy.kind.as_str().to_owned(),
                name: proxy.name(),
                node: proxy.node.clone(),
                program: Program::Proxy(proxy),
            }));
        }
        Err(error) => errors.push(error),
    }
    Ok(all)
}
