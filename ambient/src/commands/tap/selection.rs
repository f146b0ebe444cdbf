// SPDX-License-Identifier: Apache-2.0
//! The arguments that `tap` and `top` share, and the queries that they become. The proxies do the filtering.

use std::time::Duration;

use clap::{Args, ValueEnum};

use crate::client::admin::Error;
use crate::client::proxies::Proxies;
use crate::commands::{Scope, duration};
use crate::names::Names;
use crate::traffic::{Kind, Resource};

#[derive(Debug, Args)]
pub(crate) struct Selection {
    /// Only traffic from or to ns/NAME, deploy/NAME, pod/NAME or svc/NAME. Default: the namespace if one is given, else the whole mesh
    resource: Option<Resource>,
    #[command(flatten)]
    pub(super) scope: Scope,
    /// Only traffic to this resource
    #[arg(long, value_name = "RESOURCE")]
    to: Option<Resource>,
    /// Only traffic from this resource
    #[arg(long, value_name = "RESOURCE")]
    from: Option<Resource>,
    /// Only requests or only connections
    #[arg(long, value_enum)]
    only: Option<TrafficKind>,
    /// Only requests with this method
    #[arg(long)]
    method: Option<String>,
    /// Only requests whose path starts with this
    #[arg(long)]
    path: Option<String>,
    /// Only requests with this authority, with or without its port
    #[arg(long)]
    authority: Option<String>,
    /// Only requests with this status, such as 404 or 5xx
    #[arg(long, value_parser = status)]
    status: Option<String>,
    /// Stop after this time, such as 30s or 5m
    #[arg(long, value_parser = duration)]
    pub(super) duration: Option<Duration>,
    #[command(flatten)]
    pub(super) proxies: Proxies,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
enum TrafficKind {
    Requests,
    Connections,
}

/// What the proxies are asked to send of the selected traffic.
#[derive(Debug, Clone, Copy)]
pub(crate) struct StreamOptions {
    pub(crate) max_rps: u64,
    pub(crate) with_headers: bool,
}

/// The admin paths of the streams.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Queries {
    /// Of waypoints and gateways.
    pub(super) gateways: String,
    /// `None` if only requests are selected.
    pub(super) ztunnels: Option<String>,
    pub(super) has_requests: bool,
    /// The selected peers, for the user.
    pub(super) description: String,
}

impl Selection {
    /// # Errors
    /// A name is misspelt, or several namespaces have it.
    pub(super) fn resolve_names(&mut self) -> Result<(), Error> {
        if self.scope.namespace.is_none()
            && [&self.resource, &self.from, &self.to]
                .iter()
                .all(|resource| resource.is_none())
        {
            return Ok(());
        }
        self.qualify(&Names::read(&self.proxies))
    }

    /// Gives each name the namespace of the option, or else the one that has it.
    fn qualify(&mut self, names: &Names) -> Result<(), Error> {
        for resource in [&mut self.resource, &mut self.from, &mut self.to]
            .into_iter()
            .flatten()
        {
            if resource.kind != Kind::Namespace && resource.namespace.is_none() {
                resource.namespace = match &self.scope.namespace {
                    Some(namespace) => Some(namespace.clone()),
                    None => names.namespace_of(resource.kind, &resource.name)?,
                };
            }
            names.check(resource)?;
        }
        self.scope
            .namespace
            .iter()
            .try_for_each(|namespace| names.check(&Resource::namespace(namespace)))
    }

    /// # Errors
    /// The arguments contradict each other, or the kubeconfig cannot be read.
    pub(super) fn queries(&self, options: StreamOptions) -> Result<Queries, Error> {
        let mut common = self.selectors()?;
        let description = common.iter().map(|(key, selector)| match *key {
            "resource" => format!(" of {selector}"),
            _ => format!(" {key} {selector}"),
        });
        let description = description.collect();
        common.push(("follow", "true".to_owned()));
        common.push(("max_rps", options.max_rps.to_string()));
        let filters = [
            ("method", &self.method),
            ("path", &self.path),
            ("authority", &self.authority),
            ("status", &self.status),
        ];
        let filters = filters.into_iter();
        let mut of_requests: Vec<_> = filters
            .filter_map(|(key, value)| Some((key, value.clone()?)))
            .collect();
        let only = match (self.only, of_requests.first()) {
            (Some(TrafficKind::Connections), Some((key, _))) => {
                return Err(Error {
                    target: format!("--{key}"),
                    cause: "it selects requests, which --only connections excludes".to_owned(),
                });
            }
            (_, Some(_)) => Some(TrafficKind::Requests),
            (only, None) => only,
        };
        if options.with_headers {
            of_requests.push(("headers", "true".to_owned()));
        }
        match only {
            None => of_requests.push(("connections", "true".to_owned())),
            Some(TrafficKind::Connections) => of_requests.push(("connections", "only".to_owned())),
            Some(TrafficKind::Requests) => {}
        }

        let query = |path: &str, own: &[(&str, String)]| {
            let mut query = form_urlencoded::Serializer::new(String::new());
            format!(
                "{path}?{}",
                query.extend_pairs(common.iter().chain(own)).finish()
            )
        };
        Ok(Queries {
            gateways: query("/debug/requests", &of_requests),
            ztunnels: (only != Some(TrafficKind::Requests))
                .then(|| query("/debug/connections", &[])),
            has_requests: only != Some(TrafficKind::Connections),
            description,
        })
    }

