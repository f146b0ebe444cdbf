// SPDX-License-Identifier: Apache-2.0

use std::collections::BTreeMap;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use http::HeaderMap;
use mesh::address::{NamespacedHostname, Ports};
use mesh::service::{LoadBalancer, Mode, Scope};
use mesh::workload::Membership;
use mesh::{Endpoint, EndpointHealth};
use proto::waypoint::SessionPersistence;
use rand::SeedableRng as _;
use rand::rngs::StdRng;

use super::*;
use crate::route::session::{Session, UnixTime};
use crate::route::{Destination, Protocol, RuleName};
use crate::traffic::outlier::OutlierPolicy;
use crate::traffic::retry::AttemptOutcome;

const HOST: &str = "cart.shop.svc.cluster.local";

/// A service with endpoints `a`, `b`, ... Those with upper-case names are on the waypoint's node.
struct Fixture {
    store: Store,
    service: Arc<Service>,
    waypoint: Workload,
    health: EndpointHealth,
    outliers: OutlierDetector,
    loads: EndpointLoads,
    slow_start: SlowStart,
    min_health_percent: u32,
    subset: Option<BTreeSet<String>>,
    locality: Option<LocalityPolicy>,
    tried: Vec<Endpoint>,
    now: Instant,
}

fn endpoint(name: &str) -> Endpoint {
    Endpoint {
        workload: name.into(),
        port: 8080,
    }
}

fn workload(name: &str) -> Workload {
    let identity = "spiffe://cluster.local/ns/shop/sa/cart".parse().unwrap();
    let mut workload = Workload::new(name, "shop", identity);
    workload.addresses = ["10.0.0.1".parse().unwrap()].into();
    let is_near = name.chars().all(char::is_uppercase);
    workload.node = if is_near { "here" } else { "there" }.into();
    workload.services = vec![Membership {
        service: NamespacedHostname::new("shop", HOST),
        ports: Ports::from_iter([(80, 8080)]),
    }]
    .into();
    workload
}

fn mesh(endpoints: &[&str]) -> Fixture {
    let mut store = Store::new(None);
    let mut service = Service::new("shop", HOST);
    service.ports = Ports::from_iter([(80, 8080)]);
    service.load_balancer = LoadBalancer {
        routing_preferences: vec![Scope::Node],
        mode: Mode::Failover,
        ..LoadBalancer::default()
    };
    store.upsert_service(service);
    for name in endpoints {
        store.upsert_workload(workload(name));
    }
    let service = store.service("shop", HOST).unwrap().clone();
    let now = Instant::now();
    let loads = EndpointLoads::default();
    let loads = loads.with_endpoints(
        endpoints.iter().map(|name| endpoint(name)),
        |_| Arc::default(),
        now,
    );
    Fixture {
        store,
        service,
        waypoint: workload("WAYPOINT"),
        health: EndpointHealth::default(),
        outliers: OutlierDetector::default(),
        loads,
        slow_start: SlowStart::default(),
        min_health_percent: 0,
        subset: None,
        locality: None,
        tried: Vec::new(),
        now,
    }
}

impl Fixture {
    fn eject(&mut self, name: &str) {
        let policy = OutlierPolicy {
            consecutive_gateway: 1,
            max_percent: 100,
            ..OutlierPolicy::default()
        };
        let ejected = self.outliers.record_outcome(
            &policy,
            &endpoint(name),
            AttemptOutcome::Status(503),
            100,
            self.now,
        );
        assert!(ejected.is_some());
    }

    fn set_active(&self, name: &str, requests: u32) {
        let load = self.loads.get(&endpoint(name)).unwrap();
        load.counter().store(requests, Ordering::Relaxed);
    }

