// SPDX-License-Identifier: Apache-2.0
//! The validated and normalized URI of a request.

use http::request::Parts;
use http::uri::PathAndQuery;
use http::{HeaderMap, HeaderValue, Uri, header};
use l7_rules::authz::jwt::VerifiedJwt;
use l7_rules::authz::rbac;
use l7_rules::route::ForwardAction;
use l7_rules::validate;
use l7_rules::validate::path;
use l7_rules::validate::path::Normalization;

use super::reply::LocalReply;

/// The authority, normalized path and query that policies, routes and the endpoint see.
#[derive(Clone)]
pub(super) struct NormalizedUri {
    pub(super) authority: Box<str>,
    pub(super) path: Box<str>,
    pub(super) query: Option<Box<str>>,
}

pub(super) fn normalize_uri(
    head: &Parts,
    normalization: Normalization,
) -> Result<NormalizedUri, LocalReply> {
    let target = validate::request(&head.method, head.version, &head.uri, &head.headers)?;
    let path = path::normalize(target.path, normalization)?;
    Ok(NormalizedUri {
        authority: target.authority.into(),
        path: path.into(),
        query: target.query.map(Into::into),
    })
}

impl NormalizedUri {
    /// The request attributes for authorization, with the verified JWT if there is one.
    pub(super) fn request_attrs<'r>(
        &'r self,
        head: &'r Parts,
        jwt: Option<&'r VerifiedJwt>,
    ) -> rbac::RequestAttrs<'r> {
        rbac::RequestAttrs {
            method: head.method.as_str(),
            authority: &self.authority,
            path: &self.path,
            query: self.query.as_deref(),
            headers: &head.headers,
            jwt: jwt.map(|jwt| &jwt.claims),
            assumption: None,
        }
    }

    /// The path and query of `received`, if they and the `Host` header equal the result of [`Self::rewritten_by`].
    pub(super) fn as_received<'u>(
        &self,
        forward: Option<&ForwardAction<'_>>,
        received: &'u Uri,
        headers: &HeaderMap,
    ) -> Option<&'u PathAndQuery> {
        let is_rewritten = |forward: &ForwardAction<'_>| {
            forward.host().is_some() || forward.path_and_query.is_some()
        };
        let hosts = headers.get_all(header::HOST).iter();
        let is_same_host = hosts
            .map(HeaderValue::as_bytes)
            .eq([self.authority.as_bytes()]);
        received.path_and_query().filter(|target| {
            is_same_host
                && !forward.is_some_and(is_rewritten)
                && target.as_str().starts_with('/')
                && (target.path(), target.query()) == (&*self.path, self.query.as_deref())
        })
    }

    /// The host and the path with its query, after a route's rewrites.
    pub(super) fn rewritten_by(
        &self,
        forward: Option<&ForwardAction<'_>>,
    ) -> Result<(HeaderValue, PathAndQuery), LocalReply> {
        let host = forward.and_then(ForwardAction::host).cloned();
        let host = host.map_or_else(|| HeaderValue::from_bytes(self.authority.as_bytes()), Ok);
        let host = host.map_err(|_| LocalReply::malformed("the request's host is invalid"))?;
        let path = forward.and_then(|forward| forward.path_and_query.clone());
        Ok((host, path.map_or_else(|| self.path_and_query(), Ok)?))
    }

    pub(super) fn path_and_query(&self) -> Result<PathAndQuery, LocalReply> {
        let text = match &self.query {
            Some(query) => format!("{}?{query}", self.path),
            None => self.path.to_string(),
        };
        PathAndQuery::try_from(text).map_err(|_| LocalReply::malformed("the path is invalid"))
    }
}
