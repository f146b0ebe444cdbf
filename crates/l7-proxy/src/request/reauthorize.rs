// SPDX-License-Identifier: Apache-2.0
//! Requests on a cross-namespace route (see [`crate::policy::cross_namespace`]). The route's changes are applied first. The result is then
//! normalized, authenticated and authorized for each backend and mirror, as if the client had sent it there.

use http::header::{self, HeaderMap, HeaderName};
use http::request::Parts;
use http::{Request, Uri};
use l7_rules::authz::jwt::VerifiedJwt;
use l7_rules::plugin::PluginKind;
use l7_rules::route::{Destination, ForwardAction};
use l7_rules::validate;

use super::filter::{FILTERS_WITH_PLUGINS, Filter as _, FilterRequest};
use super::recheck::View;
use super::reply::LocalReply;
use super::target::UpstreamTarget;
use super::uri::{NormalizedUri, normalize_uri};
use super::{ClientRequest, RequestContext, now};
use crate::destination::Caller;
use crate::failure::Denial;
use crate::failure::Failure;
use crate::policy::EffectivePolicies;
use crate::policy::cross_namespace::CrossNamespaceBackend;
use crate::policy::endpoint::Admission;
use crate::policy::verdict_cause;

/// A request after a cross-namespace route's filters.
pub(super) struct RewrittenRequest {
    head: Parts,
    pub(super) uri: NormalizedUri,
    /// Whether the route left path, host and headers as they were authorized.
    is_unchanged: bool,
    /// The JWT headers that the parent service's rules removed. A backend's rules need them.
    jwt_headers: HeaderMap,
    /// Headers that the parent service's authorizers wrote. They may hold credentials that are only for it.
    ext_authz_headers: Vec<HeaderName>,
}

pub(super) struct AuthorizedMirror {
    pub(super) head: Parts,
    /// The caller that the mirror's endpoint must allow.
    pub(super) caller: Option<Caller>,
    /// As verified by the mirror's own rules.
    pub(super) jwt: Option<VerifiedJwt>,
}

impl RewrittenRequest {
    /// The request head for one backend, with the client's JWTs restored.
    fn head_for(&self, backend: &CrossNamespaceBackend, ctx: &RequestContext<'_>) -> Parts {
        let mut head = self.head.clone();
        if backend.attrs.service != ctx.downstream.tracked.attrs().service {
            for name in &self.ext_authz_headers {
                head.headers.remove(name);
            }
        }
        head.headers.extend(self.jwt_headers.clone());
        head
    }

    fn remove_jwt_headers(&self, head: &mut Parts) {
        for name in self.jwt_headers.keys() {
            head.headers.remove(name);
        }
    }
}