    fn pick(
        &self,
        pin: Option<SessionPin>,
        strategy: PickStrategy,
        rng: &mut StdRng,
    ) -> Result<String, NoEndpoint> {
        let request = PickRequest {
            service: &self.service,
            port: 80,
            pin,
            strategy,
            access: RemoteAccess::Direct,
        };
        let context = PickContext {
            health: &self.health,
            tried: &self.tried,
            now: self.now,
        };
        let view = BalancerView {
            context,
            outliers: &self.outliers,
            loads: &self.loads,
            slow_start: self.slow_start,
            min_health_percent: self.min_health_percent,
            fails_if_all_ejected: false,
            subset: self.subset.as_ref(),
            locality: self.locality.as_ref(),
        };
        let picked = pick(&self.store, &self.waypoint, request, view, rng)?;
        assert_eq!(picked.port, 8080);
        Ok(picked.workload.uid.to_string())
    }

    /// Counts how often each endpoint is chosen in 1,000 picks.
    fn picks(&self, strategy: PickStrategy) -> BTreeMap<String, u32> {
        let mut rng = StdRng::seed_from_u64(1);
        let mut counts = BTreeMap::new();
        for _ in 0..1000 {
            let picked = self.pick(None, strategy, &mut rng).unwrap();
            *counts.entry(picked).or_default() += 1;
        }
        counts
    }

    fn names(&self, strategy: PickStrategy) -> String {
        let picks = self.picks(strategy);
        picks.into_keys().collect::<Vec<_>>().join(" ")
    }
}

#[test]
fn nearest_endpoints_are_preferred_and_ejected_ones_skipped() {
    let mut mesh = mesh(&["A", "B", "c", "d"]);
    assert_eq!(mesh.names(PickStrategy::LeastRequest), "A B");
    mesh.eject("A");
    assert_eq!(mesh.names(PickStrategy::LeastRequest), "B");
    // Outlier ejections cause failover, as connect failures do.
    mesh.health.record_failure(&endpoint("B"), mesh.now);
    assert_eq!(mesh.names(PickStrategy::LeastRequest), "c d");
    mesh.tried = vec![endpoint("c")];
    assert_eq!(mesh.names(PickStrategy::LeastRequest), "d");
    // If all are unhealthy, the nearest are used again.
    mesh.tried.clear();
    mesh.eject("c");
    mesh.eject("d");
    assert_eq!(mesh.names(PickStrategy::LeastRequest), "B");
    mesh.eject("B");
    assert_eq!(mesh.names(PickStrategy::LeastRequest), "A");
    mesh.now += Duration::from_secs(31);
    assert_eq!(mesh.names(PickStrategy::LeastRequest), "A B");
}

#[test]
fn subset_overrides_ejection_and_session_pin() {
    let mut mesh = mesh(&["a", "b", "c"]);
    mesh.subset = Some(["a".to_owned(), "gone".to_owned()].into());
    assert_eq!(mesh.names(PickStrategy::LeastRequest), "a");
    mesh.eject("a");
    assert_eq!(mesh.names(PickStrategy::LeastRequest), "a");
    let picked = mesh.pick(
        Some(pin("b")),
        PickStrategy::Random,
        &mut StdRng::seed_from_u64(1),
    );
    assert_eq!(picked.as_deref(), Ok("a"));
    mesh.tried.push(endpoint("a"));
    let mut rng = StdRng::seed_from_u64(1);
    assert_eq!(
        mesh.pick(None, PickStrategy::Random, &mut rng),
        Err(NoEndpoint::AllTried)
    );
    mesh.tried.clear();
    mesh.subset = Some(["gone".to_owned()].into());
    assert_eq!(
        mesh.pick(None, PickStrategy::Random, &mut rng),
        Err(NoEndpoint::Empty)
    );
}

