// SPDX-License-Identifier: Apache-2.0
//! The Kubernetes list and watch protocol: builds request URLs and parses responses. No I/O.
//!
//! ```text
//! GET /api/v1/pods?watch=1&sendInitialEvents=true…   ADDED … ADDED, BOOKMARK (end of the list), then changes
//! GET /api/v1/pods?watch=1&resourceVersion=7…        changes since resource version 7
//! GET /api/v1/pods?limit=250&continue=…              one page, for servers without streaming lists
//! ```

use std::borrow::Cow;

use serde::Deserialize;
use serde_json::value::RawValue;

use crate::client::{ApiStatus, RequestError};
use kinds::{Kind, ObjectKey};

/// The server ends each watch after this time, so that clients rebalance across API servers.
const WATCH_TIMEOUT_SECONDS: u64 = 300;
/// Annotation on the bookmark that ends the initial events.
const INITIAL_EVENTS_END: &str = "k8s.io/initial-events-end";

/// Selects the objects of one kind to watch, and whether to fetch them in full.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct WatchSpec {
    pub(crate) kind: Kind,
    pub(crate) namespace: Option<String>,
    pub(crate) fields: Option<String>,
    pub(crate) labels: Option<String>,
    pub(crate) projection: Projection,
}

/// The parts of an object to request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Projection {
    Full,
    Metadata,
}

impl WatchSpec {
    /// All objects of a kind.
    pub fn all(kind: Kind) -> Self {
        Self {
            kind,
            namespace: None,
            fields: None,
            labels: None,
            projection: Projection::Full,
        }
    }

    /// All objects of a kind, metadata only: spec and status stay empty.
    pub fn metadata(kind: Kind) -> Self {
        Self {
            projection: Projection::Metadata,
            ..Self::all(kind)
        }
    }

    /// Restricts the watch to one namespace, which needs no cluster-wide permission.
    pub fn in_namespace(self, namespace: impl Into<String>) -> Self {
        Self {
            namespace: Some(namespace.into()),
            ..self
        }
    }

    /// Sets a field selector, such as `spec.nodeName=a`.
    pub fn with_fields(self, fields: impl Into<String>) -> Self {
        Self {
            fields: Some(fields.into()),
            ..self
        }
    }

    /// Sets a label selector, such as `app=web`. An object that stops matching counts as deleted.
    pub fn with_labels(self, labels: impl Into<String>) -> Self {
        Self {
            labels: Some(labels.into()),
            ..self
        }
    }

    /// The URL path of an object, in the kind's preferred API version.
    pub fn path_of(&self, key: &ObjectKey) -> String {
        self.object_path(self.kind.versions()[0], key)
    }
}

/// Where a watch begins.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum WatchStart<'a> {
    /// With an event for each existing object (streaming list).
    InitialEvents,
    /// After this resource version.
    Version(&'a str),
}

impl WatchSpec {
    /// The URL path of the collection in the given API version.
    pub(crate) fn path(&self, version: &str) -> String {
        let (group, plural) = (group_path(self.kind, version), self.kind.plural());
        match &self.namespace {
            Some(namespace) => format!("{group}/namespaces/{}/{plural}", percent_encode(namespace)),
            None => format!("{group}/{plural}"),
        }
    }

    /// The URL path of one object in the given API version. Its name and namespace must be valid.
    pub(crate) fn object_path(&self, version: &str, object: &ObjectKey) -> String {
        let group = group_path(self.kind, version);
        let (plural, name) = (self.kind.plural(), percent_encode(&object.name));
        match &object.namespace {
            Some(namespace) => format!(
                "{group}/namespaces/{}/{plural}/{name}",
                percent_encode(namespace)
            ),
            None => format!("{group}/{plural}/{name}"),
        }
    }

