// SPDX-License-Identifier: Apache-2.0
//! The phases of a request. `RequestContext::run` calls them in order, and `filter` has the hooks into them.
//!
//! ```text
//!  validate ─► admit ──────► match_route ─► select_backend ─► upstream_request ─► attempts ─► client_response
//!              ext_authz,    rate limit,    cross-namespace   route filters,      retries,    route filters
//!              JWT, RBAC,    local reply    checks            mirrors             timeouts
//!              plugins       ExternalAuth
//! ```
//!
//! Each request is authorized with the policies that are current when it arrives, and again when they change. Bodies are streamed in both
//! directions. A local reply is short and names its reason.

mod admission;
mod attempt;
#[cfg(feature = "wasm")]
mod callout;
mod checkout;
mod connection_check;
mod filter;
mod gateway_policy;
mod grpc_web;
mod ingress;
mod mirror;
mod oneshot;
mod outgoing;
mod payload;
#[cfg(feature = "wasm")]
mod plugins;
mod provider;
mod reauthorize;
mod recheck;
mod reply;
pub(crate) mod response_body;
mod routing;
mod simulate;
mod target;
mod trailers;
mod upgrade;
mod uri;

use std::sync::Arc;
use std::time::{Instant, SystemTime, UNIX_EPOCH};

use http::request::Parts;
use http::{HeaderMap, HeaderValue, Request, Response, StatusCode, header};
use hyper::body::Body as _;
use l7_rules::authz::jwt::VerifiedJwt;
use l7_rules::gateway::MatchedRoute;
use l7_rules::gateway::headers::remove_untrusted;
use l7_rules::route::session::UnixTime;
use l7_rules::route::{Arrival, ForwardAction, Port, RouteAction, RouteRequest};
use l7_rules::traffic::retry::RetryPolicy;
use l7_rules::traffic::timeouts::Timeouts;
use l7_rules::validate;
use l7_rules::validate::framing::FramingResult;
use mesh::guard::Checks;

use self::admission::ExtraHeaders;
use self::attempt::{Forwarder, Origin, UpstreamRequest, UpstreamState};
pub(crate) use self::connection_check::ask_authorizers;
use self::filter::{FILTERS, FILTERS_WITH_PLUGINS, Filter as _, FilterRequest, FilterState};
use self::gateway_policy::RequestPolicies;
use self::outgoing::REQUEST_ID;
use self::reauthorize::RewrittenRequest;
use self::recheck::{AdmittedRequest, Revocation, Running, SentRequest, View};
pub(crate) use self::reply::LocalReply;
pub(crate) use self::simulate::simulate;
use self::target::{CurrentPort, UpstreamTarget};
use self::upgrade::{OnUpgrade, UpgradeRequest};
use self::uri::{NormalizedUri, normalize_uri};
use crate::body::{AnyBody, Incoming, RequestBody, Source};
use crate::downstream::{DownstreamConnection, DownstreamPeer};
use crate::failure::Failure;
use crate::policy::endpoint::Admission;
use crate::policy::request_rules::Credentials;
use crate::policy::{ConnectionAttrs, EffectivePolicies};
use crate::request::response_body::ResponseBody;
use crate::telemetry::request_record::RequestRecord;

/// The retry policy of a request to a workload.
static SAFE_RETRIES: RetryPolicy = RetryPolicy::safe();

/// Handles one request. It is rejected if `framing` is an error.
///
/// A future is copied whenever it is moved, and an `async fn` keeps its arguments even after it has passed them on. On
/// this path, large values are therefore boxed or borrowed. `*{ boxed }` takes the value and frees the box at once.
pub(crate) fn respond(
    downstream: Arc<DownstreamConnection>,
    request: Request<Incoming>,
    framing: FramingResult,
) -> impl Future<Output = Response<ResponseBody>> {
    downstream.retire_if_asked();
    let request = Box::new(request.map(Source::Left).into_parts());
    async move {
        let mut ctx = RequestContext::new(&downstream, &request.0);
        let result = Box::pin(ctx.run(request, framing)).await;
        let grpc_web = ctx.grpc_web;
        let encode = |response| match grpc_web {
            Some(encoding) => grpc_web::translate_response(response, encoding),
            None => response,
        };

        #[cfg(feature = "wasm")]
        if let Some(chain) = ctx.filters.plugins.take() {
            return encode(Box::pin(ctx.respond_through_plugins(chain, result)).await);
        }
        encode(ctx.into_response(result))
    }
}

