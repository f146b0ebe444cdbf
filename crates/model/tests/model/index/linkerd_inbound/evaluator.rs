// SPDX-License-Identifier: Apache-2.0
//! Linkerd's inbound rules, evaluated directly on valid manifests. It shares no code with the translation.

use ipnet::IpNet;
use serde_json::Value;

use super::{Client, Outcome, Request, SUFFIX};

const CLUSTER_NETWORKS: [&str; 5] = [
    "10.0.0.0/8",
    "100.64.0.0/10",
    "172.16.0.0/12",
    "192.168.0.0/16",
    "fd00::/8",
];

pub(super) struct Cluster<'a> {
    pub objects: &'a [Value],
    pub default_policy: &'a str,
}

fn items(value: &Value) -> &[Value] {
    value.as_array().map_or(&[], Vec::as_slice)
}

fn text(value: &Value) -> &str {
    value.as_str().unwrap_or_default()
}

fn name(object: &Value) -> &str {
    text(&object["metadata"]["name"])
}

fn age(object: &Value) -> &str {
    text(&object["metadata"]["creationTimestamp"])
}

fn group(object: &Value) -> &str {
    text(&object["apiVersion"])
        .split('/')
        .next()
        .unwrap_or_default()
}

fn selects(selector: &Value, object: &Value) -> bool {
    let labels = &object["metadata"]["labels"];
    let mut required = selector["matchLabels"].as_object().into_iter().flatten();
    required.all(|(key, value)| labels[key] == *value)
        && items(&selector["matchExpressions"])
            .iter()
            .all(|expression| {
                let value = &labels[text(&expression["key"])];
                match text(&expression["operator"]) {
                    "In" => items(&expression["values"]).contains(value),
                    "NotIn" => !items(&expression["values"]).contains(value),
                    "Exists" => !value.is_null(),
                    _ => value.is_null(),
                }
            })
}

impl Client {
    fn is_in(self, cidr: &str) -> bool {
        cidr.parse::<IpNet>()
            .map_or_else(|_| cidr == self.1.to_string(), |net| net.contains(&self.1))
    }

    fn is_in_cluster(self) -> bool {
        CLUSTER_NETWORKS.iter().any(|cidr| self.is_in(cidr))
    }

    fn is_in_any(self, networks: &Value) -> bool {
        items(networks).iter().any(|network| {
            self.is_in(text(&network["cidr"]))
                && !items(&network["except"])
                    .iter()
                    .any(|except| self.is_in(text(except)))
        })
    }

    fn is_named_in(self, identities: &Value) -> bool {
        let own = self
            .0
            .map(|(namespace, account)| format!("{account}.{namespace}.{SUFFIX}"));
        let matches = |own: &str, pattern: &str| {
            pattern
                .strip_prefix('*')
                .map_or(pattern == own, |suffix| own.ends_with(suffix))
        };
        own.is_some_and(|own| {
            items(identities)
                .iter()
                .any(|pattern| matches(&own, text(pattern)))
        })
    }

    /// `reference` is a Namespace or a service account, in an object of `namespace`.
    fn is(self, reference: &Value, namespace: &str) -> bool {
        let (name, namespace) = (
            text(&reference["name"]),
            reference["namespace"].as_str().unwrap_or(namespace),
        );
        self.0.is_some_and(|own| {
            if reference["kind"] == "Namespace" {
                own.0 == name
            } else {
                own == (namespace, name)
            }
        })
    }

    fn by_default(self, policy: &str) -> Outcome {
        let is_allowed = match policy {
            "audit" => return Outcome::Audited,
            "deny" => false,
            _ => {
                (policy.starts_with("all-") || self.is_in_cluster())
                    && (policy.ends_with("-unauthenticated") || self.0.is_some())
            }
        };
        if is_allowed {
            Outcome::Allowed
        } else {
            Outcome::Denied
        }
    }
}