    pub(crate) fn accept(&self) -> &'static str {
        match self.projection {
            Projection::Full => "application/json",
            Projection::Metadata => ACCEPT_METADATA,
        }
    }

    pub(crate) fn list_accept(&self) -> &'static str {
        match self.projection {
            Projection::Full => "application/json",
            Projection::Metadata => {
                "application/json;as=PartialObjectMetadataList;g=meta.k8s.io;v=v1,application/json"
            }
        }
    }

    pub(crate) fn watch_url(&self, version: &str, start: WatchStart<'_>) -> String {
        let path = self.path(version);
        let start = match start {
            WatchStart::InitialEvents => {
                "&sendInitialEvents=true&resourceVersionMatch=NotOlderThan".to_owned()
            }
            WatchStart::Version(version) => format!("&resourceVersion={}", percent_encode(version)),
        };
        let fields = self.selector();
        format!(
            "{path}?watch=1&allowWatchBookmarks=true&timeoutSeconds={WATCH_TIMEOUT_SECONDS}{start}{fields}"
        )
    }

    pub(crate) fn list_url(&self, version: &str, limit: usize, next: Option<&str>) -> String {
        let path = self.path(version);
        let next = next.map_or_else(String::new, |next| {
            format!("&continue={}", percent_encode(next))
        });
        format!("{path}?limit={limit}{next}{}", self.selector())
    }

    fn selector(&self) -> String {
        let part = |name: &str, selector: Option<&str>| {
            selector.map_or_else(String::new, |selector| {
                format!("&{name}={}", percent_encode(selector))
            })
        };
        part("fieldSelector", self.fields.as_deref())
            + &part("labelSelector", self.labels.as_deref())
    }
}

/// `Accept` header for the metadata of one object.
pub(crate) const ACCEPT_METADATA: &str =
    "application/json;as=PartialObjectMetadata;g=meta.k8s.io;v=v1,application/json";

/// The URL path of the kind's API group and version.
pub(crate) fn group_path(kind: Kind, version: &str) -> String {
    match kind.group() {
        "" => format!("/api/{version}"),
        group => format!("/apis/{group}/{version}"),
    }
}

/// The URL path of the kind's CRD; None for built-in kinds.
pub(crate) fn crd_path(kind: Kind) -> Option<String> {
    let built_in = matches!(
        kind.group(),
        "" | "apps" | "autoscaling" | "discovery.k8s.io" | "networking.k8s.io" | "policy"
    );
    (!built_in).then(|| {
        format!(
            "/apis/apiextensions.k8s.io/v1/customresourcedefinitions/{}.{}",
            kind.plural(),
            kind.group()
        )
    })
}

fn percent_encode(text: &str) -> String {
    let mut encoded = String::with_capacity(text.len());
    for byte in text.bytes() {
        match byte {
            b'a'..=b'z' | b'A'..=b'Z' | b'0'..=b'9' | b'-' | b'.' | b'_' | b'~' => {
                encoded.push(char::from(byte));
            }
            _ => encoded.push_str(&format!("%{byte:02X}")),
        }
    }
    encoded
}

/// One event of a watch stream.
#[derive(Debug)]
pub(crate) enum WatchEvent<'a> {
    /// An added or modified object.
    Applied {
        json: &'a str,
        version: String,
    },
    Deleted {
        json: &'a str,
        version: String,
    },
    /// The watch is up to date as of this resource version.
    Bookmark {
        version: String,
        /// Whether this bookmark ends the initial events.
        complete: bool,
    },
    /// An error that ends the watch.
    Error(RequestError),
    /// An event type that a newer server may send.
    Unknown(String),
}

#[derive(Deserialize)]
struct RawWatchEvent<'a> {
    #[serde(rename = "type", borrow)]
    kind: Cow<'a, str>,
    #[serde(borrow)]
    object: &'a RawValue,
}

/// The fields of an object that the protocol needs; the rest may be malformed.
#[derive(Default, Deserialize)]
struct Envelope {
    #[serde(default)]
    metadata: Metadata,
}