/// The result of a request that was forwarded successfully.
enum Forwarded {
    Response(Response<AnyBody>, UpstreamState),
    Upgraded(Response<AnyBody>, upgrade::UpgradedStreams),
    /// A local reply that passes through plugins.
    #[cfg(feature = "wasm")]
    Local(Response<AnyBody>),
}

struct RequestContext<'c> {
    downstream: &'c Arc<DownstreamConnection>,
    record: Box<RequestRecord>,
    extra_headers: ExtraHeaders,
    filters: FilterState,
    /// Set once the request is authorized for the backend of a cross-namespace route.
    backend_attrs: Option<Box<ConnectionAttrs>>,
    /// Set for a route that is cross-namespace, or leads to another namespace.
    route_namespace: Option<Box<str>>,
    /// Set once the request is routed, until it is forwarded.
    credentials: Credentials,
    /// Whose policies judge it at the moment.
    view: View,
    /// How the last of them have allowed it.
    admission: Admission,
    /// Set if later checks need copies of the request as each view has judged it.
    admitted: Option<Vec<AdmittedRequest>>,
    /// Set once the endpoint has responded.
    revocation: Option<Revocation>,
    is_upgrade: bool,
    /// How often a gateway has routed the request to its own pods.
    reentries: u8,
    /// Set if the request is translated from gRPC-Web.
    grpc_web: Option<grpc_web::Encoding>,
    gateway_policies: RequestPolicies,
    /// Whether `X-Forwarded-For` has the peer's address.
    has_appended_peer: bool,
}

/// A validated request from the client.
struct ClientRequest {
    head: Parts,
    uri: NormalizedUri,
    body: RequestBody,
    upgrade: Option<UpgradeRequest>,
    /// Set once the request is admitted, if it has a token.
    jwt: Option<VerifiedJwt>,
    arrival: Arrival,
}

impl ClientRequest {
    fn take_credentials(
        &mut self,
        policies: &EffectivePolicies,
        peer: &DownstreamPeer,
        checks: Option<Arc<Checks>>,
    ) -> Credentials {
        Credentials {
            claims: self.jwt.take().map(|jwt| Arc::new(jwt.claims)),
            remote_ip: policies.settings.remote_ip(
                peer.addr.ip(),
                peer.identity.as_ref(),
                &self.head.headers,
            ),
            checks,
            is_upgrade: self.upgrade.is_some(),
        }
    }

    /// The attributes that routes match on.
    fn route_attrs<'r>(&'r self, downstream: &'r DownstreamConnection) -> RouteRequest<'r> {
        routing::route_request(
            downstream,
            &self.head,
            &self.uri,
            self.jwt.as_ref().map(|jwt| &jwt.claims),
            Some(self.arrival),
        )
    }
}

impl<'c> RequestContext<'c> {
    fn new(downstream: &'c Arc<DownstreamConnection>, head: &Parts) -> Self {
        let (recorder, peer) = (&downstream.proxy.recorder, &downstream.peer);
        let service = downstream.destination.called_service();
        let service = service.map(|service| service.as_ref().into());
        let (conn, labels) = (downstream.info.clone(), (peer.source.clone(), service));
        Self {
            downstream,
            record: RequestRecord::begin(recorder, peer.worker, conn, labels, head),
            extra_headers: ExtraHeaders::default(),
            filters: FilterState::default(),
            backend_attrs: None,
            route_namespace: None,
            credentials: Credentials::default(),
            view: View::Connection,
            admission: Admission::default(),
            admitted: None,
            revocation: None,
            is_upgrade: false,
            reentries: 0,
            grpc_web: None,
            has_appended_peer: false,
            gateway_policies: RequestPolicies::of_listener(downstream, head),
        }
    }