    /// With `--to` alone, the resource is the client; with `--from` alone, it is the server.
    fn selectors(&self) -> Result<Vec<(&'static str, String)>, Error> {
        let role = match (&self.from, &self.to) {
            (None, Some(_)) => "from",
            (Some(_), None) => "to",
            _ => "resource",
        };
        let resources = [
            (role, &self.resource),
            ("from", &self.from),
            ("to", &self.to),
        ];
        let mut selectors = Vec::new();
        for (key, resource) in resources {
            let Some(Resource {
                kind,
                namespace,
                name,
            }) = resource
            else {
                continue;
            };
            let kind = kind.as_str();
            let selector = match (kind, namespace) {
                ("service", _) if key == "from" => {
                    return Err(Error {
                        target: format!("svc/{name}"),
                        cause: "a service cannot be the client; name a workload, pod or namespace"
                            .to_owned(),
                    });
                }
                ("namespace", _) => format!("namespace/{name}"),
                (_, Some(namespace)) => format!("{kind}/{namespace}/{name}"),
                (_, None) => format!("{kind}/{}/{name}", self.default_namespace()?),
            };
            selectors.push((key, selector));
        }
        if let (None, Some(namespace)) = (&self.resource, &self.scope.namespace) {
            selectors.insert(0, ("resource", format!("namespace/{namespace}")));
        }
        Ok(selectors)
    }

    fn default_namespace(&self) -> Result<String, Error> {
        match (&self.scope.namespace, &self.resource) {
            (Some(namespace), _) => Ok(namespace.clone()),
            (None, Some(resource)) if resource.kind == Kind::Namespace => Ok(resource.name.clone()),
            _ if self.proxies.uses_cluster() => self.proxies.ztunnels.cluster.namespace(),
            _ => Ok("default".to_owned()),
        }
    }
}

fn status(text: &str) -> Result<String, String> {
    match text.as_bytes() {
        [b'0'] | [b'1'..=b'9', b'0'..=b'9', b'0'..=b'9'] | [b'1'..=b'5', b'x', b'x'] => {
            Ok(text.to_owned())
        }
        _ => Err("expected a status such as 404 or 5xx".to_owned()),
    }
}

#[cfg(test)]
mod tests {
    use clap::Parser;

    use super::*;

    #[derive(Parser)]
    struct Command {
        #[command(flatten)]
        selection: Selection,
    }

    fn queries(arguments: &str) -> Result<Queries, String> {
        let line = format!("tap --ztunnel localhost:15000 {arguments}");
        let command = Command::try_parse_from(line.split_whitespace());
        let options = StreamOptions {
            max_rps: 5,
            with_headers: true,
        };
        let selection = command.map_err(|error| error.to_string())?.selection;
        selection
            .queries(options)
            .map_err(|error| error.to_string())
    }

    #[test]
    fn resources_become_selectors() {
        for (arguments, expected) in [
            ("", ""),
            ("-n shop", " of namespace/shop"),
            ("namespaces/shop", " of namespace/shop"),
            ("sts/db", " of workload/default/db"),
            ("svc/web -n shop", " of service/shop/web"),
            (
                "deploy/web -n shop --to db/po/a",
                " from workload/shop/web to pod/db/a",
            ),
            (
                "ns/shop --from deploy/web",
                " to namespace/shop from workload/shop/web",
            ),
            (
                "-n shop --to svc/web",
                " of namespace/shop to service/shop/web",
            ),
        ] {
            assert_eq!(queries(arguments).unwrap().description, expected);
        }
    }

    #[test]
    fn a_name_without_a_namespace_is_found_in_any() {
        let dump = serde_json::json!({
            "services": [{"namespace": "shop", "name": "web"}],
            "workloads": [{"namespace": "a", "workloadName": "web"}, {"namespace": "b", "workloadName": "web"}],
        });
        let dump = Names::of(&crate::json::typed(dump));
        let selector = |line: &str| {
            let mut selection = Command::parse_from(line.split(' ')).selection;
            selection.qualify(&dump).map_err(|error| error.cause)?;
            Ok::<_, String>(selection.selectors().unwrap().remove(0).1)
        };
        assert_eq!(selector("tap svc/web").unwrap(), "service/shop/web");
        assert_eq!(selector("tap deploy/web -n b").unwrap(), "workload/b/web");
        assert!(
            selector("tap deploy/web")
                .unwrap_err()
                .contains("namespaces a, b;")
        );
    }

    #[test]
    fn a_request_filter_is_encoded_and_excludes_connections() {
        let filtered = queries("--path /a&b=c --status 5xx").unwrap();
        assert_eq!(
            filtered.gateways,
            "/debug/requests?follow=true&max_rps=5&path=%2Fa%26b%3Dc&status=5xx&headers=true"
        );
        assert_eq!(filtered.ztunnels, None);
        let connections = queries("ns/a --only connections").unwrap();
        assert!(connections.gateways.ends_with("&connections=only"));
        assert_eq!(
            connections.ztunnels.unwrap(),
            "/debug/connections?resource=namespace%2Fa&follow=true&max_rps=5"
        );
    }

    #[test]
    fn errors_name_the_argument_and_the_cause() {
        for (arguments, expected) in [
            ("secret/shop/web", "expected ns/NAME"),
            ("pod/", "a name may only"),
            ("--status often", "404 or 5xx"),
            ("--status 6xx", "404 or 5xx"),
            ("--duration 0s", "30s or 5m"),
            (
                "svc/web --to ns/a",
                "svc/web: a service cannot be the client",
            ),
            (
                "--only connections --method GET",
                "--method: it selects requests",
            ),
        ] {
            let error = queries(arguments).unwrap_err();
            assert!(error.contains(expected), "{arguments}: {error}");
        }
    }
}
