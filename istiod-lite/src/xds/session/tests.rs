// SPDX-License-Identifier: Apache-2.0
//! A scripted client against the session and a real xDS cache.

mod on_demand;

use model::output::xds::{Content, ResourceChange, ResourceKey};
use prost::Message as _;
use proto::ads;

use super::subscription::MAX_NAMES;
use super::*;
use crate::xds::budget::Account;
use crate::xds::cache::{UnknownClusters, XdsCache};
use crate::xds::grpc::OutgoingMessage;
use crate::xds::request::RequestDecoder;

const ADDRESS: ResourceType = ResourceType::Address;
const POLICY: ResourceType = ResourceType::Authorization;

struct Client {
    session: Session,
    cache: XdsCache,
}

/// A response's type, updated names and removed names.
type Summary = (&'static str, Vec<String>, Vec<String>);

impl Client {
    fn new(resources: &[(ResourceType, &str)]) -> Self {
        let client = Self {
            session: Session::default(),
            cache: XdsCache::default(),
        };
        let all: Vec<_> = resources
            .iter()
            .map(|(kind, name)| (*kind, *name, Some("1")))
            .collect();
        client.publish(&all);
        client
    }

    fn publish(&self, changes: &[(ResourceType, &str, Option<&'static str>)]) {
        let change =
            |(kind, name, body): &(ResourceType, &str, Option<&'static str>)| ResourceChange {
                key: ResourceKey::new(*kind, None, *name),
                content: body.map_or(Content::Absent, |text| Content::Present(text.into())),
            };
        self.cache.publish(changes.iter().map(change).collect());
    }

    fn request(&mut self, request: DeltaDiscoveryRequest) -> RequestOutcome {
        let mut message = OutgoingMessage::encode(&request);
        let mut decoder = RequestDecoder::new(&Account::with_limit(usize::MAX));
        while let Some(chunk) = message.next_chunk() {
            decoder.push(&chunk);
        }
        let request = decoder.next(&self.cache).unwrap().unwrap();
        self.session
            .handle_request(request)
            .expect("a valid request")
    }

    fn subscribe(&mut self, kind: ResourceType) {
        self.request(wildcard(kind));
    }

    fn push(&mut self) -> Vec<DeltaDiscoveryResponse> {
        let responses = self.session.push(&self.cache.read());
        let responses = responses.expect("within the horizon");
        responses.into_iter().map(receive).collect()
    }

    fn pushed(&mut self) -> Vec<Summary> {
        self.push().iter().map(summarize).collect()
    }

    fn acknowledge(&mut self, responses: &[DeltaDiscoveryResponse]) {
        for response in responses {
            let outcome = self.request(reply(response, None));
            assert!(matches!(outcome, RequestOutcome::Ack(_)), "{outcome:?}");
        }
    }

    /// Pushes and acknowledges.
    fn settle(&mut self) -> Vec<Summary> {
        let responses = self.push();
        self.acknowledge(&responses);
        responses.iter().map(summarize).collect()
    }
}

/// What the client decodes.
fn receive(response: Response) -> DeltaDiscoveryResponse {
    let mut message = response.into_message();
    let wire: Vec<u8> = std::iter::from_fn(|| message.next_chunk())
        .flatten()
        .collect();
    DeltaDiscoveryResponse::decode(&wire[5..]).expect("a valid response")
}

fn summarize(response: &DeltaDiscoveryResponse) -> Summary {
    let label = match ResourceType::from_url(&response.type_url) {
        Some(ResourceType::Authorization) | None => "policy",
        Some(kind) => kind.label(),
    };
    let names = response.resources.iter().map(|r| r.name.clone()).collect();
    (label, names, response.removed_resources.clone())
}

fn wildcard(kind: ResourceType) -> DeltaDiscoveryRequest {
    DeltaDiscoveryRequest {
        type_url: kind.url().into(),
        ..Default::default()
    }
}

fn reply(response: &DeltaDiscoveryResponse, error: Option<&str>) -> DeltaDiscoveryRequest {
    let status = |message: &str| ads::Status {
        message: message.into(),
        ..Default::default()
    };
    DeltaDiscoveryRequest {
        type_url: response.type_url.clone(),
        response_nonce: response.nonce.clone(),
        error_detail: error.map(status),
        ..Default::default()
    }
}

fn names(list: &[&str]) -> Vec<String> {
    list.iter().map(|name| (*name).to_owned()).collect()
}

#[test]
fn policies_are_sent_before_workloads_even_if_subscribed_later() {
    let mut client = Client::new(&[(ADDRESS, "w"), (POLICY, "p")]);
    client.subscribe(ADDRESS);
    assert!(client.session.waits_for_policies());
    assert_eq!(client.pushed(), []);
    client.subscribe(POLICY);
    let order = client.settle();
    assert_eq!(
        order,
        [
            ("policy", names(&["p"]), vec![]),
            ("address", names(&["w"]), vec![])
        ]
    );
    client.publish(&[
        (ADDRESS, "w", Some("2")),
        (POLICY, "q", Some("1")),
        (POLICY, "p", None),
    ]);
    let order = client.settle();
    assert_eq!(
        order,
        [
            ("policy", names(&["q"]), vec![]),
            ("address", names(&["w"]), vec![]),
            ("policy", vec![], names(&["p"])),
        ]
    );
}

#[test]
fn a_client_without_a_policy_subscription_is_served_after_the_timeout() {
    let mut client = Client::new(&[(ADDRESS, "w")]);
    client.subscribe(ADDRESS);
    assert_eq!(client.pushed(), []);
    client.session.stop_waiting();
    assert_eq!(client.settle(), [("address", names(&["w"]), vec![])]);
}

#[test]
fn the_first_request_gets_a_response_even_without_resources() {
    let mut client = Client::new(&[]);
    client.subscribe(POLICY);
    assert_eq!(client.settle(), [("policy", vec![], vec![])]);
    assert_eq!(client.settle(), []);
}

#[test]
fn nothing_is_sent_before_the_initial_sync() {
    let mut client = Client {
        session: Session::default(),
        cache: XdsCache::default(),
    };
    client.subscribe(POLICY);
    assert_eq!(client.pushed(), []);
}

#[test]
fn changes_during_a_push_are_merged_into_the_next() {
    let mut client = Client::new(&[(POLICY, "p")]);
    client.subscribe(POLICY);
    let first = client.push();
    client.publish(&[(POLICY, "p", Some("2")), (POLICY, "q", Some("1"))]);
    client.publish(&[(POLICY, "p", Some("3")), (POLICY, "q", None)]);
    assert_eq!(client.pushed(), [], "one push at a time");
    client.acknowledge(&first);
    assert_eq!(client.settle(), [("policy", names(&["p"]), names(&["q"]))]);
}

#[test]
fn a_reconnecting_client_gets_only_the_differences() {
    let mut client = Client::new(&[(POLICY, "same"), (POLICY, "changed"), (POLICY, "new")]);
    let version = {
        let tables = client.cache.read();
        tables
            .table(POLICY)
            .get("same")
            .expect("the resource exists")
            .1
            .version
            .to_string()
    };
    let versions = [
        ("same".to_owned(), version),
        ("changed".to_owned(), "0".to_owned()),
        ("gone".to_owned(), "1".to_owned()),
    ];
    client.request(DeltaDiscoveryRequest {
        initial_resource_versions: versions.into(),
        ..wildcard(POLICY)
    });
    assert_eq!(
        client.settle(),
        [("policy", names(&["changed", "new"]), names(&["gone"]))]
    );
}

#[test]
fn after_a_nack_nothing_is_resent_until_the_next_change() {
    let mut client = Client::new(&[(POLICY, "p")]);
    client.subscribe(POLICY);
    let first = client.push();
    let outcome = client.request(reply(&first[0], Some("p: bad")));
    assert_eq!(outcome, RequestOutcome::Nack(POLICY, "p: bad".into()));
    assert_eq!(
        client.session.report()["authorization"].rejected.as_deref(),
        Some("p: bad")
    );
    assert_eq!(client.settle(), []);
    client.publish(&[(POLICY, "p", Some("2"))]);
    assert_eq!(client.settle(), [("policy", names(&["p"]), vec![])]);
    assert_eq!(client.session.report()["authorization"].rejected, None);
}

#[test]
fn acks_with_a_stale_nonce_are_ignored() {
    let mut client = Client::new(&[(POLICY, "p")]);
    client.subscribe(POLICY);
    let first = client.push();
    client.acknowledge(&first);
    assert_eq!(
        client.request(reply(&first[0], None)),
        RequestOutcome::StaleNonce(POLICY)
    );
    assert!(client.session.is_idle());
}

#[test]
fn a_subscription_by_name_gets_those_resources_and_removals_for_missing_ones() {
    let mut client = Client::new(&[(POLICY, "a"), (POLICY, "b")]);
    // Subscribing to and unsubscribing from the wildcard at once starts an empty subscription.
    client.request(DeltaDiscoveryRequest {
        resource_names_subscribe: names(&["*"]),
        resource_names_unsubscribe: names(&["*"]),
        ..wildcard(POLICY)
    });
    assert_eq!(client.settle(), [("policy", vec![], vec![])]);
    let subscribe = names(&["a", "x"]);
    client.request(DeltaDiscoveryRequest {
        resource_names_subscribe: subscribe,
        ..wildcard(POLICY)
    });
    assert_eq!(client.settle(), [("policy", names(&["a"]), names(&["x"]))]);
    client.publish(&[
        (POLICY, "a", Some("2")),
        (POLICY, "b", Some("2")),
        (POLICY, "x", Some("1")),
    ]);
    assert_eq!(client.settle(), [("policy", names(&["a", "x"]), vec![])]);
    let unsubscribe = names(&["a"]);
    client.request(DeltaDiscoveryRequest {
        resource_names_unsubscribe: unsubscribe,
        ..wildcard(POLICY)
    });
    assert_eq!(client.settle(), [("policy", vec![], vec![])]);
    client.publish(&[(POLICY, "a", None), (POLICY, "x", None)]);
    assert_eq!(client.settle(), [("policy", vec![], names(&["x"]))]);
}

#[test]
fn a_name_subscribed_on_a_wildcard_stream_is_resent() {
    let mut client = Client::new(&[(POLICY, "p"), (POLICY, "q")]);
    client.subscribe(POLICY);
    client.settle();
    let again = names(&["p"]);
    client.request(DeltaDiscoveryRequest {
        resource_names_subscribe: again,
        ..wildcard(POLICY)
    });
    assert_eq!(client.settle(), [("policy", names(&["p"]), vec![])]);
    client.publish(&[(POLICY, "q", Some("2"))]);
    assert_eq!(
        client.settle(),
        [("policy", names(&["q"]), vec![])],
        "still a wildcard subscription"
    );
}

#[test]
fn an_unknown_type_gets_one_empty_response() {
    let mut client = Client::new(&[]);
    let request = DeltaDiscoveryRequest {
        type_url: "type/of.Tomorrow".into(),
        ..Default::default()
    };
    let RequestOutcome::UnknownType(response) = client.request(request) else {
        panic!("expected a response")
    };
    assert_eq!(response.type_url, "type/of.Tomorrow");
    assert_eq!(
        client.request(reply(&response, None)),
        RequestOutcome::Ignored
    );
}

#[test]
fn names_that_wait_for_an_ack_are_counted_even_after_an_unsubscribe() {
    let mut client = Client::new(&[(POLICY, "p")]);
    client.subscribe(POLICY);
    let in_flight = client.push();
    for number in 0..100 {
        let name = vec![format!("{number:0100}")];
        client.request(DeltaDiscoveryRequest {
            resource_names_subscribe: name.clone(),
            ..wildcard(POLICY)
        });
        client.request(DeltaDiscoveryRequest {
            resource_names_unsubscribe: name,
            ..wildcard(POLICY)
        });
    }
    assert!(client.session.held_bytes() >= 100 * 100);

    client.acknowledge(&in_flight);
    let responses = client.session.push(&client.cache.read()).unwrap();
    assert!(responses[0].held_bytes() >= 100 * 100);
    assert_eq!(client.session.held_bytes(), 0);
}

#[test]
fn the_number_of_names_is_bounded() {
    let mut session = Session::default();
    let many = (0..=MAX_NAMES).map(|i| i.to_string()).collect();
    let mut request = DeltaRequest {
        fields: wildcard(ADDRESS),
        ..DeltaRequest::default()
    };
    request.fields.resource_names_subscribe = many;
    assert_eq!(
        session.handle_request(request),
        Err(SessionError::TooManyNames)
    );
}

#[test]
fn a_response_shares_the_cached_bytes_and_is_not_affected_by_later_changes() {
    let mut client = Client::new(&[(POLICY, "a"), (POLICY, "b"), (POLICY, "c")]);
    client.subscribe(POLICY);
    client.settle();
    client.publish(&[(POLICY, "a", Some("2")), (POLICY, "b", None)]);
    let response = client.session.push(&client.cache.read()).unwrap().remove(0);
    let (_, sent) = response.updated.iter().next().unwrap();
    assert!(std::ptr::eq(
        sent,
        client.cache.read().table(POLICY).get("a").unwrap().1
    ));
    assert!(response.fields.removed_resources.is_empty());

    client.publish(&[(POLICY, "a", None), (POLICY, "b", Some("2"))]);
    let response = receive(response);
    assert_eq!(
        summarize(&response),
        ("policy", names(&["a"]), names(&["b"]))
    );
    assert_eq!(response.resources[0].resource.as_ref().unwrap().value, "2");
    client.acknowledge(&[response]);
    assert_eq!(client.settle(), [("policy", names(&["b"]), names(&["a"]))]);
}

#[test]
fn changes_between_a_version_list_and_the_first_push_are_sent() {
    let mut client = Client::new(&[(POLICY, "a"), (POLICY, "b"), (POLICY, "c")]);
    let version = model::output::xds::ResourceVersion::from_body(b"1");
    let versions = ["a", "b", "c"].map(|name| (name.to_owned(), version.to_string()));
    client.request(DeltaDiscoveryRequest {
        initial_resource_versions: versions.into(),
        ..wildcard(POLICY)
    });
    client.publish(&[(POLICY, "a", Some("2")), (POLICY, "b", None)]);
    assert_eq!(client.settle(), [("policy", names(&["a"]), names(&["b"]))]);
}

const SERVICE: ResourceType = ResourceType::WaypointService;

fn waypoint_change(waypoint: &str, name: &str, body: Option<&'static str>) -> ResourceChange {
    let waypoint = NamespacedName::new("x", waypoint);
    ResourceChange {
        key: ResourceKey::new(SERVICE, Some(waypoint), name),
        content: body.map_or(Content::Absent, |text| Content::Present(text.into())),
    }
}

/// A client that is an instance of this waypoint, or of none.
fn instance(waypoint: Option<&str>) -> Client {
    let mut client = Client::new(&[]);
    let waypoint = waypoint.map(|name| NamespacedName::new("x", name));
    client.session = Session::new(None, waypoint);
    let published = vec![
        waypoint_change("a", "x/s", Some("1")),
        waypoint_change("b", "x/t", Some("1")),
    ];
    client.cache.publish(published);
    client.subscribe(SERVICE);
    client
}

#[test]
fn a_waypoint_receives_only_the_services_that_it_serves() {
    let mut client = instance(Some("a"));
    assert_eq!(
        client.settle(),
        [("waypoint_service", names(&["x/s"]), names(&[]))]
    );
    client
        .cache
        .publish(vec![waypoint_change("b", "x/t", Some("2"))]);
    assert_eq!(client.settle(), []);
    // A service that moves to another waypoint is removed from the first and added to the second.
    client.cache.publish(vec![
        waypoint_change("a", "x/s", None),
        waypoint_change("b", "x/s", Some("1")),
    ]);
    assert_eq!(
        client.settle(),
        [("waypoint_service", names(&[]), names(&["x/s"]))]
    );
}

#[test]
fn other_clients_get_no_waypoint_resources_even_by_name() {
    let mut client = instance(None);
    assert_eq!(
        client.settle(),
        [("waypoint_service", names(&[]), names(&[]))]
    );
    let mut request = wildcard(SERVICE);
    request.resource_names_subscribe = names(&["x/s"]);
    client.request(request);
    assert_eq!(
        client.settle(),
        [("waypoint_service", names(&[]), names(&["x/s"]))]
    );
    client
        .cache
        .publish(vec![waypoint_change("a", "x/s", Some("3"))]);
    assert_eq!(client.settle(), []);
    let mut other = instance(Some("b"));
    let mut request = wildcard(SERVICE);
    request.resource_names_subscribe = names(&["x/s"]);
    other.settle();
    other.request(request);
    assert_eq!(
        other.settle(),
        [("waypoint_service", names(&[]), names(&["x/s"]))]
    );
}

#[test]
fn a_reconnecting_waypoint_gets_only_the_differences() {
    let mut client = Client::new(&[]);
    client.session = Session::new(None, Some(NamespacedName::new("x", "a")));
    let published = vec![
        waypoint_change("a", "x/s", Some("1")),
        waypoint_change("a", "x/t", Some("2")),
    ];
    client.cache.publish(published);
    let versions = [
        (
            "x/s",
            model::output::xds::ResourceVersion::from_body(b"1").to_string(),
        ),
        ("x/u", "old".to_owned()),
    ];
    client.request(DeltaDiscoveryRequest {
        initial_resource_versions: versions
            .map(|(name, version)| (name.to_owned(), version))
            .into(),
        ..wildcard(SERVICE)
    });
    assert_eq!(
        client.settle(),
        [("waypoint_service", names(&["x/t"]), names(&["x/u"]))]
    );
}

#[test]
fn keys_need_access_and_are_added_before_listeners_and_removed_after_them() {
    use ResourceType::{Gateway, GatewayRoute, GatewaySecret};
    let change = |kind, gateway, name, body| {
        let mut change = waypoint_change(gateway, name, body);
        change.key.kind = kind;
        change
    };
    let mut client = instance(Some("a"));
    client.cache.publish(vec![
        change(GatewaySecret, "a", "x/old", Some("1")),
        change(GatewaySecret, "b", "x/foreign", Some("1")),
    ]);
    client.settle();
    client.subscribe(GatewaySecret);
    assert_eq!(client.settle(), [("gateway_secret", vec![], vec![])]);
    assert!(client.session.set_key_access(KeyAccess::Granted));

    client.session = Session::new(None, Some(NamespacedName::new("x", "a")));
    assert!(!client.session.set_key_access(KeyAccess::Granted));
    for kind in [GatewayRoute, Gateway, GatewaySecret] {
        client.subscribe(kind);
    }
    assert_eq!(
        client.settle()[0],
        ("gateway_secret", names(&["x/old"]), vec![])
    );
    client.cache.publish(vec![
        change(GatewayRoute, "a", "route", Some("1")),
        change(GatewaySecret, "a", "x/old", None),
        change(Gateway, "a", "x/a", Some("1")),
        change(GatewaySecret, "a", "x/new", Some("1")),
    ]);
    let expected = [
        ("gateway_secret", names(&["x/new"]), vec![]),
        ("gateway", names(&["x/a"]), vec![]),
        ("gateway_route", names(&["route"]), vec![]),
        ("gateway_secret", vec![], names(&["x/old"])),
    ];
    assert_eq!(client.settle(), expected);
}

fn unknown(name: &str) -> ResourceChange {
    ResourceChange {
        content: Content::Unknown,
        ..waypoint_change("a", name, None)
    }
}

#[test]
fn a_reconnecting_client_keeps_an_unknown_resource_until_it_is_absent() {
    let mut client = Client::new(&[]);
    client.session = Session::new(None, Some(NamespacedName::new("x", "a")));
    client.cache.publish(vec![unknown("x/s")]);
    client.request(DeltaDiscoveryRequest {
        initial_resource_versions: [("x/s".to_owned(), "old".to_owned())].into(),
        ..wildcard(SERVICE)
    });
    assert_eq!(
        client.settle(),
        [("waypoint_service", names(&[]), names(&[]))]
    );

    client
        .cache
        .publish(vec![waypoint_change("a", "x/s", None)]);
    assert_eq!(
        client.settle(),
        [("waypoint_service", names(&[]), names(&["x/s"]))]
    );
}

#[test]
fn a_reconnecting_client_keeps_the_workloads_of_an_unknown_cluster() {
    keeps_the_workloads_of_west(&UnknownClusters::Named(["west".to_owned()].into()));
}

#[test]
fn a_reconnecting_client_keeps_all_remote_workloads_while_the_remote_secrets_are_unknown() {
    keeps_the_workloads_of_west(&UnknownClusters::AllExcept("east".to_owned()));
}

fn keeps_the_workloads_of_west(unknown: &UnknownClusters) {
    let mut client = Client::new(&[]);
    client.cache.set_unknown_clusters(unknown.clone());
    let held = ["west//Pod/a/b", "east//Pod/a/b", "west/service.example"];
    let reconnect = |client: &mut Client| {
        client.session = Session::default();
        client.subscribe(POLICY);
        client.settle();
        client.request(DeltaDiscoveryRequest {
            initial_resource_versions: held.map(|name| (name.into(), "old".into())).into(),
            ..wildcard(ResourceType::Address)
        });
        client.settle().remove(0).2
    };
    assert_eq!(reconnect(&mut client), [held[1], held[2]]);

    client.cache.retain_unknown_clusters(unknown);
    assert_eq!(client.pushed(), []);
    client
        .cache
        .retain_unknown_clusters(&UnknownClusters::default());
    assert!(client.session.push(&client.cache.read()).is_err());
    assert_eq!(reconnect(&mut client).len(), held.len());
}

#[test]
fn a_new_client_gets_the_last_content_of_an_unknown_resource() {
    let mut client = instance(Some("a"));
    client.cache.publish(vec![unknown("x/s")]);
    assert_eq!(
        client.settle(),
        [("waypoint_service", names(&["x/s"]), names(&[]))]
    );
}
