// SPDX-License-Identifier: Apache-2.0

use super::release::ZTUNNEL_TIMEOUT;
use super::*;
use crate::enroll::PodNetwork;
use crate::zds::server::{DrainReport, PodAck};

fn labels(mode: &str) -> Labels {
    [("istio.io/dataplane-mode".to_owned(), mode.to_owned())].into()
}

fn pod(uid: &str) -> Pod {
    Pod {
        uid: uid.into(),
        namespace: "shop".into(),
        name: "web".into(),
        service_account: "web".into(),
        labels: Labels::new(),
        annotations: Labels::new(),
        network: PodNetwork::Isolated,
        phase: PodPhase::Running,
        ips: Vec::new(),
        redirection: None,
        has_linkerd_sidecar: false,
        named_ports: Vec::new(),
        probed_ports: [].into(),
    }
}

fn sandbox(uid: &str, ino: u64) -> Sandbox {
    Sandbox {
        uid: uid.into(),
        namespace: "shop".into(),
        name: "web".into(),
        container_id: None,
        netns: "/run/netns/web".into(),
        dev: 4,
        ino,
        ips: vec!["10.77.0.2".parse().unwrap()],
        captured: false,
    }
}

/// A sandbox that a previous agent captured.
fn captured(uid: &str, ino: u64) -> Sandbox {
    Sandbox {
        captured: true,
        ..sandbox(uid, ino)
    }
}

fn state(sandboxes: &[Sandbox]) -> AgentState {
    let options = NodeOptions {
        enrolment: EnrolmentSettings::default(),
        families: Families::Dual,
        dns: Dns::Untouched,
        exclusion_namespaces: Vec::new(),
        denies_egress: false,
        probe_sources: ProbeSources::default(),
        probe_key: None,
        release_deadline: Duration::from_secs(300),
    };
    let sandboxes = sandboxes
        .iter()
        .map(|sandbox| (sandbox.uid.clone(), sandbox.clone()))
        .collect();
    let mut state = AgentState::new(options, sandboxes);
    state.namespace_applied("shop", labels("ambient"), Annotations::default());
    state
}

fn ack(state: &mut AgentState, uid: &str, ino: u64, error: &str) {
    let ack = PodAck::new(NetnsId { dev: 4, ino }, error.into(), 1);
    state.set_acks([(uid.to_owned(), ack)].into());
}

/// Simulates a drain report from the ztunnel that serves the pod in sandbox 1.
fn report(state: &mut AgentState, uid: &str, open: u64, plaintext: bool) {
    let mut ack = PodAck::new(NetnsId { dev: 4, ino: 1 }, String::new(), 1);
    ack.reports.insert(1, DrainReport { open, plaintext });
    state.set_acks([(uid.to_owned(), ack)].into());
}

/// Completes all pending steps successfully, and returns their descriptions.
fn reconcile(state: &mut AgentState, origin: RuleOrigin) -> Vec<String> {
    reconcile_at(state, origin, Instant::now())
}

fn reconcile_at(state: &mut AgentState, origin: RuleOrigin, now: Instant) -> Vec<String> {
    let mut done = Vec::new();
    while let Some(step) = state.next_steps(now).into_iter().next() {
        assert!(done.len() < 10, "steps do not converge: {done:?}");
        match step {
            Step::Capture { sandbox, options } => {
                state.captured(&sandbox, options, origin);
                done.push(format!("capture {}", sandbox.uid));
            }
            Step::CheckDnsListener { sandbox } => {
                state.dns_listener_checked(&sandbox, true, now);
                done.push(format!("check DNS listener in {}", sandbox.uid));
            }
            Step::CheckUdpListeners { sandbox } => {
                state.udp_listeners_checked(&sandbox, Udp::Captured);
                done.push(format!("check UDP listeners in {}", sandbox.uid));
            }
            Step::AnnotateUdp { uid, value, .. } => {
                state.udp_annotated(&uid, value);
                done.push(format!("annotate UDP of {uid} {value:?}"));
            }
            Step::ReduceCapture {
                sandbox,
                options,
                scope,
            } => {
                state.capture_reduced(&sandbox, options, scope);
                done.push(format!("reduce {} to {scope:?}", sandbox.uid));
            }
            Step::Release { sandbox } => {
                state.released(&sandbox);
                done.push(format!("release {}", sandbox.uid));
            }
            Step::Annotate { uid, value, .. } => {
                state.annotated(&uid, value);
                done.push(format!(
                    "annotate {uid} {}",
                    value.map_or("nothing", Redirection::as_str)
                ));
            }
            Step::RemoveSandbox { sandbox } => {
                state.sandbox_removed(&sandbox.uid);
                done.push(format!("remove {}", sandbox.uid));
            }
        }
    }
    done
}

