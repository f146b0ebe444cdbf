// SPDX-License-Identifier: Apache-2.0
//! HTTP route filters: header modifiers, redirect, URL rewrite, request mirroring, CORS and external authorization.
//!
//! The filters of a rule or of one of its backends are compiled once and applied to each request and its response. An
//! invalid or unsupported filter is never skipped: its rule (or backend) returns 500 with the reason.
//!
//! ```text
//! request ─► CORS, authorizer (may reply) ─► redirect (replies) ─► headers, host, path ─► mirrors ─► backend
//! response ◄──────────────── CORS ◄── headers ◄─────────────────────────────────────────────────────────┘
//! ```

pub(crate) mod cors;
pub(crate) mod headers;
pub(crate) mod location;

pub(crate) use cors::Cors;
pub(crate) use headers::HeaderEdit;
use http::header::{HeaderMap, HeaderName, HeaderValue};
pub(crate) use location::{PathChange, Redirect, Rewrite};
use proto::waypoint::Dialect;
use proto::waypoint::http_filter::Kind;

use crate::authz::ext_authz::{Authorizer, ExtAuthzConfig};
use crate::route::split::Fraction;
use crate::route::{Destination, DestinationError, RouteRequest};

/// Maximum number of filters per rule or backend, as in Gateway API.
const MAX_FILTERS: usize = 16;

/// A request mirror. Its responses are ignored.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Mirror {
    pub destination: Destination,
    pub fraction: Fraction,
}

/// The Gateway API's ExternalAuth filter.
#[derive(Debug)]
pub struct ExternalAuth {
    /// `hostname:port`, for logs and metrics.
    pub name: Box<str>,
    pub config: ExtAuthzConfig,
    pub destination: Destination,
}

/// The filters of a rule or of a backend, in the order in which they apply. Boxed, because most rules have none.
#[derive(Debug, Default)]
pub(crate) struct Filters {
    pub external_auth: Option<Box<ExternalAuth>>,
    request: Option<Box<HeaderEdit>>,
    response: Option<Box<HeaderEdit>>,
    /// Replies without contacting a backend.
    pub redirect: Option<Box<Redirect>>,
    /// Rewrites the upstream path or host.
    pub rewrite: Option<Box<Rewrite>>,
    pub mirrors: Box<[Mirror]>,
    pub cors: Option<Box<Cors>>,
}

