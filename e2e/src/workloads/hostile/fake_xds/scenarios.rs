// SPDX-License-Identifier: Apache-2.0
//! Named scenarios of the fake xDS server, most of them invalid responses.

use std::fmt;
use std::str::FromStr;
use std::time::Duration;

use clap::ValueEnum;
use prost::Message as _;
use proto::ads::DeltaDiscoveryResponse;
use proto::workload::{Address, Workload, address};
use proto::{ADDRESS_TYPE_URL, AUTHORIZATION_TYPE_URL};
use tonic::Status;
use xds::Resource;

use super::codec::RawResponse;
use super::snapshot::{Snapshot, response};

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum XdsScenario {
    /// Waits until two clients are connected.
    Wait,
    /// Bytes that are not a protobuf message.
    NoMessage,
    /// The first half of a valid message.
    CutMessage,
    /// Ends the stream with an error status.
    Refusal,
    /// All workloads and services, each with a truncated body.
    CutBodies,
    /// A resource without a body, and one without a name.
    Hollow,
    /// A resource type that no client subscribed to.
    UnknownType,
    /// A policy's type URL in an address response.
    WrongType,
    /// Workloads with invalid field values.
    BadFields,
    /// 1,000 undecodable resources.
    ManyBad,
    /// One valid workload of 4 MiB.
    Huge,
    /// Each valid resource between two invalid ones of the same name.
    Duplicates,
    /// Versions that are empty, decreasing, or 1 MiB long.
    Versions,
    /// 500 responses that each update an unused workload.
    Endless,
    /// Resends the same invalid resource after every NACK.
    Obstinacy,
    /// Removes resources that do not exist.
    RemoveUnknown,
    /// Removes every workload, service and policy.
    RemoveAll,
    /// Resends the whole snapshot and removes the workloads that other scenarios added.
    SendAll,
}

/// Minimum duration of [`XdsScenario::Obstinacy`].
pub(super) const MIN_RESEND_DURATION: Duration = Duration::from_secs(3);
/// It also continues until it has received more NACKs than this.
pub(super) const MIN_NACKS: usize = 10;

impl XdsScenario {
    /// Whether clients ACK or NACK each message. The other scenarios end the stream.
    pub(super) fn expects_replies(self) -> bool {
        !matches!(self, Self::NoMessage | Self::CutMessage | Self::Refusal)
    }
}

impl fmt::Display for XdsScenario {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let value = self.to_possible_value();
        f.write_str(value.as_ref().map_or("", |value| value.get_name()))
    }
}

impl FromStr for XdsScenario {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        ValueEnum::from_str(text.trim(), false)
    }
}

/// Returns a workload that does not exist in the cluster.
fn dummy_workload(name: &str) -> Workload {
    Workload {
        uid: format!("Kubernetes//Pod/nowhere/{name}"),
        name: name.to_owned(),
        namespace: "nowhere".into(),
        trust_domain: "cluster.local".into(),
        service_account: "nobody".into(),
        cluster_id: "Kubernetes".into(),
        ..Workload::default()
    }
}

fn resource(name: &str, version: &str, workload: Workload) -> Resource {
    let address = Address {
        r#type: Some(address::Type::Workload(workload)),
    };
    Resource {
        name: name.into(),
        version: version.to_owned(),
        body: address.encode_to_vec().into(),
    }
}

fn uid_resource(version: &str, workload: Workload) -> Resource {
    let name = workload.uid.clone();
    resource(&name, version, workload)
}

fn garbage(name: &str) -> Resource {
    Resource {
        name: name.into(),
        version: "1".into(),
        body: vec![0xff; 64].into(),
    }
}