#[test]
fn new_pod_is_pending_and_uncaptured_until_ztunnel_acks() {
    let mut state = state(&[]);
    state.pod_applied(pod("a"));
    assert_eq!(reconcile(&mut state, RuleOrigin::New), [""; 0]);
    assert!(state.desired_pods().is_empty());
    state.sandbox_added(captured("a", 1));
    assert_eq!(
        reconcile(&mut state, RuleOrigin::New),
        ["annotate a pending"],
        "no rules before ztunnel listens"
    );
    assert_eq!(
        state.desired_pods()["a"].netns,
        Some(NetnsId { dev: 4, ino: 1 })
    );
    assert_eq!(state.desired_pods()["a"].intent, PodIntent::Serve);
    // The address is in the host's rules for probes before anything is captured.
    let address = "10.77.0.2".parse::<IpAddr>().unwrap();
    assert_eq!(state.members()[&address].uid, "a");
    ack(&mut state, "a", 1, "");
    assert_eq!(
        reconcile(&mut state, RuleOrigin::New),
        ["capture a", "annotate a enabled"]
    );
    ack(&mut state, "a", 1, "port taken");
    assert_eq!(
        reconcile(&mut state, RuleOrigin::New),
        ["annotate a pending"]
    );
}

#[test]
fn udp_is_announced_only_after_its_sockets_and_rules_exist() {
    let mut state = state(&[]);
    let labels = [(UDP_LABEL.to_owned(), "enabled".to_owned())].into();
    state.pod_applied(Pod { labels, ..pod("a") });
    state.sandbox_added(captured("a", 1));
    ack(&mut state, "a", 1, "");

    assert_eq!(
        reconcile(&mut state, RuleOrigin::New),
        [
            "check UDP listeners in a",
            "capture a",
            "annotate a enabled",
            "annotate UDP of a Enabled"
        ]
    );
}

#[test]
fn ack_for_another_netns_is_ignored() {
    let mut state = state(&[]);
    state.pod_applied(pod("a"));
    state.sandbox_added(sandbox("a", 2));
    ack(&mut state, "a", 1, "");
    assert_eq!(
        reconcile(&mut state, RuleOrigin::New),
        ["annotate a pending"]
    );
    assert_eq!(state.ack_result("a", NetnsId { dev: 4, ino: 2 }), None);
}

#[test]
fn restarted_agent_keeps_a_pod_enabled_until_ztunnel_responds() {
    let mut state = state(&[sandbox("a", 1)]);
    state.pod_applied(Pod {
        redirection: Some(Redirection::Enabled),
        ..pod("a")
    });
    assert_eq!(reconcile(&mut state, RuleOrigin::Existing), ["capture a"]);
    ack(&mut state, "a", 1, "");
    assert_eq!(reconcile(&mut state, RuleOrigin::Existing), [""; 0]);
}

#[test]
fn enabled_pod_without_a_checkpoint_is_kept() {
    let mut state = state(&[]);
    state.pod_applied(Pod {
        redirection: Some(Redirection::Enabled),
        ..pod("a")
    });
    assert_eq!(reconcile(&mut state, RuleOrigin::Existing), [""; 0]);
    assert_eq!(state.desired_pods()["a"].netns, None);
}

