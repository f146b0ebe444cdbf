// SPDX-License-Identifier: Apache-2.0
//! Reads the source, the destination and the request, and writes the names as ztunnel takes them.

use std::cell::LazyCell;
use std::net::IpAddr;

use admin_api::explain::{ASSUMED_ADDRESS, Payload, Protocol};
use clap::Args;
use http::uri::PathAndQuery;
use http::{HeaderName, HeaderValue, Method};

use super::{INPUT, Question};
use crate::client::admin::Error;
use crate::client::proxies::Proxies;
use crate::names::Names;
use crate::traffic::{Kind, Resource};

#[derive(Debug, Args)]
pub(crate) struct RequestArgs {
    /// Method of the request
    #[arg(short = 'X', long, default_value = "GET")]
    pub(crate) method: String,
    /// Path of the request, with the query
    #[arg(long, default_value = "/")]
    pub(crate) path: String,
    /// A request header, "name: value"; may be repeated
    #[arg(short = 'H', long, value_name = "NAME: VALUE")]
    pub(crate) header: Vec<String>,
}

impl Default for RequestArgs {
    fn default() -> Self {
        Self {
            method: "GET".to_owned(),
            path: "/".to_owned(),
            header: Vec::new(),
        }
    }
}

pub(super) struct Ends {
    pub(super) source: Source,
    /// A host name, an address, or NAMESPACE/POD.
    pub(super) host: String,
    pub(super) port: Option<u16>,
    /// Whether the destination is given as an object, which an ingress gateway has no route for.
    pub(super) is_object: bool,
    pub(super) payload: Payload,
}

pub(super) enum Source {
    /// A name, or an address that may also be outside.
    Workload(String),
    Outside(IpAddr),
}

impl Ends {
    pub(super) fn read(
        Question {
            source,
            destination,
            options,
        }: &Question,
        proxies: &Proxies,
    ) -> Result<Self, Error> {
        let mut target = Target::parse(destination).map_err(|cause| {
            Error::new(INPUT, format_args!("destination {destination:?}: {cause}"))
        })?;
        let names = LazyCell::new(|| Names::read(proxies));
        let namespace_of = |kind, name: &str| match (&options.namespace, kind) {
            (Some(namespace), _) => Ok(Some(namespace.clone())),
            (None, Kind::Workload) => Ok(names
                .namespace_of(kind, name)?
                .or(names.namespace_of(Kind::Pod, name)?)),
            (None, _) => names.namespace_of(kind, name),
        };

        let source = match &**source {
            "outside" => Source::Outside(ASSUMED_ADDRESS),
            _ if source.parse::<IpAddr>().is_ok() => Source::Workload(source.clone()),
            _ => Source::Workload(qualified(source, namespace_of)?),
        };
        let is_object = target.host.contains('/');
        if is_object {
            target.host = qualified(&target.host, namespace_of)?;
        }

        let mut payload = target
            .payload(&options.request)
            .map_err(|cause| Error::new(INPUT, cause))?;
        // The released meaning of --waypoint is to evaluate a request.
        payload.protocol = payload
            .protocol
            .or((!options.addresses.waypoint.is_empty()).then_some(Protocol::Http));
        Ok(Self {
            source,
            host: target.host,
            port: target.port,
            is_object,
            payload,
        })
    }

    /// The error for a destination that ztunnel does not know, with a ServiceEntry or a similar name if there is one.
    pub(super) fn unknown_destination(&self, message: &str, proxies: &Proxies) -> Error {
        let name = match (&self.source, &self.host.split('.').collect::<Vec<_>>()[..]) {
            _ if self.host.contains('/') => self.host.clone(),
            (Source::Workload(source), [name]) => format!(
                "svc/{}/{name}",
                source.split('/').next().unwrap_or_default()
            ),
            (_, [name, namespace] | [name, namespace, "svc", ..]) => {
                format!("svc/{namespace}/{name}")
            }
            _ => String::new(),
        };
        let entry = proxies
            .uses_cluster()
            .then(|| super::excerpts::entry_for(&self.host, &proxies.ztunnels));
        let hint = entry.flatten().or_else(|| similar_name(&name, proxies));
        Error::new(INPUT, format_args!("{message}{}", hint.unwrap_or_default()))
    }
}