    /// Runs the filters' response hooks, and attaches the request's record to the body.
    fn into_response(mut self, result: Result<Forwarded, LocalReply>) -> Response<ResponseBody> {
        match result {
            Ok(Forwarded::Response(mut response, upstream)) => {
                FILTERS.on_response(&self.filters, response.headers_mut());
                self.extra_headers.apply(response.headers_mut());
                if self
                    .gateway_policies
                    .replace_error(&mut response, &self.record)
                {
                    // The backend's body is not read, so its connection is not reused.
                    return response.map(|body| ResponseBody::new(body, self.record, None, None));
                }
                self.gateway_policies
                    .compress(self.downstream, &mut response);
                let (lease, deadline) = (upstream.lease, upstream.deadline);
                response.map(|body| {
                    ResponseBody::new(body, self.record, lease, deadline).until(self.revocation)
                })
            }
            Ok(Forwarded::Upgraded(response, upgraded)) => {
                upgraded.spawn_relay(self.record, Arc::clone(self.downstream), self.revocation);
                response.map(ResponseBody::detached)
            }
            #[cfg(feature = "wasm")]
            Ok(Forwarded::Local(response)) => self.finish_local_response(response),
            Err(reply) => {
                let response = self.local_response(reply);
                self.finish_local_response(response)
            }
        }
    }

    fn local_response(&mut self, mut reply: LocalReply) -> Response<AnyBody> {
        if self.downstream.outside().is_some() {
            reply.hide_details();
            if !self.record.is_grpc() {
                self.gateway_policies.edit_reply(&mut reply);
            }
        }
        let mut response = reply.into_response(&mut self.record);
        self.extra_headers.add_cors(response.headers_mut());
        response
    }

    fn finish_local_response(self, mut response: Response<AnyBody>) -> Response<ResponseBody> {
        FILTERS.on_response(&self.filters, response.headers_mut());
        self.extra_headers.apply(response.headers_mut());
        response.map(|body| ResponseBody::new(body, self.record, None, None))
    }