/// Why a filter is invalid.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub(crate) enum FilterError {
    #[error("{0} filters, more than {MAX_FILTERS}")]
    TooMany(usize),
    #[error("unsupported filter type")]
    Unset,
    /// An extension that is missing or unsupported.
    #[error("extension {0} is not supported")]
    Unknown(String),
    /// A filter type that may appear only once.
    #[error("more than one {0} filter")]
    Repeated(&'static str),
    /// These are mutually exclusive.
    #[error("a redirect and a rewrite in one rule")]
    RedirectAndRewrite,
    #[error("{0} header modifier: {1}")]
    Headers(&'static str, headers::HeaderEditError),
    #[error("{0}: {1}")]
    Location(&'static str, location::LocationError),
    #[error("CORS: {0}")]
    Cors(cors::CorsError),
    #[error("mirror: {0}")]
    Mirror(DestinationError),
    #[error("ExternalAuth: {0}")]
    ExternalAuth(Box<str>),
}

impl Filters {
    /// Compiles the filters of a rule or a backend.
    ///
    /// # Errors
    /// If a filter is invalid or unsupported.
    pub(crate) fn compile(
        filters: &[proto::waypoint::HttpFilter],
        dialect: Dialect,
    ) -> Result<Self, FilterError> {
        let is_marker =
            |filter: &&proto::waypoint::HttpFilter| filter.kind == Some(Kind::Restricted(()));
        let count = filters.len() - filters.iter().filter(is_marker).count();
        if count > MAX_FILTERS {
            return Err(FilterError::TooMany(count));
        }
        let mut compiled = Self::default();
        let mut mirrors = Vec::new();
        for filter in filters {
            match filter.kind.as_ref().ok_or(FilterError::Unset)? {
                Kind::RequestHeaders(edit) => {
                    let edit = HeaderEdit::compile(edit);
                    let edit = edit.map_err(|error| FilterError::Headers("request", error))?;
                    set_once(&mut compiled.request, edit, "request header")?;
                }
                Kind::ResponseHeaders(edit) => {
                    let edit = HeaderEdit::compile(edit);
                    let edit = edit.map_err(|error| FilterError::Headers("response", error))?;
                    set_once(&mut compiled.response, edit, "response header")?;
                }
                Kind::Redirect(redirect) => {
                    let redirect = Redirect::compile(redirect, dialect);
                    let redirect =
                        redirect.map_err(|error| FilterError::Location("redirect", error))?;
                    set_once(&mut compiled.redirect, redirect, "redirect")?;
                }
                Kind::Rewrite(rewrite) => {
                    let rewrite = Rewrite::compile(rewrite, dialect);
                    let rewrite =
                        rewrite.map_err(|error| FilterError::Location("rewrite", error))?;
                    set_once(&mut compiled.rewrite, rewrite, "rewrite")?;
                }
                Kind::Mirror(mirror) => mirrors.extend(compile_mirror(mirror)?),
                Kind::Cors(wire) => {
                    let cors = Cors::compile(wire, dialect).map_err(FilterError::Cors)?;
                    let cors = cors.with_dialect(dialect, wire.max_age);
                    set_once(&mut compiled.cors, cors, "CORS")?;
                }
                Kind::ExternalAuth(wire) => {
                    let filter = ExternalAuth::compile(wire).map_err(FilterError::ExternalAuth)?;
                    set_once(&mut compiled.external_auth, filter, "ExternalAuth")?;
                }
                Kind::Restricted(()) => {}
                Kind::Unknown(name) => return Err(FilterError::Unknown(name.clone())),
            }
        }
        if compiled.redirect.is_some() && compiled.rewrite.is_some() {
            return Err(FilterError::RedirectAndRewrite);
        }
        compiled.mirrors = mirrors.into();
        Ok(compiled)
    }

    /// Whether a filter replaces the matched prefix, which requires the rule to use prefix matches.
    pub(crate) fn replaces_prefix(&self) -> bool {
        let redirect = self.redirect.iter().flat_map(|filter| &filter.path);
        let rewrite = self.rewrite.iter().flat_map(|filter| &filter.path);
        let mut paths = redirect.chain(rewrite);
        paths.any(|path| matches!(path, PathChange::Prefix(_)))
    }

    /// Fills in the header values that depend on the request.
    pub(crate) fn bind(&self, request: &RouteRequest<'_>) -> BoundFilters<'_> {
        let expand = |edit: &Option<Box<HeaderEdit>>| {
            edit.as_ref()
                .map(|edit| edit.expand(request))
                .unwrap_or_default()
        };
        BoundFilters {
            filters: self,
            request: expand(&self.request),
            response: expand(&self.response),
        }
    }

    /// The rewritten upstream host, if any.
    pub(crate) fn host(&self) -> Option<&HeaderValue> {
        self.rewrite.as_ref()?.host.as_ref()
    }
}

impl ExternalAuth {
    fn compile(wire: &proto::waypoint::ExternalAuth) -> Result<Self, Box<str>> {
        let Authorizer { name, config } =
            Authorizer::compile(wire.authorizer.as_ref().ok_or("it has no authorizer")?);
        let config = config?;
        let destination =
            Destination::compile(wire.destination.as_ref().ok_or("it has no destination")?);
        Ok(Self {
            name,
            config,
            destination: destination.map_err(|error| error.to_string())?,
        })
    }
}

/// Filters with the values of their header templates for one request.
#[derive(Debug, Clone)]
pub(crate) struct BoundFilters<'f> {
    pub filters: &'f Filters,
    request: Box<[(HeaderName, HeaderValue)]>,
    response: Box<[(HeaderName, HeaderValue)]>,
}

impl BoundFilters<'_> {
    /// Changes the headers of the request.
    pub(crate) fn edit_request(&self, headers: &mut HeaderMap) {
        if let Some(edit) = &self.filters.request {
            edit.apply(headers);
            headers::append(headers, &self.request);
        }
    }

    /// Changes the headers of its response.
    pub(crate) fn edit_response(&self, headers: &mut HeaderMap) {
        if let Some(edit) = &self.filters.response {
            edit.apply(headers);
            headers::append(headers, &self.response);
        }
    }
}

fn set_once<T>(
    slot: &mut Option<Box<T>>,
    filter: T,
    name: &'static str,
) -> Result<(), FilterError> {
    match slot.replace(Box::new(filter)) {
        None => Ok(()),
        Some(_) => Err(FilterError::Repeated(name)),
    }
}

/// Returns `None` for an unresolved reference: nothing is mirrored, and the original request is unaffected.
fn compile_mirror(mirror: &proto::waypoint::Mirror) -> Result<Option<Mirror>, FilterError> {
    let Some(destination) = &mirror.destination else {
        return Ok(None);
    };
    let destination = Destination::compile(destination);
    Ok(Some(Mirror {
        destination: destination.map_err(FilterError::Mirror)?,
        fraction: Fraction {
            numerator: mirror.numerator,
            denominator: mirror.denominator,
        },
    }))
}