#[derive(Default, Deserialize)]
#[serde(rename_all = "camelCase", default)]
struct Metadata {
    resource_version: String,
    #[serde(rename = "continue")]
    next: Option<String>,
    annotations: Option<serde_json::Map<String, serde_json::Value>>,
}

/// Parses one line of a watch stream.
///
/// # Errors
/// The line is not a watch event.
pub(crate) fn parse_event(text: &str) -> Result<WatchEvent<'_>, RequestError> {
    let event: RawWatchEvent<'_> = serde_json::from_str(text).map_err(decode_error)?;
    let json = event.object.get();
    if event.kind == "ERROR" {
        let status: ApiStatus = serde_json::from_str(json).map_err(decode_error)?;
        return Ok(WatchEvent::Error(status.into()));
    }
    let Envelope { metadata } = serde_json::from_str(json).map_err(decode_error)?;
    let version = metadata.resource_version;
    Ok(match &*event.kind {
        "ADDED" | "MODIFIED" => WatchEvent::Applied { json, version },
        "DELETED" => WatchEvent::Deleted { json, version },
        "BOOKMARK" => WatchEvent::Bookmark {
            complete: metadata.annotations.is_some_and(|annotations| {
                annotations
                    .get(INITIAL_EVENTS_END)
                    .is_some_and(|end| end == "true")
            }),
            version,
        },
        other => WatchEvent::Unknown(other.to_owned()),
    })
}

/// A page of a list.
#[derive(Debug)]
pub(crate) struct Page<'a> {
    pub(crate) items: Vec<&'a RawValue>,
    /// The resource version of the list.
    pub(crate) version: String,
    /// The continue token for the next page.
    pub(crate) next: Option<String>,
}

/// Parses one page of a list.
///
/// # Errors
/// The text is not a list.
pub(crate) fn parse_page(text: &[u8]) -> Result<Page<'_>, RequestError> {
    #[derive(Deserialize)]
    struct List<'a> {
        #[serde(default)]
        metadata: Metadata,
        #[serde(borrow, default)]
        items: Option<Vec<&'a RawValue>>,
    }
    let list: List<'_> = serde_json::from_slice(text).map_err(decode_error)?;
    Ok(Page {
        items: list.items.unwrap_or_default(),
        version: list.metadata.resource_version,
        next: list.metadata.next.filter(|next| !next.is_empty()),
    })
}

/// Whether a discovery response (`APIResourceList`) contains the kind.
pub(crate) fn serves(kind: Kind, text: &[u8]) -> Result<bool, RequestError> {
    #[derive(Deserialize)]
    struct Resources {
        #[serde(default)]
        resources: Vec<Resource>,
    }
    #[derive(Deserialize)]
    struct Resource {
        name: String,
    }
    let list: Resources = serde_json::from_slice(text).map_err(decode_error)?;
    Ok(list
        .resources
        .iter()
        .any(|resource| resource.name == kind.plural()))
}

