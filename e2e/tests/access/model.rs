// SPDX-License-Identifier: Apache-2.0
//! The reference model: who may call a pod of [`super::site`]. It shares no code with the proxies.

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Caller {
    /// Empty outside the cluster.
    pub namespace: &'static str,
    /// `None` for a caller that connects in plaintext.
    pub account: Option<&'static str>,
}

pub(super) const WAYPOINT: Caller = Caller {
    namespace: "site",
    account: Some("wp"),
};

#[derive(Debug, Clone, Copy)]
pub(super) enum Source {
    Any,
    Namespace(&'static str),
    NotNamespace(&'static str),
    Principal(Caller),
}

#[derive(Debug, Clone, Copy)]
pub(super) struct Rule {
    pub source: Source,
    pub path: Option<&'static str>,
    pub port: Option<u16>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Action {
    Allow,
    Deny,
}

#[derive(Debug, Clone)]
pub(super) struct Policy {
    pub action: Action,
    pub rules: Vec<Rule>,
    pub is_dry_run: bool,
}

#[derive(Debug, Clone)]
pub(super) struct Service {
    pub name: &'static str,
    pub port: u16,
    pub is_headless: bool,
    /// If not, it has a route to a Service that does.
    pub selects_pod: bool,
    pub has_waypoint: bool,
    pub policies: Vec<Policy>,
}

#[derive(Debug, Clone)]
pub(super) struct Mesh {
    pub services: Vec<Service>,
    pub of_waypoint: Vec<Policy>,
    /// Those that select the pod.
    pub of_pod: Vec<Policy>,
}

/// The target port of all Services.
pub(super) const TARGET_PORT: u16 = 8080;

#[derive(Debug, Clone, Copy)]
pub(super) struct Call {
    pub caller: Caller,
    /// The Service whose address it dials, or to which a gateway routes it.
    pub service: Option<&'static str>,
    /// Whether a ztunnel captures it at its source, and so would send it to that Service's waypoint.
    pub is_captured: bool,
    /// Whether that waypoint is in another cluster, which has none of the policies.
    pub waypoint_lacks_policies: bool,
    pub pod_port: u16,
    pub path: &'static str,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Verdict {
    Served,
    Refused,
    /// The policies allow it. But one has an HTTP condition and no waypoint, and may refuse its whole connection.
    MayBeRefused,
}

/// A request as one set of policies sees it.
#[derive(Clone, Copy)]
struct View {
    caller: Caller,
    port: u16,
    path: &'static str,
    /// Set for the pod's policies if the call has passed the waypoint: whether an ALLOW rule there has named its source.
    allowed_by_source: Option<bool>,
}

impl Source {
    fn matches(self, action: Action, view: View) -> bool {
        let View { caller, .. } = view;
        let is_in = |namespace, admits: bool| {
            // The address of a plaintext caller proves nothing, so it counts only against it.
            caller.namespace == namespace && (caller.account.is_some() || !admits)
                || admits && view.allowed_by_source == Some(true) && WAYPOINT.namespace == namespace
        };
        match self {
            Self::Any => true,
            Self::Namespace(namespace) => is_in(namespace, action == Action::Allow),
            Self::NotNamespace(namespace) => !is_in(namespace, action == Action::Deny),
            Self::Principal(named) => {
                named == caller || named == WAYPOINT && view.allowed_by_source.is_some()
            }
        }
    }
}

impl Rule {
    fn matches(&self, action: Action, view: View) -> bool {
        let is_path = |path: &str| {
            view.path == path || action == Action::Deny && view.path.replace("//", "/") == path
        };
        // A rule with an HTTP condition is always about the original caller.
        let view = View {
            allowed_by_source: view.allowed_by_source.filter(|_| self.path.is_none()),
            ..view
        };
        self.source.matches(action, view)
            && self.path.is_none_or(is_path)
            && self.port.is_none_or(|port| port == view.port)
    }
}

fn enforced<'p>(policies: impl IntoIterator<Item = &'p Policy>) -> Vec<&'p Policy> {
    policies.into_iter().filter(|it| !it.is_dry_run).collect()
}

fn matching<'p>(policies: &[&'p Policy], action: Action, view: View) -> Vec<&'p Rule> {
    let policies = policies.iter().filter(|it| it.action == action);
    let rules = policies.flat_map(|it| &it.rules);
    rules.filter(|rule| rule.matches(action, view)).collect()
}

fn allow(policies: &[&Policy], view: View) -> bool {
    matching(policies, Action::Deny, view).is_empty()
        && (policies.iter().all(|it| it.action == Action::Deny)
            || !matching(policies, Action::Allow, view).is_empty())
}

fn read_requests(policies: &[&Policy]) -> bool {
    let mut rules = policies.iter().flat_map(|it| &it.rules);
    rules.any(|rule| rule.path.is_some())
}

impl Mesh {
    fn policies_of<'m>(&'m self, service: &'m Service) -> Vec<&'m Policy> {
        let of_waypoint = self.of_waypoint.iter().filter(|_| service.has_waypoint);
        enforced(service.policies.iter().chain(of_waypoint))
    }

    fn is_guard(&self, service: &Service) -> bool {
        service.selects_pod
            && (!enforced(&service.policies).is_empty()
                || !service.is_headless && !self.policies_of(service).is_empty())
    }

    pub(super) fn verdict(&self, call: Call) -> Verdict {
        let at = |port| View {
            caller: call.caller,
            port,
            path: call.path,
            allowed_by_source: None,
        };
        let is_target = call.pod_port == TARGET_PORT;
        let mut guards = Vec::from_iter(self.services.iter().filter(|it| self.is_guard(it)));
        guards.retain(|_| is_target);
        let mut at_pod = at(call.pod_port);

        let called = self
            .services
            .iter()
            .find(|it| Some(it.name) == call.service);
        if let Some(service) = called.filter(|it| it.has_waypoint && call.is_captured) {
            let mut policies = self.policies_of(service);
            policies.retain(|_| !call.waypoint_lacks_policies);
            let view = at(service.port);
            if !allow(&policies, view) {
                return Verdict::Refused;
            }
            let names_source =
                |rule: &&Rule| matches!(rule.source, Source::Namespace(_) | Source::Principal(_));
            let allowing = matching(&policies, Action::Allow, view);
            at_pod.allowed_by_source = Some(allowing.iter().any(names_source));
            if service.selects_pod && !enforced(&service.policies).is_empty() {
                guards.retain(|it| call.waypoint_lacks_policies && it.name == service.name);
            }
        }

        let of_pod = enforced(&self.of_pod);
        let is_allowed = |guard: &&Service| allow(&self.policies_of(guard), at(guard.port));
        if !allow(&of_pod, at_pod) || !guards.iter().all(is_allowed) {
            return Verdict::Refused;
        }

        let lacks_waypoint =
            |it: &&Service| !it.has_waypoint && read_requests(&self.policies_of(it));
        let mut of_port = self
            .services
            .iter()
            .filter(|it| is_target && it.selects_pod);
        let pod_lacks_waypoint = read_requests(&of_pod) && !of_port.any(|it| it.has_waypoint);
        if guards.iter().any(lacks_waypoint) || pod_lacks_waypoint {
            Verdict::MayBeRefused
        } else {
            Verdict::Served
        }
    }
}
