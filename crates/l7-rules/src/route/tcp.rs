// SPDX-License-Identifier: Apache-2.0
//! TCP and TLS routes: selects a backend for an opaque connection, by SNI in the case of TLS.

use std::collections::HashMap;

use proto::waypoint::tcp_backend::Target;
use rand::Rng;

use super::{Destination, RouteError};
use crate::route::split::WeightedSplit;

/// The destination of a connection, or why it is rejected.
pub type TcpTarget<'t> = Result<&'t Destination, RouteError<'t>>;

/// A route's weighted backends. An invalid backend has the reason for rejecting its share of connections.
/// Without one, no backend is skipped.
type Client<'c> = Option<&'c dyn super::ConnectionSource>;

type Backends = WeightedSplit<Result<Destination, Box<str>>>;

/// TLSRoutes.
#[derive(Debug)]
pub struct TlsTable {
    /// Route index by exact SNI.
    exact: HashMap<Box<str>, usize>,
    /// Route index by the suffix after `*`, including its dot.
    wildcard: HashMap<Box<str>, usize>,
    routes: Vec<Route>,
}

#[derive(Debug)]
struct Route {
    namespace: Box<str>,
    backends: Backends,
}

/// A TCPRoute.
#[derive(Debug)]
pub struct TcpTable(Route);

impl TlsTable {
    pub(super) fn compile(routes: &[proto::waypoint::TlsRoute]) -> Self {
        let mut ordered: Vec<_> = routes.iter().collect();
        ordered.sort_by_cached_key(|route| {
            (route.created, format!("{}/{}", route.namespace, route.name))
        });
        let mut table = Self {
            exact: HashMap::new(),
            wildcard: HashMap::new(),
            routes: Vec::new(),
        };
        for (index, route) in ordered.into_iter().enumerate() {
            for hostname in &route.hostnames {
                let hostname = hostname.to_ascii_lowercase();
                let entry = match hostname.strip_prefix('*') {
                    Some(suffix) => table.wildcard.entry(suffix.into()),
                    None => table.exact.entry(hostname.into()),
                };
                // The older route wins.
                entry.or_insert(index);
            }
            table
                .routes
                .push(compile(&route.namespace, &route.backends));
        }
        table
    }

    /// Selects the destination for a connection with this SNI. An exact hostname wins, then the longest wildcard; `*.`
    /// matches one or more labels, and `*` also a connection without SNI.
    pub fn select(
        &self,
        server_name: Option<&str>,
        client: Client<'_>,
        rng: &mut impl Rng,
    ) -> TcpTarget<'_> {
        let route = self.route(server_name).ok_or(RouteError::NoRoute)?;
        pick_backend(route, client, rng)
    }

    /// The namespace of the route for this server name.
    pub fn namespace(&self, server_name: Option<&str>) -> Option<&str> {
        Some(&self.route(server_name)?.namespace)
    }

    fn route(&self, server_name: Option<&str>) -> Option<&Route> {
        let name = server_name.unwrap_or_default();
        let name = name.strip_suffix('.').unwrap_or(name).to_ascii_lowercase();
        self.routes.get(self.find(&name)?)
    }

    fn find(&self, name: &str) -> Option<usize> {
        let exact = self.exact.get(name).copied();
        exact.or_else(|| {
            // Skip a leading dot: the wildcard must match at least one label.
            let dots = name.match_indices('.').filter(|(index, _)| *index > 0);
            let mut suffixes = dots.map(|(index, _)| &name[index..]);
            let longest = suffixes.find_map(|suffix| self.wildcard.get(suffix).copied());
            longest.or_else(|| self.wildcard.get("").copied())
        })
    }
}

impl TcpTable {
    pub(super) fn compile(route: &proto::waypoint::TcpRoute) -> Self {
        Self::new(&route.namespace, &route.backends)
    }

    pub(crate) fn new(namespace: &str, backends: &[proto::waypoint::TcpBackend]) -> Self {
        Self(compile(namespace, backends))
    }

    /// Why backends are invalid.
    pub(crate) fn problems(&self) -> impl Iterator<Item = &str> {
        let backends = self.0.backends.iter();
        backends.filter_map(|backend| Some(&**backend.as_ref().err()?))
    }

    /// Selects the destination for a connection.
    pub fn select(&self, client: Client<'_>, rng: &mut impl Rng) -> TcpTarget<'_> {
        pick_backend(&self.0, client, rng)
    }

    pub(crate) fn has_backend(&self, backend: &Destination) -> bool {
        let mut own = self.0.backends.iter().flatten();
        own.any(|own| own.hostname == backend.hostname && own.port == backend.port)
    }

    /// The namespace of the route.
    pub fn namespace(&self) -> &str {
        &self.0.namespace
    }

    pub(super) fn is_invalid(&self) -> bool {
        self.0.backends.iter().all(Result::is_err)
    }
}

fn compile(namespace: &str, backends: &[proto::waypoint::TcpBackend]) -> Route {
    let target = |backend: &proto::waypoint::TcpBackend| match &backend.target {
        Some(Target::Destination(destination)) => {
            Destination::compile(destination).map_err(|error| error.to_string().into())
        }
        Some(Target::Invalid(cause)) if !cause.is_empty() => Err(cause.as_str().into()),
        Some(Target::Invalid(_)) | None => Err("it has no target".into()),
    };
    let backends = backends
        .iter()
        .map(|backend| (backend.weight, target(backend)));
    Route {
        namespace: namespace.into(),
        backends: WeightedSplit::new(backends),
    }
}

fn pick_backend<'t>(route: &'t Route, client: Client<'_>, rng: &mut impl Rng) -> TcpTarget<'t> {
    let is_skipped = |backend: &Result<_, _>| match (backend, client) {
        (Ok(to), Some(client)) => client.skips(&route.namespace, to),
        _ => false,
    };
    match route.backends.pick_skipping(is_skipped, rng) {
        None => Err(RouteError::NoBackend),
        Some(Ok(destination)) => Ok(destination),
        Some(Err(cause)) => Err(RouteError::InvalidBackend(cause)),
    }
}

#[cfg(test)]
mod tests;
