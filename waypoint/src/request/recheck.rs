// SPDX-License-Identifier: Apache-2.0
//! Authorizes the request that opened an upgraded connection again, whenever the policies may have changed.

use std::sync::Arc;

use http::request::Parts;

use super::read::Read;
use crate::authorize::Rules;
use crate::foreign::Backend;
use crate::http::Conversation;
use crate::route;
use crate::state::Known;
use crate::token::Accepted;

/// A request as the policies saw it. Its token is not verified again, and no authorizer is asked again.
pub(super) struct Handshake {
    pub(super) head: Parts,
    pub(super) read: Read,
    pub(super) token: Option<Accepted>,
    /// Where it was authorized for the backend of a foreign route.
    pub(super) backend: Option<route::Destination>,
}

impl Handshake {
    /// Why it is denied now. Configuration that is missing ends nothing that is open.
    fn denial(&self, known: &Known, conversation: &Conversation) -> Option<Arc<str>> {
        let connection = conversation.tracked.facts();
        let decide = |rules: &Rules, facts| {
            let request = self
                .read
                .as_policies_see_it(&self.head, self.token.as_ref());
            let verdict = rules.decide(&rules.asking(facts, request)).verdict;
            verdict.is_denied().then(|| verdict.to_string().into())
        };
        let rules = Rules::of(known, connection.service.as_ref()).ok()?;
        match self
            .backend
            .as_ref()
            .map(|to| Backend::of(known, connection, to))
        {
            None => decide(&rules, connection),
            Some(Ok(backend)) => decide(&backend.rules, &backend.facts),
            Some(Err(why)) => Some(why),
        }
    }
}

/// Waits until one of the handshakes is denied, and says why.
pub(super) async fn denied(conversation: &Conversation, handshakes: &[Handshake]) -> Arc<str> {
    let state = &conversation.waypoint.state;
    let mut changes = state.changes();
    loop {
        let denial = |handshake: &Handshake| handshake.denial(&state.read(), conversation);
        if let Some(why) = handshakes.iter().find_map(denial) {
            return why;
        }
        // The sender is part of the state, which the conversation keeps alive.
        let _ = changes.changed().await;
    }
}
