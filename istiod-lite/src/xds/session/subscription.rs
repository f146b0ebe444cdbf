// SPDX-License-Identifier: Apache-2.0
//! One client's subscription to one type: turns its requests and the type's table into the next delta.

use std::collections::BTreeSet;
use std::mem;
use std::sync::Arc;

use admin_api::istiod::TypeReport;

use super::delta::{Delta, TypeView};
use super::interest::{Interest, PendingResponse, Wildcard};
use super::on_demand::{OnDemandView, SentNames};
use crate::xds::cache::TooFarBehind;
use crate::xds::request::DeltaRequest;

/// How many names a client may subscribe to, for each type.
pub(super) const MAX_NAMES: usize = 100_000;

/// What a client wants of one type, and how far it is.
#[derive(Debug, Default)]
pub(super) struct Subscription {
    pub(super) interest: Option<Interest>,
    /// The generation that the client is up to date with.
    pub(super) generation: u64,
    pub(super) pending: PendingResponse,
    /// For an on-demand subscription, the names that were sent.
    sent: SentNames,
    /// The unknown resources that the client had when it connected, and has kept.
    pub(super) kept: BTreeSet<Arc<str>>,
    unsubscribed: Unsubscribed,
    pub(super) report: TypeReport,
}

/// Whether the client has unsubscribed from names since the last push.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
enum Unsubscribed {
    #[default]
    None,
    Names,
    /// It unsubscribed from the wildcard.
    Wildcard,
}

/// Why a client cannot be served any further.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub(crate) enum SessionError {
    /// The client exceeded the limit on subscribed names.
    #[error("more than {MAX_NAMES} names of one type are subscribed to")]
    TooManyNames,
}

impl Subscription {
    /// Applies the subscribed and unsubscribed names of a request.
    pub(super) fn update(&mut self, request: DeltaRequest) -> Result<(), SessionError> {
        let DeltaRequest {
            fields, versions, ..
        } = request;
        let subscribe = fields.resource_names_subscribe;
        let unsubscribe = fields.resource_names_unsubscribe;
        match &mut self.interest {
            None => {
                self.interest = Some(Interest::from_first_request(
                    subscribe,
                    &unsubscribe,
                    &versions,
                ));
                self.pending = PendingResponse::Initial(Box::new(versions));
            }
            Some(_) if subscribe.is_empty() && unsubscribe.is_empty() => {}
            Some(interest) => {
                let before = interest.wildcard;
                let requested = interest.update(subscribe, &unsubscribe);
                if before == Wildcard::Subscribed && interest.wildcard == Wildcard::Unsubscribed {
                    self.unsubscribed = Unsubscribed::Wildcard;
                } else if !unsubscribe.is_empty() && self.unsubscribed == Unsubscribed::None {
                    self.unsubscribed = Unsubscribed::Names;
                }
                self.add_pending(requested);
            }
        }
        match &self.interest {
            Some(interest) if interest.names.len() > MAX_NAMES => Err(SessionError::TooManyNames),
            _ => Ok(()),
        }
    }

    pub(super) fn held_bytes(&self) -> usize {
        let interest = self.interest.as_ref();
        let subscribed = interest.map_or(0, |interest| interest.names.held_bytes());
        let pending = match &self.pending {
            PendingResponse::None => 0,
            PendingResponse::Initial(versions) => versions.held_bytes(),
            PendingResponse::Names(names) => names.held_bytes(),
        };
        // The registry of connections has a copy of the report.
        let rejected = 2 * self.report.rejected.as_ref().map_or(0, String::len);
        let kept = self.kept.len() * 2 * size_of::<Arc<str>>();
        subscribed + pending + kept + self.sent.held_bytes() + rejected
    }

    fn add_pending(&mut self, requested: PendingResponse) {
        match (&mut self.pending, requested) {
            (_, PendingResponse::None)
            | (PendingResponse::Initial(_), PendingResponse::Names(_)) => {}
            (PendingResponse::Names(pending), PendingResponse::Names(requested)) => {
                pending.extend(requested.into_set())
            }
            (pending, requested) => *pending = requested,
        }
    }

    /// The changes to send and any response that the client waits for. Marks them as sent.
    pub(super) fn take_delta<'a>(
        &mut self,
        view: TypeView<'a, '_>,
        generation: u64,
    ) -> Result<Option<Delta<'a>>, TooFarBehind> {
        let Some(interest) = &self.interest else {
            return Ok(None);
        };
        let TypeView {
            table,
            lookup,
            node,
        } = view;
        let mut delta = Delta::default();
        let pending = mem::take(&mut self.pending);
        let unsubscribed = mem::take(&mut self.unsubscribed);
        if let Some(lookup) = lookup.filter(|_| interest.wildcard == Wildcard::Unsubscribed) {
            let on_demand = OnDemandView {
                table,
                lookup,
                keys: &interest.names,
                node,
            };
            if let PendingResponse::Initial(versions) = pending {
                delta.must_respond = true;
                self.sent.add_initial(on_demand, &versions, &mut delta);
            } else {
                if self.generation < generation {
                    self.sent
                        .add_changes(on_demand, self.generation, &mut delta)?;
                }
                if let PendingResponse::Names(names) = pending {
                    delta.must_respond = true;
                    self.sent.add_subscribed(on_demand, &names, &mut delta);
                }
                if unsubscribed == Unsubscribed::Wildcard {
                    self.sent = SentNames::from_table(table);
                }
                if unsubscribed != Unsubscribed::None {
                    self.sent.remove_unsubscribed(on_demand, &mut delta);
                }
            }
            delta.dedup();
            self.generation = generation;
            return Ok((delta.must_respond || !delta.is_empty()).then_some(delta));
        }
        match pending {
            PendingResponse::Initial(versions) => {
                delta.must_respond = true;
                interest.add_initial(table, &versions, &mut delta);
                let kept = versions
                    .iter()
                    .filter_map(|(name, _)| table.unknown().get(name));
                self.kept = kept.cloned().collect();
            }
            pending => {
                if self.generation < generation {
                    interest.add_changes(table, self.generation, &mut delta)?;
                }
                if let PendingResponse::Names(names) = pending {
                    delta.must_respond = true;
                    delta.add_named(table, names.into_set());
                }
            }
        }
        for name in &delta.removed {
            self.kept.remove(name.as_str());
        }
        self.generation = generation;
        Ok((delta.must_respond || !delta.is_empty()).then_some(delta))
    }
}
