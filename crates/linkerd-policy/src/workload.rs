// SPDX-License-Identifier: Apache-2.0
//! What inbound policy needs to know about a pod, an ExternalWorkload and their namespace.

use std::sync::Arc;

use kinds::k8s_openapi::api::core::v1::{Container, Probe};
use kinds::k8s_openapi::apimachinery::pkg::util::intstr::IntOrString;
use kinds::linkerd::annotations::{DEFAULT_INBOUND_POLICY, OPAQUE_PORTS, REQUIRE_IDENTITY};
use kinds::linkerd::{ExternalWorkload, PortSet};
use kinds::{ObjectMeta, Pod, Problem, restriction};

use crate::selector::Labels;
use crate::settings::DefaultPolicy;

/// The annotations of a workload or namespace that apply to ports without a Server.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub struct Defaults {
    pub(crate) policy: Option<DefaultPolicy>,
    pub(crate) require_identity: Option<PortSet>,
    /// As written, because it may name ports.
    pub(crate) opaque_ports: Option<String>,
}

impl Defaults {
    /// No annotation is set.
    pub const NONE: Self = Self {
        policy: None,
        require_identity: None,
        opaque_ports: None,
    };

    /// An invalid value, or one under a misspelt or misplaced key, is replaced by the strictest one.
    pub fn parse(metadata: &ObjectMeta, problems: &mut Vec<Problem>) -> Self {
        let get = |key| metadata.annotations.as_ref()?.get(key);
        let mut report = |key, reason| {
            let field = format!("metadata.annotations[{key}]");
            problems.push(Problem::new(field, reason));
        };
        let restriction = |key: &'static str| match get(key) {
            Some(text) => Some(Ok(text)),
            None => {
                let (misspelt, _) = restriction::in_metadata(metadata, key).next()?;
                Some(Err(format!("is misspelt or misplaced as {misspelt}")))
            }
        };

        let policy = restriction(DEFAULT_INBOUND_POLICY).map(|text| {
            let policy = text.and_then(|text| text.parse());
            policy.unwrap_or_else(|reason| {
                report(DEFAULT_INBOUND_POLICY, format!("{reason}; deny applies"));
                DefaultPolicy::Deny
            })
        });
        let require_identity = restriction(REQUIRE_IDENTITY).map(|text| {
            text.and_then(|text| parse_ports(text))
                .unwrap_or_else(|reason| {
                    report(
                        REQUIRE_IDENTITY,
                        format!("{reason}; all ports require an identity"),
                    );
                    PortSet::from(1..=u16::MAX)
                })
        });
        Self {
            policy,
            require_identity,
            opaque_ports: get(OPAQUE_PORTS).cloned(),
        }
    }
}

fn parse_ports(text: &str) -> Result<PortSet, String> {
    let (ports, invalid) = PortSet::parse(text, &|_| None);
    match invalid.first() {
        None => Ok(ports),
        Some(entry) => Err(format!("{entry:?} is not a port or a port range")),
    }
}

/// Which proxy enforces a workload's policy.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum WorkloadKind {
    /// A pod without a Linkerd proxy.
    Pod,
    SidecarPod,
    External,
}

/// A pod or an ExternalWorkload.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub struct Workload {
    pub kind: WorkloadKind,
    pub labels: Arc<Labels>,
    /// Its named TCP ports. A name may be listed more than once.
    pub(crate) ports: Vec<(String, u16)>,
    /// The port and path of each HTTP probe, sorted.
    pub(crate) probes: Vec<(u16, String)>,
    pub(crate) defaults: Defaults,
}

impl Workload {
    pub fn from_pod(pod: &Pod, problems: &mut Vec<Problem>) -> Self {
        let containers = pod.spec.iter();
        let containers = containers.flat_map(|spec| {
            spec.containers
                .iter()
                .chain(spec.init_containers.iter().flatten())
        });
        let mut probes: Vec<_> = containers.clone().flat_map(probes).collect();
        probes.sort();
        probes.dedup();
        Self {
            kind: match kinds::linkerd::sidecar(pod) {
                Some(_) => WorkloadKind::SidecarPod,
                None => WorkloadKind::Pod,
            },
            labels: Arc::new(pod.metadata.labels.clone().unwrap_or_default()),
            ports: containers.flat_map(named_ports).collect(),
            probes,
            defaults: Defaults::parse(&pod.metadata, problems),
        }
    }

    /// The ports of its HTTP probes.
    pub fn probe_ports(&self) -> impl Iterator<Item = u16> {
        self.probes.iter().map(|(port, _)| *port)
    }

    pub fn from_external(workload: &ExternalWorkload, problems: &mut Vec<Problem>) -> Self {
        let ports = workload.spec.ports.iter();
        let ports = ports.filter_map(|port| {
            named_port(port.name.as_deref(), port.port, port.protocol.as_deref())
        });
        Self {
            kind: WorkloadKind::External,
            labels: Arc::new(workload.metadata.labels.clone().unwrap_or_default()),
            ports: ports.collect(),
            probes: Vec::new(),
            defaults: Defaults::parse(&workload.metadata, problems),
        }
    }
}

fn named_port(name: Option<&str>, number: i64, protocol: Option<&str>) -> Option<(String, u16)> {
    let is_tcp = protocol.is_none_or(|protocol| protocol.eq_ignore_ascii_case("TCP"));
    let number = u16::try_from(number)
        .ok()
        .filter(|number| is_tcp && *number > 0)?;
    Some((name?.to_owned(), number))
}

fn named_ports(container: &Container) -> impl Iterator<Item = (String, u16)> {
    let ports = container.ports.iter().flatten();
    ports.filter_map(|port| {
        named_port(
            port.name.as_deref(),
            port.container_port.into(),
            port.protocol.as_deref(),
        )
    })
}

fn probes(container: &Container) -> impl Iterator<Item = (u16, String)> {
    let target = |probe: &Probe| {
        let request = probe.http_get.as_ref()?;
        let port = match &request.port {
            IntOrString::Int(number) => u16::try_from(*number).ok()?,
            IntOrString::String(name) => {
                named_ports(container)
                    .find(|(own, _)| own.eq_ignore_ascii_case(name))?
                    .1
            }
        };
        let path = request.path.as_deref().unwrap_or_default();
        let path = path.split(['?', '#']).next().unwrap_or_default();
        // The kubelet adds a missing slash.
        Some((port, format!("/{}", path.strip_prefix('/').unwrap_or(path))))
    };
    let probes = [
        &container.liveness_probe,
        &container.readiness_probe,
        &container.startup_probe,
    ];
    probes.into_iter().flatten().filter_map(target)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(key: &str, value: &str) -> (Defaults, Vec<Problem>) {
        let pod =
            format!(r#"{{"metadata": {{"name": "a", "annotations": {{"{key}": {value}}}}}}}"#);
        let pod = kinds::read_object(kinds::Kind::Pod, &pod).unwrap();
        let mut problems = Vec::new();
        (Defaults::parse(pod.metadata(), &mut problems), problems)
    }

    #[test]
    fn a_misspelt_or_unreadable_annotation_has_its_strictest_value() {
        for (key, strictest) in [
            (DEFAULT_INBOUND_POLICY, r#""deny""#),
            (REQUIRE_IDENTITY, r#""1-65535""#),
        ] {
            let misspelt = key.replace("inbound", "inbuond");
            for (written, value) in [(key, "null"), (key, "[80]"), (&misspelt, strictest)] {
                let (defaults, problems) = parse(written, value);
                assert_eq!(defaults, parse(key, strictest).0, "{written}: {value}");
                assert_eq!(problems.len(), 1);
            }
        }
    }
}