/// A pod that ztunnel serves and that is captured.
fn enrolled() -> AgentState {
    let mut state = state(&[]);
    state.pod_applied(pod("a"));
    state.sandbox_added(sandbox("a", 1));
    ack(&mut state, "a", 1, "");
    assert_eq!(
        reconcile(&mut state, RuleOrigin::New),
        ["capture a", "annotate a enabled"]
    );
    state
}

#[test]
fn labels_enrol_running_pods() {
    let mut state = state(&[sandbox("a", 1)]);
    state.namespace_applied("shop", Labels::new(), Annotations::default());
    state.pod_applied(pod("a"));
    assert_eq!(reconcile(&mut state, RuleOrigin::New), [""; 0]);
    assert!(state.desired_pods().is_empty());
    state.namespace_applied("shop", labels("ambient"), Annotations::default());
    assert_eq!(
        reconcile(&mut state, RuleOrigin::New),
        ["annotate a pending"]
    );
    ack(&mut state, "a", 1, "");
    assert_eq!(
        reconcile(&mut state, RuleOrigin::New),
        ["capture a", "annotate a enabled"]
    );
}

#[test]
fn pod_leaves_the_mesh_in_stages_as_ztunnel_reports_progress() {
    let mut state = enrolled();
    state.namespace_deleted("shop");
    let start = Instant::now();
    let at = |state: &mut AgentState, second| {
        reconcile_at(state, RuleOrigin::New, start + Duration::from_secs(second))
    };
    assert_eq!(at(&mut state, 0), ["reduce a to Inbound"]);
    assert_eq!(state.desired_pods()["a"].intent, PodIntent::Drain);
    assert!(
        !state.members().is_empty(),
        "probes must still be recognized"
    );
    report(&mut state, "a", 2, false);
    assert_eq!(at(&mut state, 1), ["annotate a nothing"]);
    report(&mut state, "a", 2, true);
    assert_eq!(at(&mut state, 2), ["reduce a to Nothing"]);
    report(&mut state, "a", 0, true);
    assert_eq!(at(&mut state, 60), [""; 0], "ztunnel still has the pod");
    assert!(
        state.desired_pods().is_empty(),
        "ztunnel must remove the pod"
    );
    state.set_acks(PodAcks::new());
    assert_eq!(at(&mut state, 61), ["release a"]);
    assert!(state.members().is_empty());
    assert_eq!(at(&mut state, 1000), [""; 0]);
}

#[test]
fn a_pod_whose_label_comes_back_is_captured_again() {
    let mut state = enrolled();
    state.namespace_deleted("shop");
    report(&mut state, "a", 2, true);
    assert_eq!(
        reconcile(&mut state, RuleOrigin::New),
        ["reduce a to Nothing", "annotate a nothing"]
    );
    state.namespace_applied("shop", labels("ambient"), Annotations::default());
    assert_eq!(
        reconcile(&mut state, RuleOrigin::New),
        ["capture a", "annotate a enabled"]
    );
    assert_eq!(state.desired_pods()["a"].intent, PodIntent::Serve);
}

#[test]
fn unresponsive_ztunnel_does_not_keep_a_pod_captured_forever() {
    let mut state = enrolled();
    state.namespace_deleted("shop");
    let start = Instant::now();
    reconcile_at(&mut state, RuleOrigin::New, start);
    let retry = state.next_retry(start).expect("a wakeup is scheduled");
    assert_eq!(retry, start + ZTUNNEL_TIMEOUT);
    assert_eq!(
        reconcile_at(&mut state, RuleOrigin::New, retry),
        ["annotate a nothing"]
    );
    assert!(state.desired_pods().is_empty());
    // ztunnel does not ACK the deletion either.
    let last = state.next_retry(retry).expect("a wakeup is scheduled");
    assert_eq!(last, retry + ZTUNNEL_TIMEOUT);
    assert_eq!(
        reconcile_at(&mut state, RuleOrigin::New, last),
        ["release a"]
    );
}

