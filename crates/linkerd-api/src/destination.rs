// SPDX-License-Identifier: Apache-2.0
//! The Destination API: the endpoints of a service (`Get`), and the profile of a destination (`GetProfile`).
//!
//! A sidecar holds its connections while `GetProfile` fails with any status but `INVALID_ARGUMENT`, and retries a failed
//! `Get` only after a backoff. So a destination that is unknown gets an empty answer, on a stream that stays open.

use std::sync::Arc;

use linkerd2_proxy_api::destination::destination_server::Destination;
use linkerd2_proxy_api::destination::{DestinationProfile, GetDestination, Update};
use model::index::Index;
use model::index::linkerd::{Dependencies, Endpoints, ServiceTarget, Target};
use parking_lot::RwLock;
use tonic::{Request, Response, Status};

use crate::client::Context;
use crate::convert::parse_target;
use crate::endpoint::{self, Sidecar};
use crate::profile::ProfileQuery;
use crate::streams::{Call, Responses, Streams};
use crate::topics::{Query, Topics};

impl Query for ServiceTarget {
    type Answer = Option<Endpoints>;

    fn answer(&self, index: &Index) -> (Self::Answer, Dependencies) {
        index.linkerd_endpoints(self)
    }
}

#[derive(Clone)]
pub(crate) struct DestinationService {
    index: Arc<RwLock<Index>>,
    streams: Arc<Streams>,
    pub(crate) endpoints: Arc<Topics<ServiceTarget>>,
    pub(crate) profiles: Arc<Topics<ProfileQuery>>,
}

impl DestinationService {
    pub(crate) fn new(index: &Arc<RwLock<Index>>, streams: &Arc<Streams>) -> Self {
        Self {
            index: Arc::clone(index),
            streams: Arc::clone(streams),
            endpoints: Arc::default(),
            profiles: Arc::default(),
        }
    }

    fn sidecar(&self, call: &Call, request: &GetDestination) -> Result<Sidecar, Status> {
        let (context, index) = (Context::parse(&request.context_token), self.index.read());
        let namespace = call.namespace(&context, &index)?;
        let preserves_requests = index
            .linkerd()
            .is_some_and(|settings| settings.preserves_requests);

        // A proxy that does not name itself has an unknown release. That of a machine is recent enough.
        let is_named = !context.pod.is_empty() || !context.external_workload.is_empty();
        Ok(Sidecar {
            keeps_host: preserves_requests
                && is_named
                && index.linkerd_sends_server_names(&namespace, &context.pod),
            zone: index.zone_of(&context.node).to_owned(),
            node: context.node,
            namespace,
        })
    }

    fn service(&self, call: &Call, target: &Target) -> Result<ServiceTarget, Status> {
        let Target::Host(host, port) = target else {
            return Err(
                call.invalid("endpoints are looked up by a service's name, not by an address")
            );
        };
        let service = self.index.read().linkerd_service_target(host, *port);
        service.ok_or_else(|| {
            call.invalid(format!(
                "{host:?} is not the name of a Service in this cluster"
            ))
        })
    }
}

#[tonic::async_trait]
impl Destination for DestinationService {
    type GetStream = Responses<Update>;
    type GetProfileStream = Responses<DestinationProfile>;

    async fn get(
        &self,
        request: Request<GetDestination>,
    ) -> Result<Response<Self::GetStream>, Status> {
        let call = self.streams.admit("endpoints", &request).await?;
        let request = request.get_ref();
        let target = parse_target(&request.path).map_err(|error| call.invalid(error))?;
        let client = self.sidecar(&call, request)?;
        let subscription = self
            .endpoints
            .subscribe(self.service(&call, &target)?, &self.index);
        let mut sent = None;
        Ok(call.stream(subscription, move |answer| {
            let before = sent.replace(Arc::clone(&answer));
            endpoint::updates(before.as_deref(), (*answer).as_ref(), &client)
        }))
    }

    async fn get_profile(
        &self,
        request: Request<GetDestination>,
    ) -> Result<Response<Self::GetProfileStream>, Status> {
        let call = self.streams.admit("profile", &request).await?;
        let request = request.get_ref();
        let target = parse_target(&request.path).map_err(|error| call.invalid(error))?;
        if let Target::Host(..) = target {
            self.service(&call, &target)?;
        }
        let client = self.sidecar(&call, request)?;
        let query = ProfileQuery {
            target,
            client_namespace: client.namespace,
            client_zone: client.zone,
        };
        let subscription = self.profiles.subscribe(query, &self.index);
        Ok(call.stream(subscription, |profile| vec![(*profile).clone()]))
    }
}
