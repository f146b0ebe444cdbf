// SPDX-License-Identifier: Apache-2.0
//! Fuzzes the DNS proxy: queries from pods, upstream responses and resolv.conf.
//!
//! The first byte selects the input: 0 a query, 1 a query and its response (each length-prefixed), 2 a resolv.conf.

use std::net::IpAddr;
use std::sync::LazyLock;
use std::time::{Duration, Instant};

use mesh::{LocalConfig, Store};
use rand::SeedableRng as _;
use rand::rngs::StdRng;
use ztunnel::config::Ipv6;
use ztunnel::dns::answer::{self, Answer, ExtendedError, Transport};
use ztunnel::dns::cache::{Cache, MAX_TTL};
use ztunnel::dns::message::{self, Family, Query, Rcode};
use ztunnel::dns::names::{self, Client, Decision, Domains, NameScope};
use ztunnel::dns::resolv_conf::ResolvConf;

const MESH: &str = r#"
workloads:
- {uid: w, name: w, namespace: shop, serviceAccount: w, trustDomain: cluster.local, workloadIps: ["10.0.0.1", "fd00::1"],
   protocol: HBONE, node: n, network: "", services: {shop/headless.shop.svc.cluster.local: {80: 80}}}
policies: []
services:
- {name: cart, namespace: shop, hostname: cart.shop.svc.cluster.local, vips: ["/10.96.0.1", "/fd96::1"], ports: {80: 80}}
- {name: headless, namespace: shop, hostname: headless.shop.svc.cluster.local, vips: [], ports: {80: 80}}
- {name: all, namespace: shop, hostname: "*.example.com", vips: ["/10.96.0.2"], ports: {80: 80}}
- {name: api, namespace: other, hostname: api.example.com, vips: ["/10.96.0.3"], ports: {80: 80}}
"#;

static STORE: LazyLock<Store> = LazyLock::new(|| {
    let mut store = Store::new(None);
    let _changes = LocalConfig::parse(MESH)
        .expect("valid local config")
        .load_into(&mut store);
    store
});

static DOMAINS: LazyLock<Domains> = LazyLock::new(|| Domains {
    cluster: "cluster.local".into(),
    preferred_namespace: None,
});

const CLIENT: Client<'static> = Client {
    namespace: "shop",
    network: "",
    cluster: "",
    ipv6: Ipv6::Enabled,
};

pub(crate) fn run(data: &[u8]) {
    match data.split_first() {
        Some((0, message)) => check_query(message),
        Some((1, rest)) => {
            let mut parts = crate::input::parts(rest).map(|(_, part)| part);
            if let (Some(query), Some(response)) = (parts.next(), parts.next()) {
                check_response(query, response);
            }
        }
        Some((_, text)) => {
            let Ok(text) = std::str::from_utf8(text) else {
                return;
            };
            let conf = ResolvConf::parse(text);
            assert!(conf.servers.len() <= 8 && conf.attempts <= 5);
            assert!(!conf.timeout.is_zero() && conf.timeout.as_secs() <= 30);
            assert!(conf.servers.iter().all(|server| !server.ip().is_loopback()));
        }
        None => {}
    }
}

/// Checks the handling of a query from a pod.
fn check_query(message: &[u8]) {
    let query = match Query::parse(message) {
        Ok(query) => query,
        Err(error) => {
            let reply = error
                .rcode()
                .and_then(|rcode| message::header_only_response(message, rcode));
            if let Some(reply) = reply {
                assert_eq!(reply[..2], message[..2]);
                assert!(reply.len() <= message.len(), "no amplification");
                assert_ne!(message::rcode_of(&reply), Rcode::NO_ERROR);
            }
            return;
        }
    };
    let _shown = query.display_name();
    if let Some(host) = query.host() {
        let rebuilt = Query::for_host(&host, query.record_type).expect("a parsed host makes a valid query");
        assert_eq!(rebuilt.host(), Some(host));
    }
    for transport in [Transport::Udp, Transport::Tcp] {
        let limit = match (transport, query.edns) {
            (Transport::Tcp, _) => 65_535,
            (Transport::Udp, Some(edns)) => usize::from(edns.payload.max(512)),
            (Transport::Udp, None) => 512,
        };
        let check = |response: &[u8]| {
            assert!(message::is_response_to(&query, query.id(), response));
            assert!(response.len() <= limit, "{} of {limit}", response.len());
        };
        let reason = "r".repeat(300);
        check(&answer::error_response(
            &query,
            transport,
            Rcode::SERVER_FAILURE,
            ExtendedError::Other,
            &reason,
        ));
        let many = Answer {
            alias_of: Some("web.shop.svc.cluster.local".to_owned()),
            addresses: (0..5000u32)
                .map(|n| IpAddr::from(n.to_be_bytes()))
                .collect(),
        };
        check(&answer::answer(&query, transport, &many));
        let decide = || {
            names::decide(
                &STORE,
                &DOMAINS,
                CLIENT,
                &query,
                &mut StdRng::seed_from_u64(1),
            )
        };
        let decision = decide();
        assert_eq!(decision, decide(), "the decision is deterministic");
        let Decision::Answer(records) = decision else {
            assert!(
                matches!(decision, Decision::Forward(NameScope::External)) || query.family().is_none()
            );
            continue;
        };
        let response = answer::answer(&query, transport, &records);
        check(&response);
        let is_supported_version = query.edns.is_none_or(|edns| edns.version == 0);
        if let Some(family) = query.family()
            && is_supported_version
            && !message::is_truncated(&response)
        {
            assert_eq!(message::addresses_in(&response, family), records.addresses);
        }
    }
}

/// Checks the handling of an upstream response to a query.
fn check_response(query: &[u8], response: &[u8]) {
    let records = [Family::V4, Family::V6].map(|family| message::records_in(response, family));
    let max_records = usize::from(message::answer_count(response)).min(response.len() / 11);
    assert!(records.iter().map(Vec::len).sum::<usize>() <= max_records);
    let Ok(query) = Query::parse(query) else {
        return;
    };
    if !message::is_response_to(&query, query.id(), response) {
        return;
    }
    let mut changed = response.to_vec();
    message::nxdomain_to_nodata(&mut changed);
    assert_ne!(message::rcode_of(&changed), Rcode::NAME_ERROR);
    message::set_id(&mut changed, 7);
    assert!(
        message::is_response_to(&query, 7, &changed)
            || message::rcode_of(&changed) == Rcode::NO_ERROR
    );
    assert_eq!(
        message::is_truncated(response),
        message::is_truncated(&changed)
    );
    // A cached response is replayed unchanged, except that its TTLs decrease.
    let now = Instant::now();
    let mut cache = Cache::default();
    cache.insert(&query, Transport::Udp, response, now);
    if let Some(cached) = cache.get(&query, Transport::Udp, now) {
        assert_eq!(cached, response);
        let ttl = message::min_ttl(response).expect("a cached response has a TTL");
        let half = u64::from(ttl.min(60) / 2);
        let later = now + Duration::from_secs(half);
        if let Some(older) = cache.get(&query, Transport::Udp, later) {
            assert_eq!(older.len(), response.len());
            assert_eq!(message::min_ttl(&older), Some(ttl - half as u32));
        }
        assert!(
            cache
                .get(&query, Transport::Udp, now + MAX_TTL)
                .is_none()
        );
    }
}
