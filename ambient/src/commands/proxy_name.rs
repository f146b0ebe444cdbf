// SPDX-License-Identifier: Apache-2.0
//! Selects proxies by the name of their Gateway, workload or pod.

use std::collections::BTreeSet;
use std::sync::Arc;

use clap::Args;

use crate::client::admin::Error;
use crate::client::proxies::{Discovery, Proxies, Proxy, ProxyKind};
use crate::commands::Scope;
use crate::spelling::suggestion;
use crate::traffic::{Kind, Resource};

#[derive(Debug, Args)]
pub(crate) struct ProxyArgs {
    /// NAME or NAMESPACE/NAME of a Gateway, pod/NAME, deploy/NAME, or `ztunnel`. Default: all proxies
    proxy: Option<String>,
    #[command(flatten)]
    scope: Scope,
}

impl ProxyArgs {
    pub(crate) fn is_all(&self) -> bool {
        self.proxy.is_none() && self.scope.namespace.is_none()
    }

    pub(crate) fn find(&self, proxies: &Proxies) -> Result<Discovery, Error> {
        let namespace = self.scope.namespace.as_deref();
        let mut found = proxies.discover(namespace)?;
        if let Some(node) = &proxies.ztunnels.node {
            found.proxies.retain(|proxy| {
                proxy.kind == ProxyKind::Ztunnel || self.proxy.is_some() && proxy.node == *node
            });
        }
        match select(&found.proxies, self.proxy.as_deref(), namespace) {
            Ok(proxies) => Ok(Discovery { proxies, ..found }),
            Err(error) => Err(found.errors.pop().unwrap_or(error)),
        }
    }
}

/// The pods of one proxy, or without a name all in the namespace. There is at least one.
pub(crate) fn select(
    all: &[Arc<Proxy>],
    name: Option<&str>,
    namespace: Option<&str>,
) -> Result<Vec<Arc<Proxy>>, Error> {
    if let Some(exact) = all.iter().find(|proxy| Some(&*proxy.name()) == name) {
        return Ok(vec![Arc::clone(exact)]);
    }
    let failed = |cause: String| Error::new(name.or(namespace).unwrap_or("the mesh"), cause);
    let wanted: Option<Resource> = name.map(str::parse).transpose().map_err(failed)?;
    let namespace = wanted
        .as_ref()
        .and_then(|wanted| wanted.namespace.as_deref())
        .or(namespace);
    let in_scope = all
        .iter()
        .filter(|proxy| namespace.is_none_or(|namespace| proxy.namespace == namespace));
    let is_wanted = |proxy: &&Arc<Proxy>| {
        wanted
            .as_ref()
            .is_none_or(|wanted| names_of(proxy, wanted.kind).contains(&&*wanted.name))
    };
    let found = Vec::from_iter(in_scope.clone().filter(is_wanted).cloned());

    let namespaces = Vec::from_iter(BTreeSet::from_iter(
        found.iter().map(|proxy| &*proxy.namespace),
    ));
    match (&wanted, namespaces.len()) {
        (None, 0) => Err(failed("no proxy runs there".to_owned())),
        (Some(wanted), 0) => Err(failed(format!(
            "no such proxy runs{}",
            suggestion(
                &wanted.name,
                in_scope.flat_map(|proxy| names_of(proxy, wanted.kind))
            )
        ))),
        (Some(_), 2..) => Err(failed(format!(
            "it is in the namespaces {}; choose one with --namespace",
            namespaces.join(", ")
        ))),
        _ => Ok(found),
    }
}

fn names_of(proxy: &Proxy, kind: Kind) -> Vec<&str> {
    match (kind, proxy.kind) {
        (Kind::Namespace, _) => vec![&proxy.namespace],
        (Kind::Pod, _) => vec![&proxy.pod],
        (_, ProxyKind::Ztunnel) => vec![&proxy.pod, "ztunnel"],
        _ => vec![&proxy.pod, &proxy.gateway, &proxy.workload.1],
    }
}