impl Cluster<'_> {
    fn all(&self, kind: &str, namespace: &str) -> impl Iterator<Item = &Value> {
        let objects = self.objects.iter();
        objects.filter(move |object| {
            object["kind"] == kind && object["metadata"]["namespace"] == namespace
        })
    }

    pub(super) fn server(&self, pod: &Value, port: u16) -> Option<&Value> {
        let declared = items(&pod["spec"]["containers"])
            .iter()
            .flat_map(|container| items(&container["ports"]));
        let names: Vec<_> = declared
            .filter(|own| own["containerPort"] == port && own["protocol"] != "UDP")
            .map(|own| &own["name"])
            .collect();
        let servers = self.all("Server", "shop").filter(|server| {
            let spec = &server["spec"];
            spec["podSelector"].is_object()
                && selects(&spec["podSelector"], pod)
                && (spec["port"] == port || names.contains(&&spec["port"]))
        });
        servers.min_by_key(|server| (age(server), name(server)))
    }

    /// The routes that the Server's proxy uses, in the order in which they win a tie.
    fn routes(&self, server: &Value) -> Vec<&Value> {
        let attached = |kind| {
            let is_child = |route: &&Value| {
                items(&route["spec"]["parentRefs"])
                    .iter()
                    .any(|parent| parent["name"] == name(server))
            };
            self.all(kind, "shop").filter(is_child).collect::<Vec<_>>()
        };
        let mut routes = match text(&server["spec"]["proxyProtocol"]) {
            "gRPC" => attached("GRPCRoute"),
            "opaque" | "TLS" => Vec::new(),
            _ if attached("GRPCRoute").is_empty() => attached("HTTPRoute"),
            _ => Vec::new(),
        };
        routes.sort_by_key(|route| (age(route), group(route), name(route)));
        routes
    }

    /// Whether an AuthorizationPolicy of `target` admits the client.
    fn admits(&self, target: &Value, client: Client) -> bool {
        self.all("AuthorizationPolicy", "shop").any(|policy| {
            let own = &policy["spec"]["targetRef"];
            let applies = own["kind"] == "Namespace" && target["kind"] == "Server"
                || own["kind"] == target["kind"]
                    && own["group"] == group(target)
                    && own["name"] == name(target);
            applies
                && items(&policy["spec"]["requiredAuthenticationRefs"])
                    .iter()
                    .all(|required| self.passes(required, client))
        })
    }

    fn passes(&self, required: &Value, client: Client) -> bool {
        let (kind, namespace) = (
            text(&required["kind"]),
            required["namespace"].as_str().unwrap_or("shop"),
        );
        if kind == "ServiceAccount" {
            return client.is(required, "shop");
        }
        self.all(kind, namespace)
            .filter(|found| required["name"] == name(found))
            .any(|found| {
                let spec = &found["spec"];
                client.is_in_any(&spec["networks"])
                    || client.is_named_in(&spec["identities"])
                    || items(&spec["identityRefs"])
                        .iter()
                        .any(|reference| client.is(reference, namespace))
            })
    }

    fn at_server(&self, server: &Value, client: Client) -> Outcome {
        let by_server_authorization =
            self.all("ServerAuthorization", "shop")
                .any(|authorization| {
                    let (target, spec) = (
                        &authorization["spec"]["server"],
                        &authorization["spec"]["client"],
                    );
                    let tls = &spec["meshTLS"];
                    target["name"].as_str().map_or_else(
                        || selects(&target["selector"], server),
                        |only| only == name(server),
                    ) && (client.is_in_any(&spec["networks"])
                        || spec["networks"].is_null() && client.is_in_cluster())
                        && (spec["unauthenticated"] == true
                            || tls["unauthenticatedTLS"] == true && client.0.is_some()
                            || client.is_named_in(&tls["identities"])
                            || items(&tls["serviceAccounts"])
                                .iter()
                                .any(|account| client.is(account, "shop")))
                });
        match by_server_authorization || self.admits(server, client) {
            true => Outcome::Allowed,
            false => client.by_default(server["spec"]["accessPolicy"].as_str().unwrap_or("deny")),
        }
    }

    /// The outcome of a request. Without one, that of a connection whose content is unknown.
    pub(super) fn decide(
        &self,
        pod: &Value,
        port: u16,
        client: Client,
        request: Option<Request>,
    ) -> Outcome {
        let Some(server) = self.server(pod, port) else {
            let namespace = self
                .objects
                .iter()
                .find(|object| object["kind"] == "Namespace");
            let annotation = |key: &str| {
                let mut owners = [pod].into_iter().chain(namespace);
                owners.find_map(|owner| {
                    owner["metadata"]["annotations"][format!("config.linkerd.io/{key}")].as_str()
                })
            };
            let policy = annotation("default-inbound-policy").unwrap_or(self.default_policy);
            let requires_identity =
                annotation("proxy-require-identity-inbound-ports").is_some_and(|range| {
                    let bounds: Vec<u16> = range.split('-').flat_map(str::parse).collect();
                    (bounds[0]..=bounds[bounds.len() - 1]).contains(&port)
                });
            return match requires_identity {
                true => client.by_default(&policy.replace("unauthenticated", "authenticated")),
                false => client.by_default(policy),
            };
        };
        let routes = self.routes(server);
        if routes.is_empty() {
            return self.at_server(server, client);
        }
        let Some(request) = request else {
            return Outcome::Denied;
        };
        let mut best = None;
        for route in routes {
            let rank = rank(route, request);
            if rank > best.map(|(rank, _)| rank) {
                best = rank.zip(Some(route));
            }
        }
        match best {
            None => Outcome::NoRoute,
            Some((_, route)) if self.admits(route, client) => Outcome::Allowed,
            Some(_) => self.at_server(server, client),
        }
    }
}