/// Returns the messages to send for a scenario.
pub(super) fn script(scenario: XdsScenario, nonce: &str, snapshot: &Snapshot) -> Vec<RawResponse> {
    let addresses = |resources: &[Resource]| response(ADDRESS_TYPE_URL, nonce, resources, &[]);
    let names = |resources: &[Resource]| -> Vec<String> {
        resources
            .iter()
            .map(|resource| resource.name.to_string())
            .collect()
    };
    let removal = |type_url, names: &[String]| {
        let names: Vec<_> = names.iter().map(String::as_str).collect();
        response(type_url, nonce, &[], &names)
    };
    let messages: Vec<DeltaDiscoveryResponse> = match scenario {
        XdsScenario::Wait => vec![],
        XdsScenario::NoMessage => return vec![Ok(vec![0xff; 100])],
        XdsScenario::CutMessage => {
            let mut encoded = addresses(&snapshot.addresses).encode_to_vec();
            encoded.truncate(encoded.len() / 2);
            return vec![Ok(encoded)];
        }
        XdsScenario::Refusal => return vec![Err(Status::permission_denied("go away"))],
        XdsScenario::CutBodies => {
            let truncated = snapshot.addresses.iter().map(|resource| Resource {
                version: "cut".into(),
                body: resource.body.slice(..resource.body.len() - 1),
                ..resource.clone()
            });
            vec![addresses(&truncated.collect::<Vec<_>>())]
        }
        XdsScenario::Hollow => {
            let mut incomplete = addresses(&[garbage("hollow"), garbage("")]);
            incomplete.resources[0].resource = None;
            vec![incomplete]
        }
        XdsScenario::UnknownType => vec![response(
            "type.example/Nonsense",
            nonce,
            &[garbage("x")],
            &[],
        )],
        XdsScenario::WrongType => {
            let mut wrong = addresses(&[uid_resource("1", dummy_workload("disguised"))]);
            for resource in &mut wrong.resources {
                if let Some(body) = &mut resource.resource {
                    body.type_url = AUTHORIZATION_TYPE_URL.into();
                }
            }
            vec![wrong]
        }
        XdsScenario::BadFields => {
            let bad: Vec<_> = bad_fields()
                .map(|workload| uid_resource("1", workload))
                .collect();
            vec![addresses(&bad)]
        }
        XdsScenario::ManyBad => {
            let many: Vec<_> = (0..1000).map(|n| garbage(&format!("bad-{n}"))).collect();
            vec![addresses(&many)]
        }
        XdsScenario::Huge => {
            let mut huge = dummy_workload("huge");
            huge.workload_name = "x".repeat(4 << 20);
            vec![addresses(&[uid_resource("1", huge)])]
        }
        XdsScenario::Duplicates => {
            let all = snapshot.addresses.iter().flat_map(|resource| {
                [
                    garbage(&resource.name),
                    resource.clone(),
                    garbage(&resource.name),
                ]
            });
            vec![addresses(&all.collect::<Vec<_>>())]
        }
        XdsScenario::Versions => ["9", "", "1", &"v".repeat(1 << 20), "0"]
            .into_iter()
            .map(|version| addresses(&[uid_resource(version, dummy_workload("versions"))]))
            .collect(),
        XdsScenario::Endless => (0..500)
            .map(|number: u32| {
                let mut changing = dummy_workload("endless");
                changing.canonical_revision = number.to_string();
                addresses(&[uid_resource(&number.to_string(), changing)])
            })
            .collect(),
        XdsScenario::Obstinacy => vec![addresses(&[garbage("obstinate")])],
        XdsScenario::RemoveUnknown => vec![
            removal(ADDRESS_TYPE_URL, &["no/such.thing".into(), String::new()]),
            removal(AUTHORIZATION_TYPE_URL, &["no/such/policy".into()]),
        ],
        XdsScenario::RemoveAll => vec![
            removal(ADDRESS_TYPE_URL, &names(&snapshot.addresses)),
            removal(AUTHORIZATION_TYPE_URL, &names(&snapshot.policies)),
        ],
        XdsScenario::SendAll => {
            let leftover = ["huge", "versions", "endless"].map(|name| dummy_workload(name).uid);
            vec![
                response(AUTHORIZATION_TYPE_URL, nonce, &snapshot.policies, &[]),
                addresses(&snapshot.addresses),
                removal(ADDRESS_TYPE_URL, &leftover),
            ]
        }
    };
    messages
        .iter()
        .map(|message| Ok(message.encode_to_vec()))
        .collect()
}

/// Returns workloads that each have one invalid field.
fn bad_fields() -> impl Iterator<Item = Workload> {
    type Corrupt = fn(&mut Workload);
    let cases: [(&str, Corrupt); 5] = [
        ("three-bytes", |workload| {
            workload.addresses = vec![vec![1, 2, 3].into()]
        }),
        ("no-protocol", |workload| workload.tunnel_protocol = 77),
        ("no-account", |workload| {
            workload.service_account = "a b/c".into()
        }),
        ("no-domain", |workload| {
            workload.trust_domain = "no domain!".into()
        }),
        ("no-status", |workload| workload.status = 99),
    ];
    cases.into_iter().map(|(name, corrupt)| {
        let mut workload = dummy_workload(name);
        corrupt(&mut workload);
        workload
    })
}
