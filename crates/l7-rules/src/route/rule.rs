// SPDX-License-Identifier: Apache-2.0
//! HTTP route rules: turns a matched request into a [`RouteAction`].
//!
//! Session persistence takes precedence over backend weights. A backend's filters run after the rule's. If both set
//! them, the backend's host and path rewrites win, and the rule's CORS policy wins.

use std::sync::Arc;
use std::time::Duration;

use http::uri::PathAndQuery;
use http::{HeaderMap, HeaderValue};
use proto::waypoint::http_backend::Target;
use proto::waypoint::path_match::Kind;
use proto::waypoint::{Dialect, HttpBackend, HttpRule};
use rand::Rng;

use super::fault::{DirectResponse, Fault};
use super::{Destination, LocalAction, RouteAction, RouteError, RouteMatch, RouteRequest};
use crate::gateway_policy::Policies;
use crate::rate_limit::RateLimit;
use crate::route::filters::cors::{AllowedOrigin, Cors, CorsVerdict};
use crate::route::filters::{BoundFilters, ExternalAuth, Filters, Mirror, Redirect};
use crate::route::session::{Session, SessionPin, UnixTime};
use crate::route::split::WeightedSplit;
use crate::rule_name::RuleName;
use crate::traffic::retry::RetryPolicy;
use crate::traffic::timeouts::Timeouts;

#[derive(Debug)]
pub struct Rule {
    pub name: RuleName,
    /// The name, preformatted for logging.
    pub text: Arc<str>,
    /// The route's rate limit.
    pub limit: Option<Arc<RateLimit>>,
    /// At an ingress gateway: those of the rule and its route.
    pub policies: Policies,
    /// Its actions, or why the rule is invalid.
    actions: Result<Actions, Box<str>>,
}

#[derive(Debug)]
struct Actions {
    fault: Fault,
    direct: Option<DirectResponse>,
    filters: Filters,
    backends: WeightedSplit<Backend>,
    timeouts: Timeouts,
    retry: RetryPolicy,
    session: Option<Session>,
}

/// A weighted backend of a rule, or why it is invalid.
#[derive(Debug)]
struct Backend(Result<(Destination, Filters), BackendError>);

/// Why a backend cannot receive requests.
#[derive(Debug)]
enum BackendError {
    /// The control plane could not resolve a VirtualService's destination.
    Unresolved(Box<str>),
    Invalid(Box<str>),
}

impl BackendError {
    fn cause(&self) -> &str {
        let (Self::Unresolved(cause) | Self::Invalid(cause)) = self;
        cause
    }
}

/// The decision to forward a request to a backend.
#[derive(Debug)]
pub struct ForwardAction<'t> {
    pub rule: &'t Rule,
    /// The selected backend.
    pub destination: &'t Destination,
    /// The rewritten path and query; `None` if unchanged.
    pub path_and_query: Option<PathAndQuery>,
    pub timeouts: Timeouts,
    pub retry: &'t RetryPolicy,
    pub session: Option<&'t Session>,
    /// The backend and endpoint that the client's session is pinned to.
    pub pin: Option<SessionPin>,
    filters: &'t Filters,
    edits: ResponseEdits<'t>,
}

/// The changes to a response's headers.
#[derive(Debug, Clone)]
pub struct ResponseEdits<'t> {
    backend: Option<BoundFilters<'t>>,
    rule: BoundFilters<'t>,
    grant: Option<(&'t Cors, AllowedOrigin)>,
}

pub(super) fn compile(
    name: RuleName,
    wire: &HttpRule,
    limit: Option<Arc<RateLimit>>,
    mut problems: Vec<String>,
) -> Rule {
    if !wire.invalid.is_empty() {
        problems.insert(0, wire.invalid.clone());
    }
    let actions = match Actions::compile(&name, wire) {
        Ok(actions) if problems.is_empty() => Ok(actions),
        result => {
            problems.extend(result.err());
            Err(problems.join("; ").into())
        }
    };
    Rule {
        text: name.to_string().into(),
        name,
        limit,
        policies: Policies::default(),
        actions,
    }
}

impl Actions {
    fn compile(name: &RuleName, wire: &HttpRule) -> Result<Self, String> {
        let dialect = Dialect::try_from(wire.dialect)
            .map_err(|_| format!("dialect {} is not supported", wire.dialect))?;
        let filters =
            Filters::compile(&wire.filters, dialect).map_err(|error| error.to_string())?;
        // A match without a path is equivalent to the prefix "/".
        let is_prefix = |path: &proto::waypoint::PathMatch| {
            matches!(path.kind, Some(Kind::Prefix(_) | Kind::Start(_)))
        };
        let mut matches = wire.matches.iter();
        let prefix_only = dialect == Dialect::Istio
            || matches
                .all(|entry| entry.grpc.is_none() && entry.path.as_ref().is_none_or(is_prefix));
        if filters.replaces_prefix() && !prefix_only {
            return Err(PREFIX_MATCH_REQUIRED.into());
        }
        let backends = wire.backends.iter();
        let backends =
            backends.map(|wire| (wire.weight, Backend::compile(wire, dialect, prefix_only)));
        let direct = wire.direct_response.as_ref();
        Ok(Self {
            fault: Fault::compile(wire.fault.as_ref())?,
            direct: direct.map(DirectResponse::compile).transpose()?,
            filters,
            backends: WeightedSplit::new(backends),
            timeouts: Timeouts::compile(wire.timeouts.as_ref())?,
            retry: RetryPolicy::compile(wire.retry.as_ref())?,
            session: match &wire.session_persistence {
                None => None,
                Some(session) => Some(Session::compile(session, name)?),
            },
        })
    }
}