/// How well a route matches: by host, then path or gRPC service, gRPC method, headers and method.
fn rank(route: &Value, request: Request) -> Option<[usize; 5]> {
    let host = request.host.split(':').next()?;
    let hosts = items(&route["spec"]["hostnames"]).iter().map(text);
    let hosts = hosts.map(|own| match own.strip_prefix('*') {
        Some(suffix) => host.ends_with(suffix).then_some(suffix.len()),
        None => (own == host).then_some(1000),
    });
    let host = hosts.max().unwrap_or(Some(0))?;
    let matches = items(&route["spec"]["rules"])
        .iter()
        .flat_map(|rule| items(&rule["matches"]));
    let rank = |entry: &Value| {
        let headers = items(&entry["headers"]);
        headers
            .iter()
            .all(|header| header["value"].as_str() == request.header)
            .then_some(())?;
        if route["kind"] == "GRPCRoute" {
            let (service, method) = request.path[1..]
                .split_once('/')
                .filter(|_| request.method == "POST")?;
            let length = |key: &str, part: &str| {
                entry["method"][key]
                    .as_str()
                    .map_or(Some(0), |own| (own == part).then_some(own.len()))
            };
            return Some([
                host,
                length("service", service)?,
                length("method", method)?,
                headers.len(),
                0,
            ]);
        }
        let method = entry["method"]
            .as_str()
            .map_or(Some(0), |own| (own == request.method).then_some(1))?;
        let (path, own) = (request.path, entry["path"]["value"].as_str().unwrap_or("/"));
        let length = match text(&entry["path"]["type"]) {
            "Exact" => (own == path).then_some(own.len())?,
            // The generated expressions are a literal followed by `.*`.
            "RegularExpression" => path
                .starts_with(own.trim_end_matches(".*"))
                .then_some(path.len())?,
            _ => (own == "/" || format!("{path}/").starts_with(&format!("{own}/")))
                .then_some(own.len())?,
        };
        Some([host, length, 0, headers.len(), method])
    };
    matches.filter_map(rank).max()
}
