// SPDX-License-Identifier: Apache-2.0
//! The tour's scenarios, as a table of source, destination, kind of traffic and expected result.

use serde::{Deserialize, Serialize};

use crate::tour::{Transport, Verdict};

/// One connection test.
#[derive(Debug, Clone)]
pub struct Scenario {
    pub path: &'static str,
    pub source: &'static str,
    /// The display name.
    pub destination: &'static str,
    pub target: Target,
    pub traffic: TrafficKind,
    pub reporter: Reporter,
    pub expected: Expectation,
}

/// Which proxy's log and metrics are checked.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Reporter {
    /// The destination's, where policies are enforced.
    Destination,
    /// The source's, because the destination has no proxy.
    Source,
}

/// The address that the client connects to.
#[derive(Debug, Clone, Copy)]
pub enum Target {
    Pod {
        name: &'static str,
        family: Family,
        port: u16,
    },
    Address(&'static str),
    /// A host name that the application resolves, and that only the mesh's DNS proxy can answer.
    Name {
        host: &'static str,
        port: u16,
    },
}

impl Target {
    pub(super) fn is_ipv6(self) -> bool {
        match self {
            Self::Pod { family, .. } => matches!(family, Family::V6),
            Self::Address(text) => text.starts_with('['),
            Self::Name { .. } => false,
        }
    }
}

#[derive(Debug, Clone, Copy)]
pub enum Family {
    V4,
    V6,
}

/// The kind of traffic that the client sends.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum TrafficKind {
    /// A text sent and echoed.
    Echo,
    /// The server sends first.
    Greet,
    /// HTTP requests, until every endpoint has responded.
    Requests,
}

/// The expected observations.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Expectation {
    pub transport: Transport,
    pub verdict: Verdict,
    pub source_identity: Option<String>,
    pub destination_identity: Option<String>,
    /// The policy that must be reported as the deciding one.
    pub policy: Option<String>,
    /// The pods that must each have responded.
    pub answered_by: Vec<String>,
}

const ECHO_PORT: u16 = 9000;
const GREET_PORT: u16 = 9001;

fn id(namespace: &str, account: &str) -> Option<String> {
    Some(format!(
        "spiffe://cluster.local/ns/{namespace}/sa/{account}"
    ))
}

fn allowed(source: (&str, &str), destination: (&str, &str)) -> Expectation {
    Expectation {
        transport: Transport::MutualTls,
        verdict: Verdict::Allowed,
        source_identity: id(source.0, source.1),
        destination_identity: id(destination.0, destination.1),
        policy: None,
        answered_by: Vec::new(),
    }
}

impl Expectation {
    fn denied_by(mut self, policy: &str) -> Self {
        self.verdict = Verdict::Denied;
        self.policy = Some(policy.into());
        self
    }

    fn allowed_by(mut self, policy: &str) -> Self {
        self.policy = Some(policy.into());
        self
    }

    /// Plaintext, so neither side has an identity.
    fn plaintext(mut self) -> Self {
        self.transport = Transport::Plaintext;
        (self.source_identity, self.destination_identity) = (None, None);
        self
    }

    fn answered_by(mut self, pods: &[&str]) -> Self {
        self.answered_by = pods.iter().map(|pod| (*pod).to_owned()).collect();
        self
    }
}

fn pod(name: &'static str, port: u16) -> Target {
    Target::Pod {
        name,
        family: Family::V4,
        port,
    }
}