#[test]
fn a_pod_released_while_no_agent_ran_is_cleaned_up() {
    let mut state = state(&[sandbox("a", 1)]);
    state.namespace_applied("shop", Labels::new(), Annotations::default());
    state.pod_applied(Pod {
        redirection: Some(Redirection::Enabled),
        ..pod("a")
    });
    assert_eq!(
        reconcile(&mut state, RuleOrigin::Existing),
        ["release a", "annotate a nothing"]
    );
}

#[test]
fn release_started_by_a_previous_agent_is_resumed() {
    // The annotation is already removed. Only the checkpoint shows that the pod was captured.
    let mut state = state(&[captured("a", 1)]);
    state.namespace_applied("shop", Labels::new(), Annotations::default());
    state.pod_applied(pod("a"));
    report(&mut state, "a", 1, true);
    assert_eq!(
        reconcile(&mut state, RuleOrigin::Existing),
        ["reduce a to Nothing"]
    );
    assert_eq!(state.desired_pods()["a"].intent, PodIntent::Drain);
    state.set_acks(PodAcks::new());
    assert_eq!(reconcile(&mut state, RuleOrigin::Existing), ["release a"]);
}

#[test]
fn sandbox_of_a_deleted_pod_is_removed() {
    let mut state = state(&[sandbox("a", 1)]);
    state.pod_applied(pod("a"));
    reconcile(&mut state, RuleOrigin::New);
    state.pod_deleted("shop", "web", None);
    assert!(state.desired_pods().is_empty());
    assert_eq!(reconcile(&mut state, RuleOrigin::New), ["remove a"]);
}

#[test]
fn recreated_pod_with_the_same_name_is_a_different_pod() {
    let mut state = state(&[sandbox("a", 1)]);
    state.pod_applied(pod("a"));
    reconcile(&mut state, RuleOrigin::New);
    state.pod_applied(pod("b"));
    assert_eq!(reconcile(&mut state, RuleOrigin::New), ["remove a"]);
    assert_eq!(state.pod("shop", "web").unwrap().uid, "b");
}

#[test]
fn terminated_pod_is_removed_from_ztunnel_but_keeps_its_rules() {
    let mut state = enrolled();
    state.pod_applied(Pod {
        phase: PodPhase::Terminated,
        ..pod("a")
    });
    assert_eq!(
        reconcile(&mut state, RuleOrigin::New),
        ["annotate a nothing"]
    );
    assert!(state.desired_pods().is_empty());
    assert!(state.members().is_empty());
}

#[test]
fn new_sandbox_of_a_pod_is_captured_again() {
    let mut state = enrolled();
    state.sandbox_added(sandbox("a", 2));
    assert_eq!(
        reconcile(&mut state, RuleOrigin::New),
        ["annotate a pending"]
    );
    ack(&mut state, "a", 2, "");
    assert_eq!(
        reconcile(&mut state, RuleOrigin::New),
        ["capture a", "annotate a enabled"]
    );
}

#[test]
fn changed_annotations_change_the_rules() {
    let mut state = enrolled();
    let annotations = [(
        "ambient.istio.io/bypass-inbound-capture".to_owned(),
        "true".to_owned(),
    )]
    .into();
    state.pod_applied(Pod {
        annotations,
        ..pod("a")
    });
    assert_eq!(reconcile(&mut state, RuleOrigin::New)[0], "capture a");
}

#[test]
fn failed_step_is_retried_without_blocking_other_pods() {
    let mut state = state(&[captured("a", 1), captured("b", 2)]);
    state.pod_applied(pod("a"));
    state.pod_applied(Pod {
        name: "other".into(),
        ..pod("b")
    });
    let now = Instant::now();
    state.failed("a", now);
    let Some(Step::Capture { sandbox, .. }) = state.next_steps(now).into_iter().next() else {
        panic!("nothing to do")
    };
    assert_eq!(sandbox.uid, "b");
    let retry = state.next_retry(now).unwrap();
    assert_eq!(retry, now + Duration::from_millis(50));
    let Some(Step::Capture { sandbox, .. }) = state.next_steps(retry).into_iter().next() else {
        panic!("nothing to do")
    };
    assert_eq!(sandbox.uid, "a");
}