#[test]
fn traffic_policy_overrides_the_services_locality_settings() {
    use proto::waypoint as wire;
    let mut mesh = mesh(&["A", "b", "c"]);
    for (name, region) in [("A", "eu"), ("b", "us"), ("c", "us")] {
        let mut moved = workload(name);
        moved.locality = Arc::new(mesh::workload::Locality {
            region: region.into(),
            ..Default::default()
        });
        mesh.store.upsert_workload(moved);
    }
    mesh.waypoint.locality = Arc::new(mesh::workload::Locality {
        region: "us".into(),
        ..Default::default()
    });
    assert_eq!(mesh.names(PickStrategy::Random), "A");
    let by_region = wire::LocalityPreference {
        scopes: vec![wire::locality_preference::Scope::Region.into()],
        ..Default::default()
    };
    mesh.locality = Some(LocalityPolicy::compile(&by_region).unwrap());
    assert_eq!(mesh.names(PickStrategy::Random), "b c");
    // Connect failures and ejections cause failover to another region.
    mesh.eject("b");
    mesh.health.record_failure(&endpoint("c"), mesh.now);
    assert_eq!(mesh.names(PickStrategy::Random), "A");
    mesh.now += Duration::from_secs(31);
    let share = |to: &str, weight| wire::locality_preference::Share {
        to: to.into(),
        weight,
    };
    let shares = wire::LocalityPreference {
        distribute: vec![wire::locality_preference::Distribution {
            from: "us".into(),
            to: vec![share("us", 80), share("eu", 20)],
        }],
        ..Default::default()
    };
    mesh.locality = Some(LocalityPolicy::compile(&shares).unwrap());
    let picks = mesh.picks(PickStrategy::LeastRequest);
    let far = picks.get("A").copied().unwrap_or_default();
    assert!((150..250).contains(&far), "{picks:?}");
    // Requests with the same key always go to the same endpoint.
    for key in [b"anna", b"bert"] {
        let picks = mesh.picks(PickStrategy::Hash(Key::new(key)));
        assert_eq!(picks.len(), 1, "{picks:?}");
    }
}

#[test]
fn all_endpoints_are_used_when_all_are_ejected() {
    let mut mesh = mesh(&["a", "b"]);
    mesh.eject("a");
    mesh.eject("b");
    assert_eq!(mesh.names(PickStrategy::LeastRequest), "a b");
}

#[test]
fn all_endpoints_are_used_below_the_panic_threshold() {
    let mut mesh = mesh(&["a", "b", "c", "d"]);
    mesh.eject("a");
    mesh.health.record_failure(&endpoint("b"), mesh.now);
    assert_eq!(mesh.names(PickStrategy::LeastRequest), "c d");
    mesh.min_health_percent = 50;
    assert_eq!(mesh.names(PickStrategy::LeastRequest), "c d");
    mesh.min_health_percent = 51;
    assert_eq!(mesh.names(PickStrategy::LeastRequest), "a b c d");
    // The threshold also applies if there are only connect failures.
    mesh.now += Duration::from_secs(31);
    mesh.health.record_failure(&endpoint("b"), mesh.now);
    assert_eq!(mesh.names(PickStrategy::LeastRequest), "a c d");
    mesh.min_health_percent = 76;
    assert_eq!(mesh.names(PickStrategy::LeastRequest), "a b c d");
}

#[test]
fn round_robin_is_even_and_weighted() {
    let mesh = mesh(&["a", "b", "c"]);
    let mut rng = StdRng::seed_from_u64(1);
    let mut counts = BTreeMap::<_, u32>::new();
    let mut last = String::new();
    for sequence in 0..300 {
        let picked = mesh
            .pick(None, PickStrategy::RoundRobin(sequence), &mut rng)
            .unwrap();
        assert_ne!(picked, last, "{sequence}");
        *counts.entry(picked.clone()).or_default() += 1;
        last = picked;
    }
    assert!(
        counts.values().all(|count| (97..=103).contains(count)),
        "{counts:?}"
    );
    let mut weighted = [0; 3];
    for sequence in 0..1000 {
        weighted[round_robin_index(sequence, [1, 0, 3].into_iter()).unwrap()] += 1;
    }
    assert!(
        (247..=253).contains(&weighted[0]) && weighted[1] == 0,
        "{weighted:?}"
    );
    assert_eq!(round_robin_index(5, [0, 0].into_iter()), None);
    // Random picks are even too.
    let random = mesh.picks(PickStrategy::Random);
    assert!(
        random.values().all(|count| (260..400).contains(count)),
        "{random:?}"
    );
}