    /// Runs the phases in order. Each can end the request with a local reply.
    async fn run(
        &mut self,
        request: Box<(Parts, Source)>,
        framing: FramingResult,
    ) -> Result<Forwarded, LocalReply> {
        framing?;
        // Before the lookup, so that no change is missed.
        let changes = self.downstream.proxy.state.subscribe();
        let policies = self.policies()?;
        let mut request = self.validate(&policies, *{ request })?;
        let client_upgrade = OnUpgrade::take(&mut request.head.extensions);
        if self
            .downstream
            .outside()
            .is_some_and(|client| client.listener.grpc_web)
        {
            self.grpc_web =
                grpc_web::translate_request(&mut request.head.headers, &mut request.body);
        }
        self.gateway_policies
            .admit_at_listener(self.downstream, &request)?;
        self.admit(&policies, &mut request).await?;

        let port = self.current_port()?;
        let port = port.as_ref().map(CurrentPort::get);
        if let Some(simulation) = &self.downstream.proxy.simulation {
            simulation.trace().routes = simulate::compare_routes(
                self.downstream,
                port,
                &request.route_attrs(self.downstream),
            );
        }
        let matched = ingress::find_route(self.downstream, &request)?;
        let action = self.match_route(port, matched.as_ref(), &mut request)?;
        if let Some(rule) = action.as_ref().and_then(RouteAction::rule)
            && rule
                .limit
                .as_ref()
                .is_some_and(|limit| limit.shared.is_some())
        {
            Box::pin(filter::ask_rate_limit_server(
                self,
                &policies,
                rule,
                &request.head.headers,
            ))
            .await?;
        }
        if let Some(action) = action
            .as_ref()
            .filter(|action| action.authorizers().next().is_some())
        {
            Box::pin(self.ask_route_authorizers(action, &mut request)).await?;
        }
        let start = self.inject_delay(action.as_ref()).await;
        let forward = match action {
            Some(RouteAction::Local(action)) => {
                return Err(LocalReply::for_route(action, &mut self.record));
            }
            Some(RouteAction::Forward(ref forward)) => Some(forward),
            None => None,
        };
        let (mut target, rewritten) = match forward {
            Some(forward) => {
                self.select_backend(&policies, forward, &mut request)
                    .await?
            }
            None => (self.default_target(port), None),
        };

        let client_namespace = self.downstream.peer.namespace();
        if let Some(forward) = forward
            && let Some(table) = port.and_then(|port| port.replaced_table(client_namespace))
            && let Some(found) = table.find(&request.route_attrs(self.downstream))
            && let Some(limit) = &found.rule.limit
            && forward
                .rule
                .limit
                .as_ref()
                .is_none_or(|own| own.route != limit.route)
        {
            let headers = &request.head.headers;
            Box::pin(filter::apply_replaced_limit(
                self, &policies, found.rule, headers,
            ))
            .await?;
        }

        if self.downstream.outside().is_some() {
            target.protocol = ingress::upstream_protocol(target.protocol, &request.head.headers);
        }

        let (hash_key, cookie) = self.affinity(&target, &request.head, &request.uri);
        let upgrade = request.upgrade.clone();
        self.credentials =
            request.take_credentials(&policies, &self.downstream.peer, self.checks());
        let request = self.upstream_request(*{ request }, forward, rewritten.as_deref())?;
        let retry = port.map_or(&SAFE_RETRIES, |port| &port.retry);
        let timeouts = forward.map_or(Timeouts::default(), |forward| forward.timeouts);
        let mut forwarder = Forwarder {
            proxy: &self.downstream.proxy,
            peer: &self.downstream.peer,
            origin: Origin::Client(std::mem::take(&mut self.credentials)),
            target: target.for_request(&request.head.headers),
            retry: forward.map_or(retry, |forward| forward.retry),
            deadlines: timeouts.start(start),
            pin: forward.and_then(|forward| forward.pin),
            hash_key,
        };
        let mut request = forwarder.prepare(*{ request });
        if let Some(simulation) = &self.downstream.proxy.simulation {
            return Err(Box::pin(simulate::forward(&forwarder, &request.head, simulation)).await);
        }
        let record = &mut self.record;
        #[cfg(not(feature = "wasm"))]
        let forwarding = forwarder.run(&mut request, record);
        #[cfg(feature = "wasm")]
        let forwarding = plugins::forward(&self.filters, &mut forwarder, &mut request, record);
        let mut running = Running::new(changes, self.admitted.take().unwrap_or_default());
        let response = tokio::select! {
            biased;
            response = forwarding => response?,
            reason = running.denied(self.downstream) => return Err(Failure::PolicyChanged(reason).into()),
        };
        if let Origin::Client(credentials) = forwarder.origin {
            running.sent = Some(SentRequest {
                endpoint: response.1.endpoint.clone(),
                head: std::mem::take(&mut request.head),
                credentials,
            });
        }
        self.revocation = Some(running.into_revocation(Arc::clone(self.downstream)));

        self.client_response(response, forward, cookie, (upgrade, client_upgrade))
    }