#[test]
fn torn_down_sandbox_is_not_served() {
    let mut state = enrolled();
    state.sandbox_torn_down("a");
    assert!(state.desired_pods().is_empty());
    assert_eq!(
        reconcile(&mut state, RuleOrigin::New),
        ["annotate a nothing"]
    );
    state.sandbox_added(sandbox("a", 2));
    assert_eq!(
        reconcile(&mut state, RuleOrigin::New),
        ["annotate a pending"]
    );
}

#[test]
fn expired_retry_schedules_no_wakeup() {
    let mut state = state(&[]);
    let now = Instant::now();
    state.pod_applied(pod("a"));
    state.failed("a", now);
    assert!(state.next_retry(now).is_some());
    assert_eq!(state.next_retry(now + Duration::from_secs(1)), None);
}

/// A pod with DNS capture enabled, ACKed by the ztunnel on this connection.
fn with_dns(connection: u64) -> AgentState {
    let mut state = state(&[]);
    state.options.dns = Dns::Captured;
    state.pod_applied(pod("a"));
    state.sandbox_added(sandbox("a", 1));
    ack_from(&mut state, connection);
    state
}

fn ack_from(state: &mut AgentState, connection: u64) {
    let ack = PodAck::new(NetnsId { dev: 4, ino: 1 }, String::new(), connection);
    state.set_acks([("a".to_owned(), ack)].into());
}

/// Runs the pending DNS listener check and the steps after it. Returns the DNS mode of the applied rules.
fn check_dns(state: &mut AgentState, listening: bool, now: Instant) -> Dns {
    let Some(Step::CheckDnsListener { sandbox }) = state.next_steps(now).into_iter().next() else {
        panic!("no DNS listener check is pending")
    };
    state.dns_listener_checked(&sandbox, listening, now);
    reconcile_at(state, RuleOrigin::New, now);
    state.rules["a"].options.dns
}

#[test]
fn dns_is_captured_only_with_a_listener() {
    let now = Instant::now();
    let mut state = with_dns(1);
    assert_eq!(check_dns(&mut state, false, now), Dns::Untouched);
    assert!(state.is_captured("a"), "its connections are still captured");
    assert_eq!(state.missing_dns_listeners(), 1);
    // Another ztunnel may have DNS enabled.
    ack_from(&mut state, 2);
    assert_eq!(check_dns(&mut state, true, now), Dns::Captured);
    assert_eq!(state.missing_dns_listeners(), 0);
    let later = now + Duration::from_secs(30);
    assert_eq!(state.next_steps(later), []);
    state.expire_dns_listener_checks();
    // During a brief ztunnel outage, failed queries are better than wrong answers.
    assert_eq!(check_dns(&mut state, false, later), Dns::Captured);
    let gone = later + Duration::from_secs(60);
    state.expire_dns_listener_checks();
    assert_eq!(check_dns(&mut state, false, gone), Dns::Untouched);
    ack_from(&mut state, 3);
    assert_eq!(check_dns(&mut state, true, gone), Dns::Captured);
}

#[test]
fn an_earlier_agents_dns_rules_count_only_until_this_one_knows_more() {
    let (sandbox, now) = (captured("a", 1), Instant::now());
    let restarted = || {
        let mut state = state(std::slice::from_ref(&sandbox));
        state.options.dns = Dns::Captured;
        state.pod_applied(pod("a"));
        assert!(state.inherits_dns_listener(&sandbox));
        state
    };

    let mut without_ztunnel = restarted();
    assert_eq!(check_dns(&mut without_ztunnel, true, now), Dns::Captured);
    assert!(!without_ztunnel.inherits_dns_listener(&sandbox));

    let mut with_ztunnel = restarted();
    ack_from(&mut with_ztunnel, 1);
    assert!(!with_ztunnel.inherits_dns_listener(&sandbox));
}