const PREFIX_MATCH_REQUIRED: &str = "prefix replacement requires every match to be a prefix match";

impl Backend {
    fn compile(wire: &HttpBackend, dialect: Dialect, prefix_only: bool) -> Self {
        let invalid = |error: String| BackendError::Invalid(error.into());
        let destination = match &wire.target {
            Some(Target::Destination(destination)) => {
                Destination::compile(destination).map_err(|error| invalid(error.to_string()))
            }
            Some(Target::Invalid(cause)) if !cause.is_empty() => Err(match dialect {
                Dialect::GatewayApi => invalid(cause.clone()),
                Dialect::Istio => BackendError::Unresolved(cause.as_str().into()),
            }),
            Some(Target::Invalid(_)) | None => Err(invalid("it has no target".into())),
        };
        let filters = match Filters::compile(&wire.filters, dialect) {
            Ok(filters) if filters.replaces_prefix() && !prefix_only => {
                Err(invalid(PREFIX_MATCH_REQUIRED.into()))
            }
            Ok(filters) => Ok(filters),
            Err(error) => Err(invalid(error.to_string())),
        };
        Self(destination.and_then(|destination| Ok((destination, filters?))))
    }
}

impl<'t> RouteMatch<'t> {
    /// Applies the matched rule to the request.
    pub fn decide(
        self,
        request: &RouteRequest<'_>,
        now: UnixTime,
        rng: &mut impl Rng,
    ) -> RouteAction<'t> {
        let rule = self.rule;
        let reject = |reason| {
            RouteAction::Local(LocalAction::Reject {
                rule: Some(rule),
                reason,
            })
        };
        let actions = match &rule.actions {
            Ok(actions) => actions,
            Err(cause) => return reject(RouteError::InvalidRule(cause)),
        };
        if let Some(abort) = actions.fault.abort(rng) {
            return reject(RouteError::Fault(abort));
        }
        let mut edits = ResponseEdits {
            backend: None,
            rule: actions.filters.bind(request),
            grant: None,
        };
        if let Some(action) = self.apply_cors(&actions.filters, request, &mut edits) {
            return action;
        }
        if let Some(redirect) = &actions.filters.redirect {
            return self.redirect(redirect, request, edits);
        }
        if let Some(response) = &actions.direct {
            return RouteAction::Local(LocalAction::Direct {
                rule,
                response,
                edits,
            });
        }
        let session = actions.session.as_ref();
        let pin = session.and_then(|session| session.read(request.headers, now));
        let pinned = pin.and_then(|pin| {
            let is_pinned = |backend: &&Backend| match &backend.0 {
                Ok((destination, _)) => pin.matches_destination(destination),
                Err(_) => false,
            };
            actions.backends.iter().find(is_pinned)
        });
        let is_skipped = |backend: &Backend| match (&backend.0, request.downstream) {
            (Ok((to, _)), Some(downstream)) => {
                downstream.connection.skips(&rule.name.namespace, to)
            }
            _ => false,
        };
        let Some(backend) = pinned.or_else(|| actions.backends.pick_skipping(is_skipped, rng))
        else {
            return reject(RouteError::NoBackend);
        };
        let (destination, filters) = match &backend.0 {
            Ok(backend) => backend,
            Err(BackendError::Unresolved(cause)) => return reject(RouteError::NoCluster(cause)),
            Err(BackendError::Invalid(cause)) => return reject(RouteError::InvalidBackend(cause)),
        };
        edits.backend = Some(filters.bind(request));
        if actions.filters.cors.is_none()
            && let Some(action) = self.apply_cors(filters, request, &mut edits)
        {
            return action;
        }
        if let Some(redirect) = &filters.redirect {
            return self.redirect(redirect, request, edits);
        }
        let rewrite = |filters: &'t Filters| filters.rewrite.as_ref()?.path.as_ref();
        let path = rewrite(filters).or_else(|| rewrite(&actions.filters));
        let path_and_query = match path {
            None => None,
            Some(change) => {
                let changed = change.apply(request.path, request.query, self.prefix);
                let changed = changed.and_then(|path| PathAndQuery::try_from(path).ok());
                match changed {
                    None => return reject(RouteError::BadRewrite),
                    changed => changed,
                }
            }
        };
        RouteAction::Forward(ForwardAction {
            rule,
            destination,
            path_and_query,
            timeouts: actions.timeouts,
            retry: &actions.retry,
            session,
            pin: pinned.and(pin),
            filters,
            edits,
        })
    }

    /// Applies the CORS filter: records an allowed origin in `edits`, or returns a local response.
    fn apply_cors(
        self,
        filters: &'t Filters,
        request: &RouteRequest<'_>,
        edits: &mut ResponseEdits<'t>,
    ) -> Option<RouteAction<'t>> {
        let rule = self.rule;
        let cors = filters.cors.as_deref()?;
        match cors.check(request.method, request.headers) {
            CorsVerdict::Ignored => None,
            CorsVerdict::Granted(grant) => {
                edits.grant = Some((cors, grant));
                None
            }
            CorsVerdict::Preflight(headers) => Some(RouteAction::Local(LocalAction::Preflight {
                status: cors.preflight_status(),
                rule,
                headers,
            })),
            CorsVerdict::Rejected => Some(RouteAction::Local(LocalAction::Reject {
                rule: Some(rule),
                reason: RouteError::Origin,
            })),
        }
    }

    fn redirect(
        self,
        redirect: &Redirect,
        request: &RouteRequest<'_>,
        edits: ResponseEdits<'t>,
    ) -> RouteAction<'t> {
        let rule = self.rule;
        match redirect.location(request, self.prefix) {
            Ok(location) => RouteAction::Local(LocalAction::Redirect {
                rule,
                status: redirect.status,
                location,
                edits,
            }),
            Err(reason) => RouteAction::Local(LocalAction::Reject {
                rule: Some(rule),
                reason,
            }),
        }
    }
}

