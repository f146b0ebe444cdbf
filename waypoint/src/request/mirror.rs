// SPDX-License-Identifier: Apache-2.0
//! Copies of a request, whose answers nobody waits for.

use std::sync::Arc;
use std::time::Instant;

use super::Life;
use super::attempt::Attempts;
use super::outgoing::{Head, REQUEST_ID};
use super::reauthorize::Rewritten;
use super::target::Target;
use crate::body::{self, AnyBody, Upward};
use crate::failure::Failure;
use crate::http::Conversation;
use crate::resilience::retry::RetryPolicy;
use crate::resilience::timeouts::Timeouts;
use crate::route::{Destination, Forward};

impl Life<'_> {
    /// Sends copies, whose answers nobody waits for. `rewritten` is the request of a foreign route.
    pub(super) fn mirror(
        &mut self,
        (forward, rewritten): (&Forward<'_>, Option<&Rewritten>),
        head: &Head,
        sent: &mut Upward,
        is_empty: bool,
    ) {
        let drawn: Vec<_> = forward.mirrors(&mut rand::rng()).collect();
        for destination in drawn {
            let copy = match rewritten {
                None => self
                    .routed(destination, None)
                    .ok()
                    .map(|target| (head.clone(), target)),
                Some(rewritten) => self.foreign_copy(rewritten, destination, head),
            };
            let Some((mut head, target)) = copy else {
                continue;
            };
            let copy = if is_empty {
                body::empty()
            } else {
                sent.copied()
            };
            self.exchange.propagate_to_copy(&mut head.headers);
            send(self.conversation, target, head, copy);
        }
    }

    fn foreign_copy(
        &mut self,
        rewritten: &Rewritten,
        to: &Destination,
        original: &Head,
    ) -> Option<(Head, Target)> {
        let authorized = self
            .authorize_mirror(rewritten, to)
            .map_err(Failure::Denied);
        let recorder = &self.conversation.waypoint.recorder;
        let (mut head, caller) = authorized
            .inspect_err(|failure| recorder.refuse(self.exchange.ends(), failure))
            .ok()?;
        let target = self.routed(to, caller).ok()?;
        if let Some(id) = original.headers.get(REQUEST_ID) {
            head.headers.insert(REQUEST_ID, id.clone());
        }
        Some((self.outgoing(head, &rewritten.asked, None).ok()?, target))
    }
}

/// Sends a copy, and reads what is answered to its end.
fn send(conversation: &Arc<Conversation>, target: Target, head: Head, copy: AnyBody) {
    let conversation = Arc::clone(conversation);
    let Some(place) = conversation.waypoint.mirror_place() else {
        return;
    };
    tokio::spawn(async move {
        let _place = place;
        let attempts = Attempts {
            conversation: &conversation,
            target,
            retry: &RetryPolicy::safe(),
            deadlines: Timeouts::default().begin(Instant::now()),
            pin: None,
            key: None,
            speaks_for: Some(&conversation.arrival.identity),
        };
        let version = attempts.target.version(http::Version::HTTP_11, None);
        let request = head.for_version(version, attempts.target.policy.tls.as_deref());
        let sent = async {
            let request = request.map(|()| copy);
            let (answer, held) = attempts.once(version, request).await?;
            if body::read_to_end(answer.into_body()).await {
                held.lease.give_back();
            }
            Ok::<_, Failure>(())
        };
        match Box::pin(sent).await {
            Ok(()) => {}
            Err(failure) if failure.is_forbidden() => {
                conversation
                    .waypoint
                    .recorder
                    .refuse(&conversation.arrival.ends(), &failure);
            }
            Err(failure) => {
                tracing::debug!(error = %failure, "a copy of a request was not answered")
            }
        }
    });
}