#[test]
fn least_request_picks_the_less_busy_endpoint() {
    let mesh = mesh(&["a", "b"]);
    mesh.set_active("a", 3);
    assert_eq!(mesh.names(PickStrategy::LeastRequest), "b");
}

#[test]
fn peak_ewma_picks_the_faster_endpoint() {
    let mesh = mesh(&["a", "b"]);
    for (name, millis) in [("a", 200), ("a", 200), ("b", 10), ("b", 10)] {
        let latency = Duration::from_millis(millis);
        mesh.loads
            .record_latency(&endpoint(name), latency, mesh.now);
    }
    assert_eq!(mesh.names(PickStrategy::PeakEwma), "b");
    // Until its load makes the slow endpoint the cheaper one.
    mesh.set_active("b", 30);
    assert_eq!(mesh.names(PickStrategy::PeakEwma), "a");
}

#[test]
fn keys_stay_with_their_endpoint() {
    let mesh = mesh(&["a", "b", "c"]);
    let mut rng = StdRng::seed_from_u64(1);
    let mut owners = BTreeSet::new();
    for user in 0..50 {
        let strategy = PickStrategy::Hash(Key::new(format!("user-{user}").as_bytes()));
        let owner = mesh.pick(None, strategy, &mut rng).unwrap();
        for _ in 0..5 {
            assert_eq!(mesh.pick(None, strategy, &mut rng), Ok(owner.clone()));
        }
        owners.insert(owner);
    }
    assert_eq!(owners.len(), 3);
}

#[test]
fn slow_start_limits_traffic_to_new_endpoints() {
    let mut mesh = mesh(&["a", "b"]);
    mesh.slow_start.window = Duration::from_secs(100);
    mesh.store.upsert_workload(workload("new"));
    let all = ["a", "b", "new"].map(endpoint);
    mesh.loads = mesh.loads.with_endpoints(all, |_| Arc::default(), mesh.now);
    // The load stays equal, so only the weights decide.
    let early = mesh.picks(PickStrategy::LeastRequest)["new"];
    mesh.now += Duration::from_secs(100);
    let late = mesh.picks(PickStrategy::LeastRequest)["new"];
    assert!(
        (20..100).contains(&early) && (280..390).contains(&late),
        "{early} {late}"
    );
}

fn pin(name: &str) -> SessionPin {
    let rule = RuleName {
        kind: "HTTPRoute".into(),
        namespace: "shop".into(),
        route: "r".into(),
        rule: "#0".into(),
    };
    let session = Session::compile(&SessionPersistence::default(), &rule).unwrap();
    let destination = Destination {
        namespace: "shop".into(),
        hostname: HOST.into(),
        port: 80,
        protocol: Protocol::Http1,
        policy: Arc::default(),
    };
    let mut headers = HeaderMap::new();
    session.write(
        None,
        &destination,
        &endpoint(name),
        UnixTime(1),
        &mut headers,
    );
    let cookie = headers["set-cookie"].clone();
    session
        .read(
            &HeaderMap::from_iter([(http::header::COOKIE, cookie)]),
            UnixTime(1),
        )
        .unwrap()
}