pub(super) fn unknown_source(source: &str, message: &str, proxies: &Proxies) -> Error {
    let hint = similar_name(source, proxies);
    Error::new(INPUT, format_args!("{message}{}", hint.unwrap_or_default()))
}

/// The end of an error.
fn similar_name(name: &str, proxies: &Proxies) -> Option<String> {
    let error = Names::read(proxies).check(&name.parse().ok()?).err()?;
    Some(error.cause[error.cause.find("; did you mean")?..].to_owned())
}

/// Text that names no object of the mesh is kept: it may be a UID, or NAMESPACE/POD in a namespace with the name of a kind.
fn qualified(
    text: &str,
    namespace_of: impl Fn(Kind, &str) -> Result<Option<String>, Error>,
) -> Result<String, Error> {
    let Ok(Resource {
        kind,
        namespace,
        name,
    }) = text.parse()
    else {
        return Ok(text.to_owned());
    };
    let namespace = namespace.map_or_else(|| namespace_of(kind, &name), |given| Ok(Some(given)));
    let Some(namespace) = namespace.map_err(|error| Error::new(INPUT, error))? else {
        return Ok(text.to_owned());
    };

    let has_kind = text
        .rsplit('/')
        .skip(1)
        .any(|part| Kind::parse(part).is_some());
    Ok(match kind {
        Kind::Namespace => text.to_owned(),
        Kind::Service => format!("{name}.{namespace}"),
        Kind::Workload if has_kind => format!("{namespace}/deploy/{name}"),
        Kind::Workload | Kind::Pod => format!("{namespace}/{name}"),
    })
}

/// The parts of a destination.
#[derive(Debug, PartialEq)]
struct Target {
    protocol: Option<Protocol>,
    host: String,
    port: Option<u16>,
    /// Of a URL.
    path: Option<String>,
}

impl Target {
    fn parse(text: &str) -> Result<Self, &'static str> {
        if let Some((scheme, rest)) = text.split_once("://") {
            let protocol = protocol(scheme)?;
            let rest = rest.split('#').next().unwrap_or_default();
            let (authority, path) = rest.split_at(rest.find(['/', '?']).unwrap_or(rest.len()));
            let (host, port) = split_port(authority)?;
            let path =
                (!path.is_empty()).then(|| format!("/{}", path.strip_prefix('/').unwrap_or(path)));
            return Ok(Self {
                protocol: Some(protocol),
                host,
                port: port.or(default_port(protocol)),
                path,
            });
        }

        // Without a port before it, the last part is the name of an object.
        let (authority, protocol) =
            match text.rsplit_once('/').filter(|(rest, _)| rest.contains(':')) {
                Some((authority, suffix)) => (authority, Some(protocol(suffix)?)),
                None => (text, None),
            };
        let (host, port) = split_port(authority)?;
        Ok(Self {
            protocol,
            host,
            port,
            path: None,
        })
    }

    fn payload(
        &self,
        RequestArgs {
            method,
            path,
            header,
        }: &RequestArgs,
    ) -> Result<Payload, String> {
        if self.path.is_some() && path != "/" {
            return Err("path: the URL has one too".to_owned());
        }
        let path = self.path.as_ref().unwrap_or(path);
        if !path.starts_with('/') || path.parse::<PathAndQuery>().is_err() {
            return Err(format!(
                "path {path:?}: must start with /, and be percent-encoded"
            ));
        }
        method
            .parse::<Method>()
            .map_err(|_| "method: must be an HTTP method, such as GET")?;
        let headers = header.iter().map(|line| {
            let (name, value) = line.split_once(':')?;
            HeaderValue::from_bytes(value.trim().as_bytes()).ok()?;
            Some((
                name.trim().parse::<HeaderName>().ok()?.to_string(),
                value.trim().to_owned(),
            ))
        });

        let is_request = method != "GET" || path != "/" || !header.is_empty();
        let mut payload = Payload {
            protocol: self.protocol.or(is_request.then_some(Protocol::Http)),
            method: method.clone(),
            path: path.clone(),
            headers: headers
                .collect::<Option<_>>()
                .ok_or("header: must be NAME: VALUE")?,
        };
        // A client calls a pod by its address, which is not known yet.
        if payload.authority().is_empty() && !self.host.contains('/') {
            payload.headers.push(("host".to_owned(), self.authority()));
        }
        Ok(payload)
    }

    /// The `Host` that a client sends.
    fn authority(&self) -> String {
        let host = if self.host.contains(':') {
            format!("[{}]", self.host)
        } else {
            self.host.clone()
        };
        match self
            .port
            .filter(|port| Some(*port) != default_port(self.protocol.unwrap_or(Protocol::Http)))
        {
            Some(port) => format!("{host}:{port}"),
            None => host,
        }
    }
}