    /// Validates and normalizes the request, and removes the headers that a client may not set.
    fn validate(
        &mut self,
        policies: &EffectivePolicies,
        (mut head, body): (Parts, Source),
    ) -> Result<Box<ClientRequest>, LocalReply> {
        if self.downstream.proxy.recorder.taps().has_subscribers() {
            self.capture_for_taps(&head.headers);
        }
        if let Some(host) = &self.downstream.peer.propagated.default_host
            && head.uri.authority().is_none()
        {
            let entry = head.headers.entry(header::HOST);
            entry.or_insert_with(|| host.clone());
        }
        let is_outside = self.downstream.outside().is_some();
        let trusted_hops = is_outside.then(|| policies.settings.hops_trusted_from(None));
        if let Some(hops) = trusted_hops {
            let kept_id = self.gateway_policies.kept_request_id(&head.headers);
            remove_untrusted(&mut head.headers, hops);
            head.headers.extend(kept_id.map(|id| (REQUEST_ID, id)));
            self.reentries = ingress::count_reentries(self.downstream, &mut head.headers)?;
        }
        if let Some(telemetry) = policies.telemetry() {
            self.record
                .set_telemetry(telemetry, self.downstream.attributes(), &head.headers);
        }
        self.record.hide_tokens(policies.token_names());
        let uri = normalize_uri(&head, policies.settings.normalization)?;
        let upgrade = UpgradeRequest::parse(&mut head, &self.downstream.proxy.upgrades)?;
        let upgrade = match upgrade {
            None if policies.allows_any_upgrade() => UpgradeRequest::unlisted(&head),
            listed => listed,
        };
        self.is_upgrade = upgrade.is_some();
        let has_further = !self.downstream.tracked.attrs().further().is_empty();
        self.admitted = (self.is_upgrade || has_further || policies.reads_headers()).then(Vec::new);
        if head.version == http::Version::HTTP_2 {
            validate::join_cookies(&mut head.headers);
        }
        self.sanitize(&mut head.headers, upgrade.as_ref());
        if let Some(hops) = trusted_hops {
            ingress::describe_client(self.downstream, &mut head.headers, hops);
            self.ensure_request_id(&mut head.headers);
        }
        if policies.settings.appends_peer_first {
            self.append_peer(&mut head.headers);
        }

        let peer = &self.downstream.peer;
        let peer_ip = peer.addr.ip();
        let client = policies
            .settings
            .remote_ip(peer_ip, peer.identity.as_ref(), &head.headers);
        self.record.forwarded_client =
            client.filter(|ip| ip.to_canonical() != peer_ip.to_canonical());

        let mut body = RequestBody::from_source(body, Arc::clone(self.record.received()));
        if is_outside {
            body.mark_from_outside();
        }
        Ok(Box::new(ClientRequest {
            head,
            uri,
            body,
            upgrade,
            jwt: None,
            arrival: self.record.arrival(),
        }))
    }

    #[cold]
    fn capture_for_taps(&mut self, headers: &HeaderMap) {
        let (proxy, peer) = (&self.downstream.proxy, &self.downstream.peer);
        let xds = proxy.state.read();
        let client = xds
            .mesh
            .workload_by_ip(&proxy.local.network, peer.addr.ip());
        let client = client.filter(|client| Some(&client.identity) == peer.identity.as_ref());
        self.record.capture_for_taps(headers, client.cloned());
    }

    /// Runs the filters' request hooks, then RBAC.
    async fn admit(
        &mut self,
        policies: &EffectivePolicies,
        request: &mut ClientRequest,
    ) -> Result<(), LocalReply> {
        let ClientRequest {
            head, uri, body, ..
        } = request;
        let mut filtered = FilterRequest::new(policies, head, uri, body);
        if policies.plugins().is_empty() {
            FILTERS.on_request(self, &mut filtered).await?;
            self.authorize(&filtered)?;
        } else {
            Box::pin(self.admit_with_plugins(&mut filtered)).await?;
        }
        request.jwt = filtered.jwt;
        if !self.downstream.tracked.attrs().further().is_empty() {
            Box::pin(self.admit_further(request)).await?;
        }
        if !policies.plugins().is_empty() {
            self.gateway_policies
                .admit_at_listener(self.downstream, request)?;
        }
        // Routes may copy it into another header.
        self.ensure_request_id(&mut request.head.headers);
        Ok(())
    }

