// SPDX-License-Identifier: Apache-2.0
//! The arguments that `tap` and `top` share, and the queries that they become. The proxies do the filtering.

use std::collections::BTreeSet;
use std::time::Duration;

use admin_api::mesh::Mesh;
use clap::{Args, ValueEnum};

use crate::client::admin::Error;
use crate::client::kubectl::name;
use crate::client::proxies::{Proxies, ProxyKind};
use crate::client::ztunnels::CONFIG_DUMP;
use crate::traffic::{Kind, Resource};

#[derive(Debug, Args)]
pub(crate) struct Selection {
    /// Only traffic from or to ns/NAME, deploy/NAME, pod/NAME or svc/NAME. Default: the namespace if one is given, else the whole mesh
    resource: Option<Resource>,
    /// The namespace of the resources; KIND/NAMESPACE/NAME overrides it. Default: the one that has the name
    #[arg(short, long, value_parser = name)]
    pub(super) namespace: Option<String>,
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

/// The admin paths of the streams; `None` for a kind that is not selected.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Queries {
    pub(super) requests: Option<String>,
    pub(super) connections: Option<String>,
    /// The selected peers, for the user.
    pub(super) description: String,
    /// The same as `namespace/NAME` or `KIND/NAMESPACE/NAME`.
    pub(super) selectors: Vec<String>,
}

impl Selection {
    /// The resources whose namespace no argument gives.
    fn unqualified(&mut self) -> impl Iterator<Item = &mut Resource> {
        let has_default = self.namespace.is_some();
        let resources = [&mut self.resource, &mut self.from, &mut self.to]
            .into_iter()
            .flatten();
        resources.filter(move |resource| {
            !has_default && resource.kind != Kind::Namespace && resource.namespace.is_none()
        })
    }

    /// Looks for names without a namespace in all namespaces, if a ztunnel can be read.
    ///
    /// # Errors
    /// No proxy is found, or several namespaces have such a name.
    pub(super) fn find_namespaces(&mut self) -> Result<(), Error> {
        if self.unqualified().next().is_none() {
            return Ok(());
        }
        let proxies = self.proxies.discover(None)?.proxies;
        let mut ztunnels = proxies
            .iter()
            .filter(|proxy| proxy.kind == ProxyKind::Ztunnel);
        let dump = ztunnels.find_map(|proxy| proxy.admin().json(CONFIG_DUMP).ok());
        self.qualify(&dump.unwrap_or_default())
    }

    fn qualify(&mut self, mesh: &Mesh) -> Result<(), Error> {
        for resource in self.unqualified() {
            let name = &resource.name;
            let workloads = mesh.workloads.iter();
            let mut namespaces: BTreeSet<String> = match resource.kind {
                Kind::Service => mesh
                    .services
                    .iter()
                    .filter(|service| service.name == *name)
                    .map(|service| service.namespace.clone())
                    .collect(),
                Kind::Pod => workloads
                    .filter(|pod| pod.name == *name)
                    .map(|pod| pod.namespace.clone())
                    .collect(),
                Kind::Workload | Kind::Namespace => workloads
                    .filter(|pod| pod.workload_name == *name)
                    .map(|pod| pod.namespace.clone())
                    .collect(),
            };

            if namespaces.len() > 1 {
                let namespaces = Vec::from_iter(namespaces).join(", ");
                return Err(Error {
                    target: format!("{}/{}", resource.kind.as_str(), resource.name),
                    cause: format!(
                        "it is in the namespaces {namespaces}; choose one with --namespace"
                    ),
                });
            }
            resource.namespace = namespaces.pop_first();
        }
        Ok(())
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
        let selectors = common.iter().map(|(_, name)| name.clone()).collect();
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
        let query = |kind, path: &str, own: &[(&str, String)]| {
            let mut query = form_urlencoded::Serializer::new(String::new());
            let query = query.extend_pairs(common.iter().chain(own)).finish();
            let is_selected = only.is_none_or(|only| only == kind);
            is_selected.then(|| format!("{path}?{query}"))
        };
        Ok(Queries {
            requests: query(TrafficKind::Requests, "/debug/requests", &of_requests),
            connections: query(TrafficKind::Connections, "/debug/connections", &[]),
            description,
            selectors,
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
        if let (None, Some(namespace)) = (&self.resource, &self.namespace) {
            selectors.insert(0, ("resource", format!("namespace/{namespace}")));
        }
        Ok(selectors)
    }

    fn default_namespace(&self) -> Result<String, Error> {
        match (&self.namespace, &self.resource) {
            (Some(namespace), _) => Ok(namespace.clone()),
            (None, Some(resource)) if resource.kind == Kind::Namespace => Ok(resource.name.clone()),
            _ if self.proxies.uses_cluster() => self.proxies.ztunnels.cluster.namespace(),
            _ => Ok("default".to_owned()),
        }
    }
}

fn status(text: &str) -> Result<String, String> {
    match text.as_bytes() {
        [b'0'] | [b'1'..=b'9', b'0'..=b'9', b'0'..=b'9'] | [b'1'..=b'9', b'x', b'x'] => {
            Ok(text.to_owned())
        }
        _ => Err("expected a status such as 404 or 5xx".to_owned()),
    }
}

fn duration(text: &str) -> Result<Duration, String> {
    let (number, unit) = text.split_at(text.find(char::is_alphabetic).unwrap_or(text.len()));
    let unit = match unit {
        "ms" => Some(Duration::from_millis(1)),
        "" | "s" => Some(Duration::from_secs(1)),
        "m" => Some(Duration::from_secs(60)),
        "h" => Some(Duration::from_secs(3600)),
        _ => None,
    };
    let number = number.parse::<u32>().ok().filter(|number| *number > 0);
    let duration = unit.zip(number).map(|(unit, number)| unit * number);
    duration.ok_or_else(|| "expected a time such as 30s or 5m".to_owned())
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
        let dump = crate::json::typed(dump);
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
            filtered.requests.unwrap(),
            "/debug/requests?follow=true&max_rps=5&path=%2Fa%26b%3Dc&status=5xx&headers=true"
        );
        assert_eq!(filtered.connections, None);
        let connections = queries("ns/a --only connections").unwrap();
        assert_eq!(connections.requests, None);
        assert_eq!(
            connections.connections.unwrap(),
            "/debug/connections?resource=namespace%2Fa&follow=true&max_rps=5"
        );
    }

    #[test]
    fn errors_name_the_argument_and_the_cause() {
        for (arguments, expected) in [
            ("secret/shop/web", "expected ns/NAME"),
            ("pod/", "a name may only"),
            ("--status often", "404 or 5xx"),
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
