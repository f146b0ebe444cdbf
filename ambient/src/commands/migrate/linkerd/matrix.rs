// SPDX-License-Identifier: Apache-2.0
//! Who may call each port and route of each workload, before and after each step. No I/O.
//!
//! Steps 1, 2 and 5 change no path and no policy. Step 3 adds waypoints. In step 4, a caller and a pod move separately.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Write as _;
use std::net::IpAddr;

use cluster::{Document, Kind};
use kinds::ObjectKey;
use linkerd_policy::{Authentication, IdentityMatch, Inbound, Reference, Settings};
use model::analysis::{self, Deployed};
use model::installation::Installation;
use serde::Serialize;

use super::callers::{Call, Caller, DataPlane, Port};
use super::waypoints::{self, Waypoints};
use super::workloads::Workload;
use crate::output::escape;

/// The table names this many callers in a row. JSON has all.
const CALLERS_IN_TABLE: usize = 5;

/// Whether a call is allowed at each moment.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct Allowed {
    now: bool,
    with_waypoints: bool,
    caller_moved: bool,
    pod_moved: bool,
    both_moved: bool,
}

impl Allowed {
    fn in_order(self) -> [bool; 5] {
        [
            self.now,
            self.with_waypoints,
            self.caller_moved,
            self.pod_moved,
            self.both_moved,
        ]
    }

    fn changes(self) -> bool {
        self.in_order().contains(&!self.now)
    }

    /// Whether the call fails only if the pod moves before its caller.
    pub(super) fn needs_caller_first(self) -> bool {
        self.now && self.caller_moved && self.both_moved && !self.pod_moved
    }
}

/// Calls whose result changes in the same way.
#[derive(Debug, Serialize)]
pub(super) struct Difference {
    /// As in `Deployment shop/web`.
    pub(super) workload: String,
    port: u16,
    /// As in `HTTPRoute metrics`, or `probe`. `None` for all other traffic.
    route: Option<String>,
    /// `None` for calls to the workload's own address, also through a headless Service.
    service: Option<String>,
    pub(super) callers: Vec<String>,
    pub(super) allowed: Allowed,
}

/// What handles a workload's traffic now, and after step 4.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Move {
    before: DataPlane,
    after: DataPlane,
}

impl Move {
    const SIDECAR_TO_AMBIENT: Self = Self {
        before: DataPlane::Sidecar,
        after: DataPlane::Ambient,
    };

    fn staying(plane: DataPlane) -> Self {
        Self {
            before: plane,
            after: plane,
        }
    }

    fn of(workload: &Workload<'_>) -> Self {
        match (workload.has_moved(), workload.keeps_sidecar()) {
            (true, _) => Self::staying(DataPlane::Ambient),
            (false, true) => Self::staying(DataPlane::Sidecar),
            (false, false) => Self::SIDECAR_TO_AMBIENT,
        }
    }
}