    async fn admit_with_plugins(
        &mut self,
        request: &mut FilterRequest<'_>,
    ) -> Result<(), LocalReply> {
        self.record.progress.get_or_insert_default();
        FILTERS_WITH_PLUGINS.on_request(self, request).await?;
        self.authorize(request)?;
        FILTERS_WITH_PLUGINS.on_authorized(self, request).await
    }

    /// Finds the route's action, if a route table applies, and runs the filters' route hooks.
    fn match_route<'p>(
        &mut self,
        port: Option<&'p Port>,
        matched: Option<&'p MatchedRoute>,
        request: &mut ClientRequest,
    ) -> Result<Option<RouteAction<'p>>, LocalReply> {
        let attrs = request.route_attrs(self.downstream);
        let action = routing::decide(
            self.downstream,
            port,
            matched,
            &attrs,
            self.filters.route_seed,
        );
        if let Some(simulation) = &self.downstream.proxy.simulation {
            simulate::route(simulation, |seed| {
                routing::decide(self.downstream, port, matched, &attrs, Some(seed))
            });
        }
        if let Some(progress) = &mut self.record.progress {
            progress.route = routing::describe(self.downstream, action.as_ref(), attrs.authority);
        }
        if let Some(action) = &action {
            self.extra_headers.cors = action.cors_headers(&request.head.headers).map(Box::new);
            if let Some(simulation) = &self.downstream.proxy.simulation {
                simulate::cors(
                    simulation,
                    &request.head.headers,
                    self.extra_headers.cors.as_deref(),
                );
            }
            if let Some(rule) = action.rule() {
                self.gateway_policies.admit_at_rule(
                    self.downstream,
                    rule,
                    request,
                    &mut self.record,
                )?;
                FILTERS.on_route(self, rule, &request.head.headers)?;
            }
        }
        Ok(action)
    }

    /// Applies the rule's fault delay. Returns when the timeouts start: after the delay, as in Istio.
    async fn inject_delay(&mut self, action: Option<&RouteAction<'_>>) -> Instant {
        let rule = action.and_then(RouteAction::rule);
        let Some(delay) = rule.and_then(|rule| rule.delay(&mut rand::rng())) else {
            return self.record.started_at();
        };
        match &self.downstream.proxy.simulation {
            Some(simulation) => {
                simulation.note(format_args!("the route injects a delay of {delay:?}"))
            }
            None => Box::pin(tokio::time::sleep(delay)).await,
        }
        Instant::now()
    }

    /// Resolves the route's backend. On a cross-namespace route, also rewrites the request and admits it again.
    async fn select_backend(
        &mut self,
        policies: &EffectivePolicies,
        forward: &ForwardAction<'_>,
        request: &mut ClientRequest,
    ) -> Result<(UpstreamTarget, Option<Box<RewrittenRequest>>), LocalReply> {
        self.record.set_route(Arc::clone(&forward.rule.text));
        let (to, namespace) = (forward.destination, &forward.rule.name.namespace);
        let is_cross_namespace = self
            .downstream
            .is_cross_namespace(namespace, forward.backends());
        if is_cross_namespace || **namespace != *to.namespace {
            self.route_namespace = Some((**namespace).into());
        }
        if !is_cross_namespace {
            return Ok((self.backend_target(to, None)?, None));
        }
        let original = (&request.head, &request.uri);
        let rewritten =
            Box::new(self.rewrite(policies, original, request.jwt.as_ref(), forward)?);
        self.admitted.get_or_insert_with(|| {
            let ClientRequest { head, uri, jwt, .. } = &*request;
            let peer = &self.downstream.peer;
            vec![AdmittedRequest::copy(
                View::Connection,
                policies,
                peer,
                head,
                uri,
                jwt.as_ref(),
            )]
        });
        let target = Box::pin(self.reauthorize(&rewritten, to, request)).await?;
        Ok((target, Some(rewritten)))
    }

    /// Builds the request for the endpoint, and sends copies of it to the route's mirrors.
    fn upstream_request(
        &mut self,
        request: ClientRequest,
        forward: Option<&ForwardAction<'_>>,
        rewritten: Option<&RewrittenRequest>,
    ) -> Result<Box<UpstreamRequest>, LocalReply> {
        let ClientRequest {
            head,
            uri,
            mut body,
            upgrade,
            ..
        } = request;
        let client_version = head.version;
        let head = self.outgoing_head(head, &uri, forward.filter(|_| rewritten.is_none()))?;
        self.admitted.get_or_insert_with(|| {
            vec![AdmittedRequest::without_headers(
                head.method.clone(),
                uri,
                &self.credentials,
            )]
        });
        let is_empty = body.is_end_stream();
        if let Some(forward) = forward
            && self.downstream.proxy.simulation.is_none()
        {
            self.mirror((forward, rewritten), &head, &mut body, client_version);
        }
        Ok(Box::new(UpstreamRequest {
            head,
            body: (!is_empty).then_some(body),
            client_version,
            upgrade,
        }))
    }

    /// Checks the endpoint's response against the requested upgrade, and edits its headers for the client.
    fn client_response(
        &mut self,
        (mut response, mut upstream): (Response<Incoming>, UpstreamState),
        forward: Option<&ForwardAction<'_>>,
        cookie: Option<HeaderValue>,
        (upgrade, client_upgrade): (Option<UpgradeRequest>, Option<OnUpgrade>),
    ) -> Result<Forwarded, LocalReply> {
        let status = response.status();
        let is_accepted = upgrade.as_ref().is_some_and(|upgrade| {
            upgrade.is_accepted(upstream.version, status, response.headers())
        });
        let is_invalid = match &upgrade {
            Some(upgrade) => !is_accepted && upgrade.looks_accepted(status),
            None => status == StatusCode::SWITCHING_PROTOCOLS,
        };
        if is_invalid {
            return Err(LocalReply::bad_gateway(
                "the endpoint's response does not match the requested upgrade",
            ));
        }
        let upgraded = OnUpgrade::take(response.extensions_mut()).filter(|_| is_accepted);
        let (mut parts, body) = response.into_parts();
        validate::remove_hop_by_hop(&mut parts.headers);
        if let Some(forward) = forward {
            forward.response_edits().apply(&mut parts.headers);
            if let Some(session) = forward.session {
                let (to, endpoint) = (forward.destination, &upstream.endpoint);
                session.write(forward.pin, to, endpoint, now(), &mut parts.headers);
            }
        }
        FILTERS.on_upstream_response(&self.filters, &mut parts.headers);
        if let Some(cookie) = cookie {
            // If the header map is full, the client gets the cookie with a later response.
            let _ = parts.headers.try_append(header::SET_COOKIE, cookie);
        }
        if let Some(upgrade) = upgrade.filter(|_| is_accepted) {
            parts.status = upgrade.write_acceptance(&mut parts.headers);
        }
        self.record.record_response(parts.status, &parts.headers);
        let mut response = Response::new(());
        *response.status_mut() = parts.status;
        *response.headers_mut() = parts.headers;
        match (upgraded, client_upgrade) {
            (Some(endpoint), Some(client)) => Ok(Forwarded::Upgraded(
                response.map(|()| crate::body::empty()),
                upgrade::UpgradedStreams {
                    client,
                    endpoint,
                    lease: upstream.lease,
                    #[cfg(feature = "wasm")]
                    plugins: None,
                },
            )),
            (Some(_), None) => Err(LocalReply::bad_gateway(
                "the endpoint switched protocols and the client cannot",
            )),
            (None, _) => Ok(Forwarded::Response(
                response.map(|()| match upstream.trailer_reader.take() {
                    None => crate::body::streamed(body),
                    Some(reader) => reader.into_body(body),
                }),
                upstream,
            )),
        }
    }
}

fn now() -> UnixTime {
    let since_epoch = SystemTime::now().duration_since(UNIX_EPOCH);
    let seconds = since_epoch.unwrap_or_default().as_secs();
    UnixTime(u32::try_from(seconds).unwrap_or(u32::MAX))
}