/// All scenarios of the tour.
pub fn all() -> Vec<Scenario> {
    let client = ("shop", "client");
    let untrusted = ("shop", "stranger");
    let web = ("shop", "web");
    let legacy = ("outside", "legacy");
    vec![
        Scenario {
            path: "pod, other node",
            source: "shop/client",
            destination: "shop/web-b",
            target: pod("shop/web-b", ECHO_PORT),
            traffic: TrafficKind::Echo,
            reporter: Reporter::Destination,
            expected: allowed(client, web),
        },
        Scenario {
            path: "pod, same node",
            source: "shop/client",
            destination: "shop/web-a",
            target: pod("shop/web-a", ECHO_PORT),
            traffic: TrafficKind::Echo,
            reporter: Reporter::Destination,
            expected: allowed(client, web),
        },
        Scenario {
            path: "Service, both nodes",
            source: "shop/client",
            destination: "shop/web (10.96.0.10)",
            target: Target::Address("10.96.0.10:80"),
            traffic: TrafficKind::Requests,
            reporter: Reporter::Destination,
            expected: allowed(client, web).answered_by(&["web-a", "web-b"]),
        },
        Scenario {
            path: "Service, by its name",
            source: "shop/client",
            destination: "web.shop",
            target: Target::Name {
                host: "web.shop",
                port: 80,
            },
            traffic: TrafficKind::Requests,
            reporter: Reporter::Destination,
            expected: allowed(client, web).answered_by(&["web-a", "web-b"]),
        },
        Scenario {
            path: "headless Service",
            source: "shop/client",
            destination: "shop/web-headless",
            target: pod("shop/web-b", GREET_PORT),
            traffic: TrafficKind::Greet,
            reporter: Reporter::Destination,
            expected: allowed(client, web),
        },
        Scenario {
            path: "pod, IPv6",
            source: "shop/client",
            destination: "shop/web-b",
            target: Target::Pod {
                name: "shop/web-b",
                family: Family::V6,
                port: ECHO_PORT,
            },
            traffic: TrafficKind::Echo,
            reporter: Reporter::Destination,
            expected: allowed(client, web),
        },
        Scenario {
            path: "Service, IPv6",
            source: "shop/client",
            destination: "shop/web (fd96::10)",
            target: Target::Address("[fd96::10]:9000"),
            traffic: TrafficKind::Echo,
            reporter: Reporter::Destination,
            expected: allowed(client, web),
        },
        Scenario {
            path: "into the mesh",
            source: "outside/legacy",
            destination: "shop/web-b",
            target: pod("shop/web-b", ECHO_PORT),
            traffic: TrafficKind::Echo,
            reporter: Reporter::Destination,
            expected: allowed(legacy, web).plaintext(),
        },
        Scenario {
            path: "out of the mesh",
            source: "shop/client",
            destination: "outside/legacy",
            target: pod("outside/legacy", ECHO_PORT),
            traffic: TrafficKind::Echo,
            reporter: Reporter::Source,
            expected: allowed(client, legacy).plaintext(),
        },
        Scenario {
            path: "ALLOW policy, named",
            source: "shop/client",
            destination: "shop/vault",
            target: Target::Address("10.96.0.20:9000"),
            traffic: TrafficKind::Echo,
            reporter: Reporter::Destination,
            expected: allowed(client, ("shop", "vault")).allowed_by("shop/vault-clients"),
        },
        Scenario {
            path: "ALLOW policy, not named",
            source: "shop/stranger",
            destination: "shop/vault",
            target: Target::Address("10.96.0.20:9000"),
            traffic: TrafficKind::Echo,
            reporter: Reporter::Destination,
            expected: allowed(untrusted, ("shop", "vault")).denied_by("shop/vault-clients"),
        },
        Scenario {
            path: "DENY policy, other port",
            source: "shop/stranger",
            destination: "shop/web-b",
            target: pod("shop/web-b", ECHO_PORT),
            traffic: TrafficKind::Echo,
            reporter: Reporter::Destination,
            expected: allowed(untrusted, web),
        },
        Scenario {
            path: "DENY policy, its port",
            source: "shop/stranger",
            destination: "shop/web-b",
            target: pod("shop/web-b", GREET_PORT),
            traffic: TrafficKind::Greet,
            reporter: Reporter::Destination,
            expected: allowed(untrusted, web).denied_by("shop/web-refuses-stranger"),
        },
        Scenario {
            path: "STRICT, by the mesh",
            source: "shop/client",
            destination: "strict/ledger",
            target: Target::Address("10.96.0.30:9000"),
            traffic: TrafficKind::Echo,
            reporter: Reporter::Destination,
            expected: allowed(client, ("strict", "ledger")),
        },
        Scenario {
            path: "STRICT, plaintext",
            source: "outside/legacy",
            destination: "strict/ledger",
            target: pod("strict/ledger", ECHO_PORT),
            traffic: TrafficKind::Echo,
            reporter: Reporter::Destination,
            expected: allowed(legacy, ("strict", "ledger"))
                .plaintext()
                .denied_by("istio-system/istio_converted_static_strict"),
        },
    ]
}
