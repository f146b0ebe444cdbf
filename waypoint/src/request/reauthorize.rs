// SPDX-License-Identifier: Apache-2.0
//! Requests on a foreign route (see [`crate::foreign`]). The route's changes are applied first. The result is then
//! normalized, authenticated and authorized for each backend and mirror, as if the client had sent it there.

use std::sync::Arc;

use http::header::{self, HeaderMap, HeaderName};
use http::request::Parts;
use http::{Request, Uri};

use super::read::{Read, read};
use super::reply::Reply;
use super::target::Target;
use super::{Life, now};
use crate::authorize::Rules;
use crate::body::Upward;
use crate::failure::Failure;
use crate::foreign::{Backend, Caller};
use crate::hygiene;
use crate::route::{Destination, Forward};
use crate::token::Accepted;

/// A request as a foreign route has changed it.
pub(super) struct Rewritten {
    head: Parts,
    pub(super) asked: Read,
    /// Whether the route left path, host and headers as they were authorized.
    is_unchanged: bool,
    /// The token headers that the parent service's rules took out. A backend's rules need them.
    consumed: HeaderMap,
    /// Headers that the parent service's authorizers wrote. They may hold credentials that are only for it.
    of_authorizers: Vec<HeaderName>,
}

impl Rewritten {
    /// The request for one backend, with the client's tokens in it.
    fn head_for(&self, backend: &Backend, life: &Life<'_>) -> Parts {
        let mut head = self.head.clone();
        if backend.facts.service != life.conversation.tracked.facts().service {
            for name in &self.of_authorizers {
                head.headers.remove(name);
            }
        }
        head.headers.extend(self.consumed.clone());
        head
    }

    fn remove_tokens(&self, head: &mut Parts) {
        for name in self.consumed.keys() {
            head.headers.remove(name);
        }
    }
}

impl Life<'_> {
    /// Applies a foreign route. It cannot change the headers that come from a token or an authorizer.
    pub(super) fn rewrite(
        &self,
        rules: &Rules,
        (before, asked): (&Parts, &Read),
        token: Option<&Accepted>,
        forward: &Forward<'_>,
    ) -> Result<Rewritten, Reply> {
        let (mut head, ()) = Request::new(()).into_parts();
        (head.method, head.version) = (before.method.clone(), before.version);
        head.headers = before.headers.clone();
        forward.edit_request(&mut head.headers);
        let allowed = self.for_client.promised.iter();
        let of_authorizers: Vec<_> = allowed
            .flat_map(|allowed| allowed.request_headers().cloned())
            .collect();
        for name in rules.claim_headers().chain(&of_authorizers) {
            hygiene::remove_header(&mut head.headers, name);
            for value in before.headers.get_all(name) {
                head.headers.append(name, value.clone());
            }
        }
        let is_unchanged = head.headers == before.headers
            && forward.host().is_none()
            && forward.path_and_query.is_none();
        let (host, path) = asked.forwarded_by(Some(forward))?;
        head.headers.insert(header::HOST, host);
        head.uri = Uri::from(path);
        Ok(Rewritten {
            asked: read(&head, rules.settings.normalization)?,
            head,
            is_unchanged,
            consumed: token
                .map(|token| token.consumed.clone())
                .unwrap_or_default(),
            of_authorizers,
        })
    }

    /// Authorizes the request for its backend, and returns the head to send.
    pub(super) async fn reauthorize(
        &mut self,
        rewritten: &Rewritten,
        to: &Destination,
        body: Upward,
    ) -> Result<(Parts, Target, Upward), Reply> {
        let backend = self.backend(to).map_err(Failure::Denied);
        let recorder = &self.conversation.waypoint.recorder;
        let backend =
            backend.inspect_err(|failure| recorder.denied(self.exchange.ends(), failure))?;
        let connection = self.conversation.tracked.facts();
        let is_same_port =
            backend.facts.service == connection.service && to.port == connection.destination.port();
        let target = self.routed(to, backend.caller.clone())?;
        if is_same_port && rewritten.is_unchanged {
            return Ok((rewritten.head.clone(), target, body));
        }
        let mut head = rewritten.head_for(&backend, self);
        let (rules, asked) = (&backend.rules, &rewritten.asked);
        self.backend_facts = Some(Box::new(backend.facts));
        let (mut body, tried) = self.ask(rules, &mut head, asked, body).await?;
        let token = self.authenticate(rules, &mut head, asked)?;
        body.forbid_trailers(rules.claim_headers());
        if !rules.is_empty() {
            self.authorize(rules, (&head, asked), token.as_ref(), tried)?;
        }
        rewritten.remove_tokens(&mut head);
        Ok((head, target, body))
    }

    /// The head of a mirrored copy, and the caller whom the mirror's endpoint must allow.
    ///
    /// # Errors
    /// Why the client may not reach the mirror.
    pub(super) fn authorize_mirror(
        &self,
        rewritten: &Rewritten,
        to: &Destination,
    ) -> Result<(Parts, Option<Caller>), Arc<str>> {
        let backend = self.backend(to)?;
        let Backend { rules, facts, .. } = &backend;
        let mut head = rewritten.head_for(&backend, self);
        let token = rules.authenticate(&mut head, now().0.into());
        let token = token.map_err(|why| backend.denial(&why.to_string()))?;
        let access = rules.asking(
            facts,
            rewritten.asked.as_policies_see_it(&head, token.as_ref()),
        );
        if let Some(custom) = rules.custom(&access).find(|custom| !custom.dry_run) {
            let why = format!(
                "{} needs an authorizer, and none is asked about a mirrored request",
                custom.by
            );
            return Err(backend.denial(&why));
        }
        let verdict = rules.decide(&access).verdict;
        if verdict.is_denied() {
            return Err(backend.denial(&verdict.to_string()));
        }
        rewritten.remove_tokens(&mut head);
        Ok((head, backend.caller))
    }

    fn backend(&self, to: &Destination) -> Result<Backend, Arc<str>> {
        let known = self.conversation.waypoint.state.read();
        Backend::of(&known, self.conversation.tracked.facts(), to)
    }
}