#[test]
fn listener_is_not_checked_if_dns_capture_is_disabled() {
    let mut state = with_dns(1);
    state.options.dns = Dns::Untouched;
    state.derive_namespace("shop");
    assert_eq!(
        reconcile(&mut state, RuleOrigin::New),
        ["capture a", "annotate a enabled"]
    );
    assert_eq!(state.missing_dns_listeners(), 0);
    assert_eq!(state.next_retry(Instant::now()), None);
}

#[test]
fn a_started_mesh_pod_counts_as_uncaptured_until_it_has_rules_and_ztunnel_serves_it() {
    let mut state = state(&[]);
    state.pod_applied(pod("a"));
    assert_eq!(state.uncaptured_pods(), 0, "not started");
    state.pod_applied(Pod {
        ips: sandbox("a", 1).ips,
        ..pod("a")
    });
    assert_eq!(state.uncaptured_pods(), 1, "its sandbox is unknown");
    state.sandbox_added(sandbox("a", 1));
    reconcile(&mut state, RuleOrigin::Existing);
    assert_eq!(state.uncaptured_pods(), 1, "no ACK");
    ack(&mut state, "a", 1, "");
    reconcile(&mut state, RuleOrigin::Existing);
    assert_eq!(state.uncaptured_pods(), 0, "captured");
    ack(&mut state, "a", 1, "cannot bind");
    assert_eq!(state.uncaptured_pods(), 1, "rejected by ztunnel");
    state.namespace_applied("shop", labels("none"), Annotations::default());
    assert_eq!(state.uncaptured_pods(), 0, "not in the mesh");
    state.namespace_applied("shop", labels("ambient"), Annotations::default());
    state.sandbox_torn_down("a");
    assert_eq!(state.uncaptured_pods(), 0, "stopped");
}

#[test]
fn under_the_meshs_deny_only_a_listed_namespace_skips_outbound_ports() {
    let mut state = state(&[]);
    state.options.enrolment.linkerd = LinkerdAnnotations::Skip;
    state.namespace_applied("shop", labels("ambient"), Annotations::default());
    let annotation = ("config.linkerd.io/skip-outbound-ports".into(), "443".into());
    state.pod_applied(Pod {
        annotations: [annotation].into(),
        ..pod("u")
    });
    let skips = |state: &AgentState| match state.desired("u") {
        DesiredState::Captured(options) => !options.skipped.outbound_ports.is_empty(),
        other => panic!("{other:?}"),
    };

    assert!(skips(&state));
    state.options.denies_egress = true;
    state.derive_namespace("shop");
    assert!(!skips(&state));
    state.options.exclusion_namespaces = vec!["shop".to_owned()];
    state.derive_namespace("shop");
    assert!(skips(&state));
}

#[test]
fn skip_annotations_are_inherited_and_apply_only_with_linkerd_support() {
    let list = |pairs: &[(&str, &str)]| -> Labels {
        let pair =
            |(key, value): &(&str, &str)| (format!("config.linkerd.io/{key}"), (*value).to_owned());
        pairs.iter().map(pair).collect()
    };
    let mut state = state(&[]);
    let inherited = list(&[
        ("skip-inbound-ports", "db,90-99,x"),
        ("skip-outbound-ports", "443"),
        ("skip-subnets", "10.1.0.0/16,y"),
    ]);
    state.namespace_applied("shop", labels("ambient"), Annotations(inherited));
    state.pod_applied(Pod {
        annotations: list(&[("skip-outbound-ports", "")]),
        named_ports: vec![("db".into(), 5432)],
        ..pod("u")
    });
    let skipped = |state: &AgentState| match state.desired("u") {
        DesiredState::Captured(options) => options.skipped,
        other => panic!("{other:?}"),
    };
    assert_eq!(skipped(&state), Skipped::default());
    state.options.enrolment.linkerd = LinkerdAnnotations::Skip;
    state.derive_namespace("shop");
    let skipped = skipped(&state);
    assert_eq!(skipped.inbound_ports.ranges(), [90..=99, 5432..=5432]);
    assert!(skipped.outbound_ports.is_empty());
    assert_eq!(skipped.sources, ["10.1.0.0/16".parse().unwrap()]);
}