fn protocol(name: &str) -> Result<Protocol, &'static str> {
    match &*name.to_ascii_lowercase() {
        "http" => Ok(Protocol::Http),
        "https" => Ok(Protocol::Https),
        "tcp" => Ok(Protocol::Tcp),
        "udp" => Ok(Protocol::Udp),
        _ => Err("the protocol must be http, https, tcp or udp; for a path, write a URL"),
    }
}

fn default_port(protocol: Protocol) -> Option<u16> {
    match protocol {
        Protocol::Http => Some(80),
        Protocol::Https => Some(443),
        Protocol::Tcp | Protocol::Udp => None,
    }
}

/// Parses HOST:PORT, \[IPv6\]:PORT or a bare host.
fn split_port(text: &str) -> Result<(String, Option<u16>), &'static str> {
    let has_port = !text.ends_with(']') && text.parse::<IpAddr>().is_err();
    let (host, port) = match text.rsplit_once(':').filter(|_| has_port) {
        Some((host, port)) => (
            host,
            Some(
                port.parse()
                    .map_err(|_| "the port must be a number up to 65535")?,
            ),
        ),
        None => (text, None),
    };
    match host.trim_matches(['[', ']']) {
        "" => Err("it has no host"),
        host => Ok((host.to_owned(), port)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_destination_may_have_a_port_a_protocol_and_a_path() {
        for (text, protocol, host, port, path) in [
            ("db", None, "db", None, None),
            ("shop/udp", None, "shop/udp", None, None),
            (
                "svc/shop/db:53/udp",
                Some(Protocol::Udp),
                "svc/shop/db",
                Some(53),
                None,
            ),
            ("fd00::1", None, "fd00::1", None, None),
            ("[fd00::1]:80", None, "fd00::1", Some(80), None),
            (
                "https://a.example?b#c",
                Some(Protocol::Https),
                "a.example",
                Some(443),
                Some("/?b"),
            ),
            (
                "http://[fd00::1]//a",
                Some(Protocol::Http),
                "fd00::1",
                Some(80),
                Some("//a"),
            ),
        ] {
            assert_eq!(
                Target::parse(text),
                Ok(Target {
                    protocol,
                    host: host.to_owned(),
                    port,
                    path: path.map(str::to_owned)
                }),
                "{text}"
            );
        }
    }

    #[test]
    fn the_host_header_has_no_default_port() {
        for (text, expected) in [
            ("web:80", "web"),
            ("https://web", "web"),
            ("https://web:80", "web:80"),
            ("[fd00::1]:81", "[fd00::1]:81"),
        ] {
            assert_eq!(
                Target::parse(text)
                    .unwrap()
                    .payload(&RequestArgs::default())
                    .unwrap()
                    .authority(),
                expected
            );
        }
    }

    #[test]
    fn an_invalid_part_of_the_request_is_named() {
        let valid = RequestArgs::default;
        for (request, field) in [
            (
                RequestArgs {
                    method: "GET /".to_owned(),
                    ..valid()
                },
                "method",
            ),
            (
                RequestArgs {
                    path: "a".to_owned(),
                    ..valid()
                },
                "path",
            ),
            (
                RequestArgs {
                    header: vec!["a b: c".to_owned()],
                    ..valid()
                },
                "header",
            ),
        ] {
            assert!(
                Target::parse("web")
                    .unwrap()
                    .payload(&request)
                    .unwrap_err()
                    .starts_with(field),
                "{field}"
            );
        }
    }

    #[test]
    fn the_names_of_other_commands_become_those_of_ztunnel() {
        for (text, expected) in [
            ("web", "shop/web"),
            ("sts/db", "shop/deploy/db"),
            ("pod/a/b", "a/b"),
            ("a/deploy/b", "a/deploy/b"),
            ("svc/db", "db.shop"),
            ("c//Pod/a/b", "c//Pod/a/b"),
        ] {
            assert_eq!(
                qualified(text, |_, _| Ok(Some("shop".to_owned()))).unwrap(),
                expected
            );
        }
    }
}