impl RequestContext<'_> {
    /// Applies a cross-namespace route's filters. They cannot change the headers that come from a JWT or from ext_authz.
    pub(super) fn rewrite(
        &self,
        policies: &EffectivePolicies,
        (original, uri): (&Parts, &NormalizedUri),
        jwt: Option<&VerifiedJwt>,
        forward: &ForwardAction<'_>,
    ) -> Result<RewrittenRequest, LocalReply> {
        let (mut head, ()) = Request::new(()).into_parts();
        (head.method, head.version) = (original.method.clone(), original.version);
        head.headers = original.headers.clone();
        forward.edit_request(&mut head.headers);
        let mutations = self.filters.ext_authz.iter();
        let ext_authz_headers: Vec<_> = mutations
            .flat_map(|mutations| mutations.request_headers().cloned())
            .collect();
        for name in policies.claim_headers().chain(&ext_authz_headers) {
            validate::remove_header(&mut head.headers, name);
            for value in original.headers.get_all(name) {
                head.headers.append(name, value.clone());
            }
        }
        let is_unchanged = head.headers == original.headers
            && forward.host().is_none()
            && forward.path_and_query.is_none();
        let (host, path) = uri.rewritten_by(Some(forward))?;
        head.headers.insert(header::HOST, host);
        head.uri = Uri::from(path);
        Ok(RewrittenRequest {
            uri: normalize_uri(&head, policies.settings.normalization)?,
            head,
            is_unchanged,
            jwt_headers: jwt.map(|jwt| jwt.consumed.clone()).unwrap_or_default(),
            ext_authz_headers,
        })
    }

    /// Authorizes the request for its backend, and gives it the head and URI to send.
    pub(super) async fn reauthorize(
        &mut self,
        rewritten: &RewrittenRequest,
        to: &Destination,
        request: &mut ClientRequest,
    ) -> Result<UpstreamTarget, LocalReply> {
        let backend = self.backend(to).map_err(Failure::Denied)?;
        self.record.hide_tokens(backend.policies.token_names());
        let connection = self.downstream.tracked.attrs();
        let is_same_port =
            backend.attrs.service == connection.service && to.port == connection.destination.port();
        let target = self.backend_target(to, backend.caller.clone())?;
        let ClientRequest {
            head,
            uri,
            body,
            jwt,
            ..
        } = request;
        *uri = rewritten.uri.clone();
        if is_same_port && rewritten.is_unchanged {
            *head = rewritten.head.clone();
            return Ok(target);
        }
        *head = rewritten.head_for(&backend, self);
        let policies = &backend.policies;
        self.backend_attrs = Some(Box::new(backend.attrs));
        self.admission = Admission::default();
        self.view = View::Backend(Box::new(to.clone()));
        let mut request = FilterRequest::new(policies, head, uri, body);
        FILTERS_WITH_PLUGINS.on_request(self, &mut request).await?;
        if policies.is_empty() {
            self.remember(&request);
        } else {
            self.authorize(&request)?;
        }
        FILTERS_WITH_PLUGINS
            .on_authorized(self, &mut request)
            .await?;
        // The parent service's rules may trust any key, so its claims say nothing to the backend's endpoint.
        *jwt = request.jwt;
        rewritten.remove_jwt_headers(head);
        Ok(target)
    }

    /// Admits the request of a detour for each further guard, with the tokens that it has arrived with.
    pub(super) async fn admit_further(
        &mut self,
        request: &mut ClientRequest,
    ) -> Result<(), LocalReply> {
        let downstream = self.downstream;
        let ClientRequest {
            head,
            uri,
            body,
            jwt,
            ..
        } = request;
        let mut consumed = jwt
            .as_ref()
            .map(|jwt| jwt.consumed.clone())
            .unwrap_or_default();
        for (index, attrs) in downstream.tracked.attrs().further().iter().enumerate() {
            let policies = self.policies_of(attrs)?;
            self.record.hide_tokens(policies.token_names());
            self.backend_attrs = Some(Box::new(attrs.clone()));
            self.view = View::Further(index);
            head.headers.extend(consumed.clone());

            let mut request = FilterRequest::new(&policies, head, uri, body);
            FILTERS_WITH_PLUGINS.on_request(self, &mut request).await?;
            self.authorize(&request)?;
            FILTERS_WITH_PLUGINS
                .on_authorized(self, &mut request)
                .await?;
            if let Some(verified) = request.jwt {
                consumed.extend(verified.consumed.clone());
                jwt.get_or_insert(verified);
            }
        }

        for name in consumed.keys() {
            head.headers.remove(name);
        }
        Ok(())
    }

    /// Authorizes the copy of a request for a mirror.
    ///
    /// # Errors
    /// If the client may not reach the mirror.
    pub(super) fn authorize_mirror(
        &self,
        rewritten: &RewrittenRequest,
        to: &Destination,
    ) -> Result<AuthorizedMirror, Denial> {
        let backend = self.backend(to)?;
        let CrossNamespaceBackend {
            policies, attrs, ..
        } = &backend;
        if let Some(plugin) = policies.any_plugin(PluginKind::Http, to.port) {
            let reason = format!("its plugin {plugin} is not run for mirrored requests");
            return Err(backend.denial(Denial::other(reason)));
        }
        let mut head = rewritten.head_for(&backend, self);
        let outdated = &self.downstream.proxy.state.outdated_keys;
        let jwt = policies.authenticate(&mut head, now().0.into(), outdated);
        let jwt = jwt.map_err(|reason| backend.denial(Denial::other(reason)))?;
        let access = policies.http_context(attrs, rewritten.uri.request_attrs(&head, jwt.as_ref()));
        if let Some(custom) = policies
            .custom_matches(&access)
            .find(|custom| !custom.dry_run)
        {
            let reason = format!(
                "{} requires ext_authz, which is not called for mirrored requests",
                custom.rule
            );
            return Err(backend.denial(Denial::other(reason)));
        }
        let verdict = policies.decide(&access).verdict;
        if verdict.is_denied() {
            return Err(backend.denial(Denial::new(verdict_cause(&verdict), verdict)));
        }
        rewritten.remove_jwt_headers(&mut head);
        Ok(AuthorizedMirror {
            head,
            caller: backend.caller,
            jwt,
        })
    }

    fn backend(&self, to: &Destination) -> Result<CrossNamespaceBackend, Denial> {
        self.downstream.check_ingress(to)?;
        let xds = self.downstream.proxy.state.read();
        CrossNamespaceBackend::lookup(&xds, self.downstream.tracked.attrs(), to)
    }
}
