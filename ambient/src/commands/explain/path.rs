// SPDX-License-Identifier: Apache-2.0
//! One way that a call can take, and its verdict.

use std::net::IpAddr;

use admin_api::cause::{Cause, Code};
use admin_api::explain::Decision;
use admin_api::ztunnel::Hop;
use serde::Serialize;

/// The worst comes first.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "camelCase")]
pub(crate) enum Verdict {
    NotAllowed,
    /// Nothing that was checked refuses the call, but something was not checked.
    Unknown,
    Allowed,
}

/// The decision of one proxy.
#[derive(Debug, Clone, Default)]
pub(super) struct Step {
    /// How the call has reached the proxy. `None` at the sender's own ztunnel.
    pub(super) hop: Option<Hop>,
    /// Where the hop starts.
    pub(super) source_ip: Option<IpAddr>,
    /// Set if the hop enters another cluster.
    pub(super) cluster: Option<String>,
    pub(super) decision: Decision,
    pub(super) last_failure: Option<String>,
    pub(super) last_failure_cause: Cause,
}

impl Step {
    pub(super) fn verdict(&self) -> Verdict {
        if !self.decision.allowed {
            Verdict::NotAllowed
        } else if self.decision.unchecked.is_empty() {
            Verdict::Allowed
        } else {
            Verdict::Unknown
        }
    }

    /// As the proxy has written it.
    pub(super) fn reason(&self) -> String {
        match self.verdict() {
            Verdict::Unknown => self.decision.unchecked.join("; "),
            Verdict::Allowed | Verdict::NotAllowed => self.decision.reason.clone(),
        }
    }

    /// Whether the call ends here for this cause.
    pub(super) fn fails_with(&self, code: &Code) -> bool {
        !self.decision.allowed && self.decision.cause.code == *code
    }

    /// Where the decision is made.
    pub(super) fn place(&self) -> &str {
        self.hop.as_ref().map_or("the client's ztunnel", |hop| {
            hop.server
                .as_ref()
                .map_or(&hop.address, |server| &server.workload)
        })
    }
}

#[derive(Debug, Clone, Default)]
pub(super) struct Path {
    pub(super) steps: Vec<Step>,
    /// Its endpoint cannot be connected to, and the proxy then takes another path.
    pub(super) is_retried: bool,
}

impl Path {
    pub(super) fn after(mut self, step: Step) -> Self {
        self.steps.insert(0, step);
        self
    }

    /// The last step with the worst verdict. Among those that allow, one with a matching rule says most.
    pub(super) fn deciding_step(&self) -> &Step {
        let worst = self.steps.iter().rev().min_by_key(|step| {
            (
                step.verdict(),
                step.decision.cause.code != Code::AllowedByRule,
            )
        });
        worst.expect("broken invariant: a path has a step")
    }

    pub(super) fn verdict(&self) -> Verdict {
        self.deciding_step().verdict()
    }
}

/// Among the paths from one proxy, marks the connect failures for which the same backend has another endpoint.
pub(super) fn mark_retried(paths: &mut [Path]) {
    let backend = |path: &Path| {
        path.steps.first().map(|step| {
            (
                step.decision.destination.clone(),
                step.decision.subset.clone(),
            )
        })
    };
    let cannot_connect = |path: &Path| {
        path.steps
            .iter()
            .take(2)
            .any(|step| !step.decision.allowed && step.decision.is_retried)
    };
    let reachable = Vec::from_iter(
        paths
            .iter()
            .filter(|path| !cannot_connect(path))
            .map(backend),
    );
    for path in paths {
        path.is_retried |= cannot_connect(path) && reachable.contains(&backend(path));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn path(decisions: [Decision; 2]) -> Path {
        Path {
            steps: decisions
                .map(|decision| Step {
                    decision,
                    ..Step::default()
                })
                .into(),
            is_retried: false,
        }
    }

    #[test]
    fn a_path_with_an_unchecked_step_is_never_allowed() {
        assert_eq!(
            path([
                Decision::unknown("a plugin"),
                Decision::allowing("allowed by a")
            ])
            .verdict(),
            Verdict::Unknown
        );
        assert_eq!(
            path([
                Decision::unknown("a plugin"),
                Decision::refusing(Code::Denied, "denied")
            ])
            .verdict(),
            Verdict::NotAllowed
        );
    }

    #[test]
    fn a_connect_failure_is_retried_only_within_its_backend() {
        let to = |backend: &str, last| {
            path([
                Decision {
                    destination: Some(backend.to_owned()),
                    ..Decision::allowing("")
                },
                last,
            ])
        };
        let closed = || Decision {
            is_retried: true,
            ..Decision::refusing(Code::NotListening, "nothing listens")
        };
        let mut paths = [
            to("a", closed()),
            to("a", Decision::allowing("")),
            to("a", Decision::refusing(Code::Denied, "denied")),
            to("b", closed()),
        ];
        mark_retried(&mut paths);
        assert_eq!(
            paths.map(|path| path.is_retried),
            [true, false, false, false]
        );
    }
}