fn decode_error(error: serde_json::Error) -> RequestError {
    RequestError::Transport(format!("response not understood: {error}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn request_urls_contain_namespace_and_selectors() {
        let pods = WatchSpec::all(Kind::Pod).with_fields("spec.nodeName=a b");
        assert_eq!(
            pods.watch_url("v1", WatchStart::Version("7")),
            "/api/v1/pods?watch=1&allowWatchBookmarks=true&timeoutSeconds=300&resourceVersion=7\
             &fieldSelector=spec.nodeName%3Da%20b"
        );
        let deployments = WatchSpec::all(Kind::Deployment).with_labels("app=web");
        assert_eq!(
            deployments.list_url("v1", 1, None),
            "/apis/apps/v1/deployments?limit=1&labelSelector=app%3Dweb"
        );
        let configs = WatchSpec::all(Kind::ConfigMap)
            .in_namespace("shop")
            .with_labels("a");
        assert_eq!(
            configs.list_url("v1", 1, None),
            "/api/v1/namespaces/shop/configmaps?limit=1&labelSelector=a"
        );
        let policies = WatchSpec::all(Kind::AuthorizationPolicy);
        assert_eq!(
            policies.watch_url("v1", WatchStart::InitialEvents),
            "/apis/security.istio.io/v1/authorizationpolicies?watch=1&allowWatchBookmarks=true\
             &timeoutSeconds=300&sendInitialEvents=true&resourceVersionMatch=NotOlderThan"
        );
        assert_eq!(
            policies.list_url("v1", 2, Some("a+b")),
            "/apis/security.istio.io/v1/authorizationpolicies?limit=2&continue=a%2Bb"
        );
    }

    #[test]
    fn only_custom_kinds_have_a_crd() {
        let custom = |kind: &&Kind| crd_path(**kind).is_some();
        let custom: Vec<_> = Kind::ALL.iter().filter(custom).collect();
        assert_eq!(
            custom,
            [
                &Kind::GatewayClass,
                &Kind::Gateway,
                &Kind::ServiceEntry,
                &Kind::WorkloadEntry,
                &Kind::ReferenceGrant,
                &Kind::HTTPRoute,
                &Kind::GRPCRoute,
                &Kind::TLSRoute,
                &Kind::TCPRoute,
                &Kind::BackendTLSPolicy,
                &Kind::PeerAuthentication,
                &Kind::AuthorizationPolicy,
                &Kind::DestinationRule,
                &Kind::VirtualService,
                &Kind::RequestAuthentication,
                &Kind::Telemetry,
                &Kind::WasmPlugin,
            ]
        );
    }

    #[test]
    fn watch_events_are_parsed_by_type() {
        let describe = |text| match parse_event(text) {
            Ok(WatchEvent::Applied { json, version }) => format!("object {json} at {version}"),
            Ok(WatchEvent::Deleted { version, .. }) => format!("deleted at {version}"),
            Ok(WatchEvent::Bookmark { version, complete }) => {
                format!("bookmark {version} {complete}")
            }
            Ok(WatchEvent::Error(error)) => format!("status {error}"),
            Ok(WatchEvent::Unknown(kind)) => format!("unknown {kind}"),
            Err(error) => format!("error {error}"),
        };
        for (text, expected) in [
            (
                r#"{"type":"ADDED","object":{"metadata":{"resourceVersion":"7"},"spec":[0]}}"#,
                r#"object {"metadata":{"resourceVersion":"7"},"spec":[0]} at 7"#,
            ),
            (
                r#"{"object":{"metadata":{"resourceVersion":"8"}},"type":"DELETED"}"#,
                "deleted at 8",
            ),
            (
                r#"{"type":"BOOKMARK","object":{"metadata":{"resourceVersion":"9"}}}"#,
                "bookmark 9 false",
            ),
            (
                r#"{"type":"BOOKMARK","object":{"metadata":{"resourceVersion":"9","annotations":{"k8s.io/initial-events-end":"true"}}}}"#,
                "bookmark 9 true",
            ),
            (
                r#"{"type":"ERROR","object":{"kind":"Status","code":410,"reason":"Expired","message":"too old"}}"#,
                "status 410 Expired: too old",
            ),
            (r#"{"type":"LATER","object":{}}"#, "unknown LATER"),
        ] {
            assert_eq!(describe(text), expected);
        }
        assert!(parse_event("{").is_err());
    }

    #[test]
    fn list_pages_contain_the_continue_token() {
        let text = br#"{"metadata":{"resourceVersion":"5","continue":"x"},"items":[{"a":1},2]}"#;
        let first = parse_page(text).unwrap();
        assert_eq!((first.items.len(), first.next.as_deref()), (2, Some("x")));
        let last =
            parse_page(br#"{"metadata":{"resourceVersion":"5","continue":""},"items":null}"#)
                .unwrap();
        assert_eq!((last.version.as_str(), last.next), ("5", None));
    }
}