#[test]
fn session_stays_pinned_while_its_endpoint_is_healthy() {
    let mut mesh = mesh(&["A", "B", "c"]);
    let mut rng = StdRng::seed_from_u64(1);
    let mut pick = |mesh: &Fixture, name: &str| {
        mesh.pick(Some(pin(name)), PickStrategy::LeastRequest, &mut rng)
            .unwrap()
    };
    // The pinned endpoint is used regardless of locality.
    for _ in 0..20 {
        assert_eq!(pick(&mesh, "c"), "c");
    }
    // A pin to a workload outside the service is ignored.
    assert_ne!(pick(&mesh, "WAYPOINT"), "WAYPOINT");
    mesh.tried = vec![endpoint("c")];
    assert_ne!(pick(&mesh, "c"), "c");
    mesh.tried.clear();
    mesh.eject("c");
    assert_ne!(pick(&mesh, "c"), "c");
    mesh.health.record_failure(&endpoint("A"), mesh.now);
    assert_eq!(pick(&mesh, "A"), "B");
}

#[test]
fn error_explains_why_no_endpoint_is_available() {
    let none = mesh(&[]);
    let mut mesh = mesh(&["a"]);
    mesh.tried = vec![endpoint("a")];
    let mut rng = StdRng::seed_from_u64(1);
    assert_eq!(
        mesh.pick(None, PickStrategy::LeastRequest, &mut rng),
        Err(NoEndpoint::AllTried)
    );
    assert_eq!(
        none.pick(None, PickStrategy::PeakEwma, &mut rng),
        Err(NoEndpoint::Empty)
    );
}

/// Runs clients against endpoints `a` and `b` for a simulated minute. `millis` gives a response time from the endpoint,
/// the number of its earlier requests and the second. Returns `a`'s percentage of the requests in each ten seconds.
fn shares_over_time(clients: usize, millis: impl Fn(&str, u32, u64) -> u64) -> [u32; 6] {
    let mut mesh = mesh(&["a", "b"]);
    let (start, rng) = (mesh.now, &mut StdRng::seed_from_u64(1));
    let mut requests = [[0_u32; 2]; 6];
    let mut pending: Vec<(Instant, &str, Duration)> = Vec::new();
    loop {
        let second = (mesh.now - start).as_secs();
        if second >= 60 {
            return requests.map(|[a, b]| 100 * a / (a + b).max(1));
        }
        while pending.len() < clients {
            let picked = mesh.pick(None, PickStrategy::PeakEwma, rng).unwrap();
            let index = usize::from(&*picked == "b");
            let name = ["a", "b"][index];
            let earlier = requests.iter().map(|period| period[index]).sum();
            requests[second as usize / 10][index] += 1;
            let latency = Duration::from_millis(millis(name, earlier, second));
            pending.push((mesh.now + latency, name, latency));
            mesh.loads
                .get(&endpoint(name))
                .unwrap()
                .counter()
                .fetch_add(1, Ordering::Relaxed);
        }
        pending.sort_unstable();
        let (now, name, latency) = pending.remove(0);
        mesh.now = now;
        mesh.loads
            .get(&endpoint(name))
            .unwrap()
            .counter()
            .fetch_sub(1, Ordering::Relaxed);
        mesh.loads.record_latency(&endpoint(name), latency, now);
    }
}

#[test]
fn a_slow_response_a_cold_start_or_a_small_difference_starves_no_endpoint() {
    for clients in [1, 4, 16] {
        for slow_request in [0, 50] {
            let shares = shares_over_time(clients, |name, earlier, _| match name {
                "a" if earlier == slow_request => 2000,
                "a" => 22,
                _ => 20,
            });
            let is_fair = shares.iter().all(|share| (30..=70).contains(share));
            assert!(is_fair, "{clients} clients: {shares:?}");
        }
    }
}

#[test]
fn a_slow_endpoint_is_avoided_until_it_has_recovered() {
    for clients in [1, 4, 16] {
        let shares = shares_over_time(clients, |name, _, second| match name {
            "a" if second < 30 => 500,
            _ => 10,
        });
        let is_avoided = shares[..3].iter().all(|share| *share < 5);
        let is_back = shares[4..].iter().all(|share| (40..=60).contains(share));
        assert!(is_avoided && is_back, "{clients} clients: {shares:?}");
    }
}