impl<'t> ForwardAction<'t> {
    /// Applies the request header modifiers, but not the host rewrite. Mirrors receive the modified request.
    pub fn edit_request(&self, headers: &mut HeaderMap) {
        self.edits.rule.edit_request(headers);
        if let Some(backend) = &self.edits.backend {
            backend.edit_request(headers);
        }
    }

    /// The rewritten upstream host, if any.
    pub fn host(&self) -> Option<&'t HeaderValue> {
        self.filters
            .host()
            .or_else(|| self.edits.rule.filters.host())
    }

    /// Samples the mirrors that receive this request.
    pub fn mirrors<'a, R: Rng>(
        &'a self,
        rng: &'a mut R,
    ) -> impl Iterator<Item = &'t Destination> + use<'a, 't, R> {
        let mirrors = self.all_mirrors();
        mirrors.filter_map(|mirror| mirror.fraction.sample(rng).then_some(&mirror.destination))
    }

    /// The destination and all mirrors, without sampling.
    pub fn backends(&self) -> impl Iterator<Item = &'t Destination> {
        let mirrors = self.all_mirrors();
        std::iter::once(self.destination).chain(mirrors.map(|mirror| &mirror.destination))
    }

    fn all_mirrors(&self) -> impl Iterator<Item = &'t Mirror> + use<'t> {
        let (rule, backend) = (self.edits.rule.filters, self.filters);
        rule.mirrors.iter().chain(&backend.mirrors)
    }

    pub(super) fn cors(&self) -> Option<&'t Cors> {
        let (rule, backend) = (self.edits.rule.filters, self.filters);
        rule.cors.as_deref().or(backend.cors.as_deref())
    }

    /// The changes to the response headers.
    pub fn response_edits(&self) -> &ResponseEdits<'t> {
        &self.edits
    }
}

impl<'t> ResponseEdits<'t> {
    /// The ExternalAuth filters of the rule and of the selected backend.
    pub(super) fn authorizers(&self) -> [Option<&'t ExternalAuth>; 2] {
        let of_backend = self.backend.as_ref().map(|backend| backend.filters);
        [Some(self.rule.filters), of_backend].map(|filters| filters?.external_auth.as_deref())
    }

    /// Applies the backend's filters, then the rule's, then the CORS headers.
    pub fn apply(&self, headers: &mut HeaderMap) {
        if let Some(backend) = &self.backend {
            backend.edit_response(headers);
        }
        self.rule.edit_response(headers);
        if let Some((cors, grant)) = &self.grant {
            cors.grant(grant, headers);
        }
    }
}

impl Rule {
    /// Samples the injected delay, which precedes all other processing of the request.
    pub fn delay(&self, rng: &mut impl Rng) -> Option<Duration> {
        self.actions.as_ref().ok()?.fault.delay(rng)
    }

    pub(super) fn cors(&self) -> Option<&Cors> {
        self.actions.as_ref().ok()?.filters.cors.as_deref()
    }

    /// Whether the rule is invalid and rejects every request.
    pub fn is_invalid(&self) -> bool {
        self.actions.is_err()
    }

    /// The configuration errors of the rule and its backends.
    pub fn problems(&self) -> impl Iterator<Item = (&RuleName, &str)> {
        let rule_error = self.actions.as_ref().err().map(|cause| &**cause);
        let backends = self
            .actions
            .iter()
            .flat_map(|actions| actions.backends.iter());
        let invalid = backends.filter_map(|backend| backend.0.as_ref().err());
        rule_error
            .into_iter()
            .chain(invalid.map(BackendError::cause))
            .map(|cause| (&self.name, cause))
    }
}