/// `others` are the objects that are no meshed workloads.
pub(super) fn differences(
    workloads: &[Workload<'_>],
    others: &[Document],
    planned: &Waypoints,
    installation: &Installation,
) -> Vec<Difference> {
    let Some(settings) = &installation.linkerd else {
        return Vec::new();
    };

    let objects = |have_moved: bool| {
        let workloads = workloads.iter().map(|workload| match Move::of(workload) {
            Move {
                before: DataPlane::Ambient,
                ..
            } => workload.moved(&settings.namespace),
            Move {
                after: DataPlane::Ambient,
                ..
            } if have_moved => workload.moved(&settings.namespace),
            _ => workload.with_sidecar(&settings.namespace),
        });
        Vec::from_iter(others.iter().cloned().chain(workloads))
    };
    let steps = [
        objects(false),
        waypoints::add(&objects(false), planned),
        waypoints::add(&objects(true), planned),
    ];
    let deployed = steps
        .each_ref()
        .map(|objects| Deployed::new(objects, installation.clone()));
    let access = deployed
        .each_ref()
        .map(|deployed| deployed.index().linkerd_access());

    let mut callers =
        BTreeSet::from([(Caller::outside_the_mesh(), Move::staying(DataPlane::None))]);
    let mut destinations = Vec::new();
    for workload in workloads {
        callers.insert((workload.caller(settings), Move::of(workload)));
        destinations.push((workload.document, Move::of(workload)));
    }
    for machine in others
        .iter()
        .filter(|object| object.kind() == "ExternalWorkload")
    {
        let caller = Caller::with_identity(machine.text("/spec/meshTLS/identity"), settings);
        callers.insert((caller, Move::staying(DataPlane::Sidecar)));
        destinations.push((machine, Move::staying(DataPlane::Sidecar)));
    }

    let mut found = Vec::new();
    for (document, moves) in destinations {
        let key = key_of(document);
        for number in access[0].ports(&key) {
            let compiled = access
                .each_ref()
                .map(|access| Port::compile(number, access.port(&key, number)?, settings));
            if let [Some(now), Some(with_waypoints), Some(moved)] = compiled {
                let port = PortSteps {
                    number,
                    now,
                    with_waypoints,
                    moved,
                    moves,
                };
                found.extend(port.differences(&title(document), &callers, settings));
            }
        }
    }
    found
}

/// The key of the object itself, or of a pod of its template.
fn key_of(document: &Document) -> ObjectKey {
    let pod = analysis::pod_of(document);
    let object = pod.as_ref().unwrap_or(document);
    let kind = Kind::find(object.group(), object.kind()).unwrap_or(Kind::Pod);
    ObjectKey::namespaced(kind, object.namespace(), object.name())
}

pub(super) fn title(document: &Document) -> String {
    format!(
        "{} {}/{}",
        document.kind(),
        document.namespace(),
        document.name()
    )
}

/// One port of a workload at each step.
struct PortSteps {
    number: u16,
    now: Port,
    with_waypoints: Port,
    moved: Port,
    moves: Move,
}

impl PortSteps {
    fn differences(
        &self,
        workload: &str,
        known: &BTreeSet<(Caller, Move)>,
        settings: &Settings,
    ) -> Vec<Difference> {
        let policy = &self.now.at_sidecar;
        let addresses = sample_addresses(policy);
        let mut named = callers_without_workload(policy, known, settings);
        named.retain(|(caller, _)| !self.now.has_waypoint(caller));
        let ports = [&self.now, &self.with_waypoints, &self.moved];
        let services: BTreeSet<_> = ports.iter().flat_map(|port| port.services.keys()).collect();

        let mut routes =
            Vec::from_iter(policy.routes().iter().map(|route| route.reference.clone()));
        if routes.is_empty() {
            routes.push(Reference::default_named("default"));
        }

        let mut found = Vec::new();
        for route in &routes {
            for service in [None].into_iter().chain(services.iter().copied().map(Some)) {
                let mut groups = BTreeMap::<Allowed, BTreeSet<&str>>::new();
                for (caller, moves) in known.iter().chain(&named) {
                    let results = addresses.iter().map(|&source_ip| {
                        let call = Call {
                            caller,
                            from: moves.before,
                            source_ip,
                            service,
                            route,
                        };
                        self.decide(call, moves.after)
                    });
                    for allowed in results.filter(|allowed| allowed.changes()) {
                        groups.entry(allowed).or_default().insert(&caller.name);
                    }
                }

                found.extend(groups.into_iter().map(|(allowed, callers)| Difference {
                    workload: workload.to_owned(),
                    port: self.number,
                    route: match route.is_default() {
                        true => Some(route.name.clone()).filter(|name| name != "default"),
                        false => Some(route.to_string()),
                    },
                    service: service.map(ToString::to_string),
                    callers: callers.into_iter().map(str::to_owned).collect(),
                    allowed,
                }));
            }
        }
        found
    }

    /// `from` is the caller's data plane after step 4.
    fn decide(&self, call: Call<'_>, from: DataPlane) -> Allowed {
        let (Move { before, after }, moved_call) = (self.moves, Call { from, ..call });
        Allowed {
            now: self.now.admits(before, call),
            with_waypoints: self.with_waypoints.admits(before, call),
            caller_moved: self.with_waypoints.admits(before, moved_call),
            pod_moved: self.moved.admits(after, call),
            both_moved: self.moved.admits(after, moved_call),
        }
    }
}

fn authorizations(policy: &Inbound) -> impl Iterator<Item = &linkerd_policy::Authorization> {
    let of_routes = policy
        .routes()
        .iter()
        .flat_map(|route| &route.authorizations);
    policy.authorizations.iter().chain(of_routes)
}

/// A caller's address is not known, so each is tried from one address for each combination of authorizations that cover it.
fn sample_addresses(policy: &Inbound) -> Vec<IpAddr> {
    let networks = authorizations(policy).flat_map(|one| &one.networks);
    let ends = networks.flat_map(|network| [network.net.network(), network.net.broadcast()]);
    let by_coverage: BTreeMap<Vec<bool>, IpAddr> = ([IpAddr::from([0; 4])].into_iter().chain(ends))
        .map(|ip| {
            (
                authorizations(policy).map(|one| one.covers(ip)).collect(),
                ip,
            )
        })
        .collect();
    by_coverage.into_values().collect()
}

/// The service accounts that a policy names and no workload of the input runs as.
fn callers_without_workload(
    policy: &Inbound,
    known: &BTreeSet<(Caller, Move)>,
    settings: &Settings,
) -> BTreeSet<(Caller, Move)> {
    let listed = authorizations(policy).flat_map(|one| match &one.authentication {
        Authentication::Identities(listed) => &listed[..],
        Authentication::Unauthenticated | Authentication::Tls => &[],
    });
    let callers = listed.filter_map(|entry| match entry {
        IdentityMatch::Exact(name) if !name.contains("://") => {
            Some(Caller::with_identity(name, settings))
        }
        _ => None,
    });
    callers
        .filter(|caller| known.iter().all(|(other, _)| other != caller))
        .map(|caller| (caller, Move::SIDECAR_TO_AMBIENT))
        .collect()
}

/// The section of the text report.
pub(super) fn table(differences: &[Difference]) -> String {
    if differences.is_empty() {
        return "\nNo step changes who may call a workload.\n".to_owned();
    }

    // Most ports have such a change, which would hide the others.
    let (probes, differences): (Vec<_>, Vec<_>) = differences
        .iter()
        .partition(|one| one.allowed.now && one.route.as_deref() == Some("probe"));
    let mut text = "\nChanges in who may call a workload\n".to_owned();
    let probed = BTreeSet::from_iter(probes.iter().map(|one| (&one.workload, one.port)));
    for (workload, port) in probed {
        let _ = writeln!(
            text,
            "  {}, port {port}: the paths of its probes close for callers that its policy does not authorize, except the kubelet",
            escape(workload)
        );
    }
    if !differences.is_empty() {
        text += "  In step 4, either the caller or the pod moves first. \"By address\" is a call to the pod, not to a Service.\n";
        text += "    NOW      STEP 3   CALLER MOVED  POD MOVED  BOTH MOVED  CALLERS\n";
    }

    let heading = |difference: &Difference| {
        let Difference { workload, port, .. } = difference;
        let route = difference
            .route
            .as_ref()
            .map(|route| format!(", {route}"))
            .unwrap_or_default();
        match &difference.service {
            Some(service) => format!("{workload}, port {port}{route}, through Service {service}"),
            None => format!("{workload}, port {port}{route}, by address"),
        }
    };
    for group in differences.chunk_by(|a, b| heading(a) == heading(b)) {
        let _ = writeln!(text, "  {}", escape(&heading(group[0])));
        for Difference {
            callers, allowed, ..
        } in group
        {
            let [now, waypoints, caller, pod, both] = allowed
                .in_order()
                .map(|is_allowed| if is_allowed { "allowed" } else { "denied" });
            let (shown, rest) = callers.split_at(callers.len().min(CALLERS_IN_TABLE));
            let mut names = escape(&shown.join(", "));
            if !rest.is_empty() {
                let _ = write!(names, " and {} more", rest.len());
            }
            let _ = writeln!(
                text,
                "    {now:9}{waypoints:9}{caller:14}{pod:11}{both:12}{names}"
            );
        }
    }
    text
}
